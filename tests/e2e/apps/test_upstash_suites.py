"""Runs the tests of Upstash's SDKs, except those of Upstash's own search.

UPSTASH_CHECKOUTS names a directory with checkouts of upstash/redis-js (777dc305) and
upstash/redis-py (e3379e9). Only the tests in upstash/differences.txt may fail.
"""

import os
import shutil
import subprocess
from pathlib import Path
from xml.etree import ElementTree

import pytest
from environments import http_variables, node_modules, python

from inputs import needs
from workers import CLONE_NEWNET, isolate, libc

CHECKOUTS = os.environ.get("UPSTASH_CHECKOUTS")
DIFFERENCES = Path(__file__).parent / "upstash/differences.txt"

pytestmark = [
    pytest.mark.compat,
    pytest.mark.long,
    pytest.mark.root,
    pytest.mark.separate,
    pytest.mark.step(name="apps"),
    pytest.mark.downloads(install=lambda: python("upstash-suite")),
    pytest.mark.downloads(install=lambda: node_modules("upstash-suite")),
    needs(CHECKOUTS, "checkouts of Upstash's redis-js and redis-py in UPSTASH_CHECKOUTS"),
]


def redis_js(directory):
    """Copies the suite to `directory`, and returns the command that runs it there."""
    source = Path(CHECKOUTS, "redis-js/packages/redis")
    shutil.copytree(source, directory, ignore=shutil.ignore_patterns(".env*", "node_modules"))
    for test in directory.glob("pkg/commands/search/*.test.ts"):
        test.unlink()

    # Without `await`, Bun 1.5 lets a test stop its mock server before these assertions finish.
    http = directory / "pkg/http.test.ts"
    http.write_text(http.read_text().replace("  expect(redis.get(", "  await expect(redis.get("))

    modules = node_modules("upstash-suite")
    (directory / "node_modules").symlink_to(modules)
    bun = min(modules.glob("@oven/*/bin/bun"))
    report = ["--reporter=junit", "--reporter-outfile=report.xml"]
    return [bun, "test", "--timeout=20000", "--test-name-pattern=^(?! ?search should)", *report]


def redis_py(directory):
    source = Path(CHECKOUTS, "redis-py")
    shutil.copytree(source, directory, ignore=shutil.ignore_patterns(".env*", ".git"))
    return [
        python("upstash-suite"),
        "-m",
        "pytest",
        "-q",
        "--tb=short",
        "--junitxml=report.xml",
        "tests",
    ]


@pytest.fixture(params=[redis_js, redis_py])
def command(request, tmp_path):
    """Prepares a suite, and enters a network with only loopback, where its fixed ports are free."""
    prepared = request.param(tmp_path / "suite")
    with open("/proc/thread-self/ns/net") as original:
        isolate()
        yield prepared
        assert libc.setns(original.fileno(), CLONE_NEWNET) == 0


def name_of(case):
    return ": ".join(filter(None, map(case.get, ["file", "classname", "name"])))


def test_only_known_differences_fail(command, new_cluster, tmp_path, record_property):
    cluster = new_cluster("hobbyist", "--set=http=yes", "--set=functions=true")
    subprocess.run(command, cwd=tmp_path / "suite", env=http_variables(cluster), timeout=540)

    report = ElementTree.parse(tmp_path / "suite/report.xml")
    total = len(report.findall(".//testcase")) - len(report.findall(".//testcase[skipped]"))
    failed = report.findall(".//testcase[failure]") + report.findall(".//testcase[error]")
    record_property("figure", f"{total - len(failed)} of {total} passed")

    assert total > 600
    assert set(map(name_of, failed)) - set(DIFFERENCES.read_text().splitlines()) == set()
