"""The Debian package and the tarball that cluster/package writes work outside the checkout."""

import contextlib
import gzip
import subprocess
import tarfile

import pytest

from harness import REPOSITORY, Service, stop_process
from opentofu import Workspace, tofu_binary
from ports import free_port

pytestmark = pytest.mark.heavy


def run(*command):
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


@pytest.fixture(scope="module")
def packages(tmp_path_factory):
    directory = tmp_path_factory.mktemp("packages with spaces")
    # The default levels of compression would take most of this file's time.
    fast = ["env", "DPKG_DEB_COMPRESSOR_LEVEL=1", "GZIP=-1"]
    deb, tarball = run(*fast, REPOSITORY / "cluster/package", directory).splitlines()
    assert sorted(map(str, directory.iterdir())) == sorted([deb, tarball])
    return deb, tarball


@pytest.fixture(scope="module")
def installed(packages, tmp_path_factory):
    root = tmp_path_factory.mktemp("root")
    run("dpkg-deb", "--extract", packages[0], root)
    return root


def test_the_package_has_units_completions_and_man_pages(packages, installed):
    unit = (installed / "lib/systemd/system/pontoon-node.service").read_text()
    assert "ExecStart=/usr/bin/pontoon node" in unit
    for path in [
        "bash-completion/completions/pontoon",
        "fish/vendor_completions.d/pontoon.fish",
        "zsh/vendor-completions/_pontoon",
    ]:
        assert "switchover" in (installed / "usr/share" / path).read_text()
    page = installed / "usr/share/man/man1/pontoon-cluster-start.1.gz"
    assert b"plan" in gzip.decompress(page.read_bytes())
    assert "libc6" in run("dpkg-deb", "--field", packages[0], "Depends")


def test_the_package_has_the_benchmarks_and_their_man_pages(installed):
    assert "--pairs" in run(installed / "usr/bin/pontoon", "bench", "--help")
    for name in "pontoon-bench", "pontoon-bench-cloud":
        page = installed / f"usr/share/man/man1/{name}.1.gz"
        assert b"pairs" in gzip.decompress(page.read_bytes())


def test_the_binary_is_stripped_and_links_rocksdb_statically(installed):
    binary = installed / "usr/bin/pontoon"
    sections = run("readelf", "--sections", "--wide", binary)
    assert ".text" in sections and ".symtab" not in sections and ".debug_line" not in sections
    libraries = run("ldd", binary)
    assert "libc.so" in libraries and "rocksdb" not in libraries and "not found" not in libraries


@pytest.mark.downloads(install=tofu_binary)
def test_opentofu_finds_the_installed_provider(installed, tmp_path):
    tofu = Workspace(tmp_path / "tofu", data_dir=installed / "usr/share")
    assert "pontoon_service" in tofu.run("providers", "schema", "-json")


def test_the_tarball_has_the_same_binary(packages, installed):
    with tarfile.open(packages[1]) as tarball:
        members = {member.name.partition("/")[2]: member for member in tarball}
        binary = tarball.extractfile(members["bin/pontoon"]).read()
    assert binary == (installed / "usr/bin/pontoon").read_bytes()
    assert {"lib/systemd/system/pontoon-console.service", "share/man/man1/pontoon.1.gz"} <= set(
        members
    )


@pytest.mark.long_lease
def test_the_installed_binary_starts_three_nodes(installed, tmp_path):
    service = Service(tmp_path / "cluster")
    command = [installed / "usr/bin/pontoon", "cluster", "start", "--dir", service.dir]
    command += ["--plan", "premium", "--port", str(free_port())]
    with contextlib.ExitStack() as stack:
        stack.callback(service.stop_nodes)
        stack.callback(stop_process, subprocess.Popen(command, cwd=tmp_path))
        service.wait_healthy()
        status = service.status()
        assert len(status["nodes"]) == 3
        client = ["redis-cli", "--no-auth-warning", "--cacert", status["ca"], "-u", status["uri"]]
        assert run(*client, "SET", "key", "value") == "OK\n"
        assert run(*client, "GET", "key") == "value\n"
