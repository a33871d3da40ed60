"""The Debian package pontoon-server, and the script that makes the files of a release."""

import os
import re
import shlex
import shutil
import socket
import subprocess
import tarfile
import tomllib
from pathlib import Path

import pytest

from containers import BASE, install_base, running_engine
from harness import BIN, REPOSITORY, connect, stop_process, wait_for
from inputs import needs
from kube.programs import Unavailable, helm
from ports import free_port

MANIFEST = tomllib.loads((REPOSITORY / "Cargo.toml").read_text())
VERSION = MANIFEST["workspace"]["package"]["version"]
MACHINE = os.uname().machine
ARCH, OTHER_ARCH = ("amd64", "arm64") if MACHINE == "x86_64" else ("arm64", "amd64")
RELEASE = REPOSITORY / "cluster/release"
UNITS = ["pontoon-redis.service", "pontoon-server.service"]
# The default levels of compression would take most of the time.
FAST = {"DPKG_DEB_COMPRESSOR_LEVEL": "1", "GZIP": "-1"}

# Replies to the commands of cluster/package. Packing the real binary takes much longer.
STAND_IN = """
#include <stdio.h>
#include <string.h>
#include <unistd.h>
int main(int count, char **words) {
    if (strcmp(words[1], "man") == 0) return chdir(words[2]) || !fopen("pontoon.1", "w");
    return puts("pontoon " VERSION) < 0;
}
"""


def run(*command, **options):
    done = subprocess.run(command, capture_output=True, text=True, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def compile_stand_in(directory, compiler="cc", version=VERSION):
    directory.mkdir(parents=True)
    options = [f'-DVERSION="{version}"', "-o", directory / "pontoon"]
    run(compiler, *options, "-x", "c", "-", input=STAND_IN)


def checked_files(directory):
    """The files that SHA256SUMS lists with the right checksum."""
    return set(re.findall(r"(.*): OK", run("sha256sum", "--check", "SHA256SUMS", cwd=directory)))


def path_with_helm():
    try:
        return f"{os.environ['PATH']}:{helm().parent}"
    except Unavailable as reason:
        pytest.skip(str(reason))


@pytest.fixture(scope="module")
def package(tmp_path_factory):
    directory = tmp_path_factory.mktemp("packages with spaces")
    path = Path(run(REPOSITORY / "cluster/package-server", directory).strip())
    assert list(directory.iterdir()) == [path]
    return path


@pytest.fixture
def installed(package, tmp_path):
    """The package's files, and the binary of the package that it depends on."""
    root = tmp_path / "root"
    run("dpkg-deb", "--extract", package, root)
    (root / "usr/bin").mkdir()
    (root / "usr/bin/pontoon").symlink_to(BIN)
    return root


def test_the_package_can_be_installed_beside_redis(package, installed):
    control = run("dpkg-deb", "--field", package)
    assert f"Depends: pontoon (= {VERSION})" in control
    assert not re.search(r"^(Conflicts|Breaks|Replaces|Provides):", control, re.MULTILINE)
    assert not re.search(r"\./(usr/s?bin|etc/redis)/", run("dpkg-deb", "--contents", package))

    for name in "redis-server", "valkey-server":
        assert " v=" in run(installed / "usr/lib/pontoon/bin" / name, "--version")


def test_the_command_of_the_unit_notifies_systemd(installed, tmp_path):
    unit = (installed / "lib/systemd/system/pontoon-server.service").read_text()
    assert "\nType=notify\n" in unit
    words = shlex.split(re.search(r"ExecStart=(.*)", unit.replace("\\\n", ""))[1])
    command = [f"{installed}{word}" if word.startswith("/") else word for word in words]

    port = free_port()
    config = installed / "etc/pontoon/server/redis.conf"
    text = config.read_text().replace("/var/lib/pontoon-server", str(tmp_path))
    config.write_text(text.replace("port 6379", f"port {port}"))

    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(f"\0pontoon-notify-{port}")
        systemd.settimeout(60)
        environment = os.environ | {"NOTIFY_SOCKET": f"@pontoon-notify-{port}"}
        process = subprocess.Popen(command, env=environment)
        try:
            while b"READY=1" not in systemd.recv(4096):
                pass
            assert connect(port).set("key", "value")
        finally:
            stop_process(process)
    assert process.returncode == 0 and (tmp_path / "dump.rdb").exists()


@pytest.mark.downloads(install=path_with_helm)
def test_a_release_lists_the_files_of_every_run(tmp_path):
    compile_stand_in(tmp_path / "built" / ARCH)
    output = tmp_path / "a release"
    options = ["--arch", ARCH, "--binaries", "built", "--tag", f"v{VERSION}"]
    run(RELEASE, *options, "--only", "packages", output.name, cwd=tmp_path)
    (output / "pontoon-0.0.1.tgz").touch()
    run(RELEASE, "--only", "charts", output, env=os.environ | {"PATH": path_with_helm()})

    expected = {
        f"pontoon_{VERSION}_{ARCH}.deb",
        f"pontoon-server_{VERSION}_all.deb",
        f"pontoon-{VERSION}-linux-{MACHINE}.tar.gz",
        f"pontoon-{VERSION}.tgz",
        f"pontoon-redis-{VERSION}.tgz",
    }
    assert checked_files(output) == expected
    assert set(os.listdir(output)) == expected | {"SHA256SUMS", "pontoon-0.0.1.tgz"}


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--arch riscv64", "invalid value for --arch: riscv64"),
        ("--push", "unknown option --push"),
        ("--tag v0.0.1", f"Cargo.toml has version {VERSION}"),
        ("--binaries missing", "is not an executable file"),
        ("--only images", "add --only packages"),
        (f"--binaries built --arch {OTHER_ARCH}", f"is not a binary for {OTHER_ARCH}"),
        (f"--binaries built --arch {ARCH} --only packages", "does not have the checkout's version"),
    ],
)
def test_a_release_refuses(tmp_path, options, message):
    for arch in ARCH, OTHER_ARCH:
        compile_stand_in(tmp_path / "built" / arch, version="0.0.1")
    command = [RELEASE, *options.split(), "dist"]
    done = subprocess.run(command, capture_output=True, text=True, cwd=tmp_path)

    assert done.returncode != 0 and message in done.stderr
    assert not (tmp_path / "dist/SHA256SUMS").exists()


