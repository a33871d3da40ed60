"""The binary, the chart, the image tags and the manual agree on a version that is not released."""

import re
import tomllib

import yaml

from harness import REPOSITORY, metrics, pontoon
from inputs import RELEASE_COMMITS
from release_data import RELEASES

VERSION = tomllib.loads((REPOSITORY / "Cargo.toml").read_text())["workspace"]["package"]["version"]
# A version in an image tag, in a package's file name, or as the target of an upgrade.
EXAMPLE = re.compile(r"(?:pontoon[:_-]|REPOSITORY:|image\.tag=|--to )(\d+\.\d+\.\d+)")


def numbers(version):
    return [int(part) for part in version.split(".")]


def test_the_binary_reports_the_version(new_cluster):
    assert pontoon("--version").stdout.split()[1] == VERSION
    assert pontoon("version").stdout.split()[1] == VERSION

    cluster = new_cluster("hobbyist")
    assert cluster.client().info("server")["pontoon_version"] == VERSION
    assert f'version="{VERSION}"' in metrics(cluster.primary())


def test_the_chart_has_the_version():
    chart = yaml.safe_load((REPOSITORY / "cluster/helm/pontoon/Chart.yaml").read_text())
    assert (chart["version"], chart["appVersion"]) == (VERSION, VERSION)


def test_the_examples_name_the_version():
    patterns = "README.md", "docs/**/*.md", "cluster/**/*.y*ml", "src/console/catalog.toml"
    found = {
        (str(file.relative_to(REPOSITORY)), version)
        for pattern in patterns
        for file in REPOSITORY.glob(pattern)
        for version in EXAMPLE.findall(file.read_text())
    }
    assert ("docs/deploy/kubernetes.md", VERSION) in found
    assert [place for place in found if place[1] != VERSION] == []


def test_the_version_is_newer_than_every_recorded_release():
    changelog = (REPOSITORY / "CHANGELOG.md").read_text()
    upcoming, *released = re.findall(r"^## (.*)", changelog, re.MULTILINE)

    assert upcoming == f"{VERSION} (unreleased)"
    assert released[::-1] == list(RELEASE_COMMITS)
    assert {path.name for path in RELEASES.iterdir()} == set(RELEASE_COMMITS.values())
    assert numbers(VERSION) > max(map(numbers, released))