@pytest.mark.long
@needs(
    shutil.which("aarch64-linux-gnu-g++") and shutil.which("qemu-aarch64"),
    "Debian's g++-aarch64-linux-gnu and qemu-user",
)
def test_a_release_packs_a_binary_for_arm64(tmp_path):
    compile_stand_in(tmp_path / "arm64", "aarch64-linux-gnu-gcc")
    output = tmp_path / "dist"
    run(RELEASE, "--arch", "arm64", "--only", "packages", "--binaries", tmp_path, output)

    control = run("dpkg-deb", "--field", output / f"pontoon_{VERSION}_arm64.deb")
    assert "Architecture: arm64" in control
    assert re.search(r"^Depends: libc6 \(>= [\d.]+\), ca-certificates$", control, re.MULTILINE)
    with tarfile.open(output / f"pontoon-{VERSION}-linux-aarch64.tar.gz") as tarball:
        assert any(name.endswith("/man1/pontoon.1.gz") for name in tarball.getnames())


@pytest.fixture(scope="module")
def docker():
    with running_engine() as engine:
        yield engine


@pytest.fixture(scope="module")
def output(docker, tmp_path_factory):
    directory = tmp_path_factory.mktemp("release")
    (directory / ARCH).mkdir()
    (directory / ARCH / "pontoon").symlink_to(BIN)
    options = ["--arch", ARCH, "--binaries", directory, "--no-registry"]
    docker.run(RELEASE, *options, directory / "dist", PATH=path_with_helm(), **FAST)
    return directory / "dist"


@pytest.mark.long
@pytest.mark.heavy
@pytest.mark.root
@pytest.mark.docker
@pytest.mark.downloads(install=install_base)
@pytest.mark.downloads(install=path_with_helm)
class TestWholeRelease:
    """A release of the binary under test, used as someone who has downloaded it would."""

    def test_the_archives_hold_both_images(self, docker, output):
        assert len(checked_files(output)) == 7
        for name in "pontoon", "pontoon-server":
            docker("rmi", f"{name}:{VERSION}")
            docker("load", "--input", output / f"{name}-{VERSION}-image-{ARCH}.tar.gz")

        assert docker("run", f"pontoon:{VERSION}", "version") == f"pontoon {VERSION}"
        docker.wait_ready(docker("run", "--detach", f"pontoon-server:{VERSION}"))

    def test_installing_starts_nothing_and_purging_keeps_the_data(self, docker, output):
        mount = f"--volume={output}:/dist:ro"
        machine = docker("run", "--detach", "--init", mount, BASE, "sleep", "infinity")

        def shell(script):
            return docker("exec", machine, "bash", "-ec", script)

        shell("apt-get update && apt-get install -y /dist/*.deb")
        assert shell("find /etc/systemd -name 'pontoon*'") == ""
        assert "Connection refused" in shell("redis-cli PING 2>&1 || true")
        assert set(UNITS) <= set(shell("ls /lib/systemd/system").split())

        server = "/usr/lib/pontoon/bin/redis-server /etc/pontoon/server/redis.conf"
        as_user = "setpriv --reuid pontoon-server --regid pontoon-server --clear-groups"
        docker("exec", "--detach", machine, *as_user.split(), *server.split())
        wait_for("a write", lambda: shell("redis-cli SET key value") == "OK")
        shell("redis-cli -e CONFIG SET maxmemory 100mb && redis-cli -e CONFIG REWRITE")
        shell("redis-cli SHUTDOWN")

        shell("dpkg --install /dist/pontoon-server_*.deb")
        config = "/etc/pontoon/server/redis.conf"
        assert shell(f"grep -c ^maxmemory {config}; stat -c %U {config}") == "1\npontoon-server"

        shell("dpkg --purge pontoon-server")
        shell(f"test -f /var/lib/pontoon-server/dump.rdb && test ! -e {config}")
