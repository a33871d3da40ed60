"""The test runners: tests/run's levels and its record of --all, and the scheduler of pytest.

They run in a small Git repository, with sample tests and with stand-ins for cargo and apt.
"""

import os
import re
import shutil
import signal
import subprocess
import sys

import pytest

from harness import REPOSITORY, wait_for
from scheduler import Job, next_job

SAMPLE_CONFTEST = """
import installs

pytest_plugins = ["resume", "scheduler"]
installs.PEERS = {}
installs.os.sync = lambda: None

def pytest_addoption(parser):
    parser.addoption("--long", action="store_true")
    parser.addoption("--install", action="store_true")
"""
# What a test does depends on the files in the control directory.
SAMPLE_TESTS = """
import os, pathlib, time
import pytest

CONTROL = pathlib.Path(os.environ["CONTROL"])

def log(line):
    with (CONTROL / "calls").open("a") as calls:
        print(line, file=calls)

@pytest.fixture
def server():
    yield
    log("teardown")

@pytest.mark.parametrize("name", [
    "a", pytest.param("b", marks=pytest.mark.console), pytest.param("c", marks=pytest.mark.docker)
])
def test(name, server):
    log(f"test {name}")
    if (CONTROL / f"skip-{name}").exists():
        pytest.skip("no input")
    if (CONTROL / f"crash-{name}").exists():
        os._exit(1)
    while (CONTROL / f"hang-{name}").exists():
        time.sleep(0.05)
    assert not (CONTROL / f"fail-{name}").exists()
"""
PYTEST = """#!/bin/sh
case $1 in --lint | --install) exit ;; esac
cd tests/e2e && exec "$PYTHON" -m pytest --basetemp "$CONTROL/temp" "$@"
"""
CARGO = """#!/bin/sh
case "$*" in *--version) exit ;; esac
echo "cargo $1" >>"$CONTROL/calls"
echo "cargo $*"
case "$*" in *--doc*) echo "doc tests" >>"$CONTROL/calls" ;; esac
[ ! -e "$CONTROL/fail-$1" ]
"""
CARGO_DENY = """#!/bin/sh
echo cargo-deny 0.19.0
case "$*" in *advisories) [ ! -e "$CONTROL/fail-advisories" ] ;; esac
"""
PROGRAMS = {
    "cargo": CARGO,
    "cargo-deny": CARGO_DENY,
    "apt-get": "#!/bin/sh\nexit 1\n",
    "dpkg-query": "#!/bin/sh\necho install ok installed\n",
}
ALL_TESTS = {"test a", "test b", "test c"}
LINTS = {"cargo fmt", "cargo clippy"}


def write(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)


class Checkout:
    def __init__(self, top):
        self.dir = top / "checkout"
        self.control = top / "control"
        self.output = ""

        write(self.dir / "tests/run", (REPOSITORY / "tests/run").read_text())
        write(self.dir / "tests/e2e/run", PYTEST)
        write(self.dir / "tests/e2e/conftest.py", SAMPLE_CONFTEST)
        write(self.dir / "tests/e2e/test_sample.py", SAMPLE_TESTS)
        write(self.dir / "tests/e2e/quick.txt", "# A comment.\n\ntest_sample.py::test[a]\n")
        write(self.dir / "tests/build-release", "#!/bin/sh\n")
        write(self.dir / "cluster/build-env", "")
        write(self.dir / "src/lib.rs", "//! ```text\n//! A diagram.\n//! ```\n")
        shutil.copy(REPOSITORY / "tests/e2e/pytest.ini", self.dir / "tests/e2e")
        (self.dir / "tests/e2e/support").symlink_to(REPOSITORY / "tests/e2e/support")
        self.git("init")
        self.commit()

        for name, text in PROGRAMS.items():
            write(top / "cache/tools/bin" / name, text)
        harnesses = ("chaos", "differential", "simulation")
        for name in ("pontoon", "pontoon-reduced", "terraform-provider-pontoon", *harnesses):
            write(top / "cache/target/debug" / name, "")
        self.control.mkdir()
        self.variables = {
            "PATH": f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}",
            "HOME": str(top),
            "PONTOON_CACHE": str(top / "cache"),
            "CONTROL": str(self.control),
            "PYTHON": sys.executable,
        }

    def git(self, *args):
        identity = ["-c", "user.name=Test", "-c", "user.email=test@example.com"]
        environment = {"PATH": os.environ["PATH"]}
        command = ["git", *identity, *args]
        subprocess.run(command, cwd=self.dir, env=environment, check=True, capture_output=True)

    def commit(self):
        self.git("add", ".")
        self.git("commit", "--allow-empty", "-m", "Change something")

    def start(self, *flags, faults=()):
        for file in self.control.glob("*-*"):
            file.unlink()
        for fault in faults:
            (self.control / fault).touch()
        (self.control / "calls").write_text("")

        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        command = [self.dir / "tests/run", *flags]
        return subprocess.Popen(command, env=self.variables, start_new_session=True, **pipes)

    def calls(self):
        return set((self.control / "calls").read_text().splitlines())

    def finish(self, process, status):
        self.output, _ = process.communicate(timeout=120)
        assert process.returncode == status, self.output
        return self.calls()

    def run(self, *flags, faults=(), status=0):
        """Returns the cargo commands and the tests that ran."""
        return self.finish(self.start(*flags, faults=faults), status)


@pytest.fixture
def checkout(tmp_path):
    return Checkout(tmp_path)


def test_a_plain_run_names_what_ci_adds(checkout):
    assert checkout.run() == {"cargo build", "test a", "teardown"}
    assert "cargo build --workspace --locked --bin pontoon-reduced" in checkout.output
    assert "left out: the Rust tests; add --ci" in checkout.output
    assert "left out: the lints (fmt clippy ruff deny); add --ci" in checkout.output
    assert "left out: the Docker, Kubernetes and browser tests; add --ci" in checkout.output

    write(checkout.dir / "src/example.rs", "/// ```\n/// run();\n/// ```\n")
    assert checkout.run("--ci") >= {*LINTS, *ALL_TESTS, "cargo nextest", "doc tests"}
    assert "releases: ok" in checkout.output
    assert "add --ci" not in checkout.output


def test_every_quick_test_exists():
    directory = REPOSITORY / "tests/e2e"
    names = re.findall(r"^[a-z].*", (directory / "quick.txt").read_text(), re.MULTILINE)
    command = [sys.executable, "-m", "pytest", "--collect-only", "--assert=plain", *names]
    subprocess.run(command, cwd=directory, check=True)


def test_changes_select_their_planes(checkout):
    write(checkout.dir / "docs/guides/search.md", "")
    assert checkout.run("--changed") == {"cargo build", "cargo nextest"}

    write(checkout.dir / "src/console/web/Cargo.toml", 'name = "web"\n')
    checkout.commit()
    assert checkout.run("--changed=HEAD~") & ALL_TESTS == {"test b"}
    assert "nextest run -p pontoon -p web --locked" in checkout.output
    assert "areas that ran: backup console upgrade" in checkout.output

    write(checkout.dir / "src/base/net/lib.rs", "")
    assert checkout.run("--changed") & ALL_TESTS == {"test a", "test b"}
    assert "nextest run --workspace" in checkout.output

    assert checkout.run("--changed=no-such-commit", status=2) == set()


def test_advisories_are_checked_where_their_database_is(checkout, tmp_path):
    checkout.run("--only", "deny", faults=["fail-advisories"])
    assert "  SKIPPED: advisories" in checkout.output

    (tmp_path / ".cargo/advisory-dbs/db/crates").mkdir(parents=True)
    checkout.run("--only", "deny")
    checkout.run("--only", "deny", faults=["fail-advisories"], status=1)


def test_a_later_run_repeats_only_what_has_not_passed(checkout):
    calls = checkout.run("--all", faults=["fail-clippy", "fail-b", "skip-c"], status=1)
    assert calls >= LINTS | ALL_TESTS
    assert "end-to-end tests: 1 passed, 1 failed, 1 skipped" in checkout.output

    calls = checkout.run("--all")
    assert calls == {"cargo clippy", "cargo build", "test b", "test c", "teardown"}
    assert "(runs: 2)" in checkout.output
    assert "clippy: passed (earlier failures: 1)" in checkout.output
    assert "end-to-end tests: 3 passed, 0 failed, 0 skipped" in checkout.output
    assert "test_sample.py::test[b]: passed (earlier failures: 1)" in checkout.output

    assert checkout.run("--all") == {"cargo build"}
    assert checkout.run("--all", "--fresh") >= LINTS | ALL_TESTS


def test_an_interrupted_run_cleans_up_and_continues(checkout):
    process = checkout.start("--all", faults=["hang-b"])
    try:
        wait_for("the second test", lambda: "test b" in checkout.calls())
        (checkout.control / "calls").write_text("")
    finally:
        os.killpg(process.pid, signal.SIGINT)
    assert checkout.finish(process, 130) == {"teardown"}

    # A crash may also cut the record's last line short.
    [record] = checkout.control.parent.glob("cache/results/*")
    record.write_text(record.read_text() + '\n{"kind": "test", "name": "test_sa')

    assert checkout.run("--all") == {"cargo build", "test b", "test c", "teardown"}
    assert "end-to-end tests: 3 passed" in checkout.output


def test_results_belong_to_one_clean_commit(checkout):
    checkout.run("--all", faults=["fail-b"], status=1)

    (checkout.dir / "untracked").touch()
    assert checkout.run("--all") >= LINTS | ALL_TESTS
    assert "not a clean checkout" in checkout.output
    (checkout.dir / "untracked").unlink()

    # The checkout changes while the failed test runs again.
    process = checkout.start("--all", faults=["hang-b"])
    try:
        wait_for("the failed test", lambda: "test b" in checkout.calls())
        checkout.commit()
    finally:
        (checkout.control / "hang-b").unlink()
    checkout.finish(process, 0)
    assert "recording has stopped" in checkout.output
    assert checkout.run("--all") >= LINTS | ALL_TESTS

    checkout.git("checkout", "HEAD~")
    assert checkout.run("--all") & ALL_TESTS == {"test b"}


def test_the_tests_of_a_crashed_worker_fail(checkout):
    checkout.run("--all", "--only", "e2e", faults=["crash-b"], status=1)
    assert "end-to-end tests: 1 passed, 2 failed" in checkout.output


def test_a_test_times_out_in_its_worker(checkout):
    checkout.variables["PYTEST_TIMEOUT"] = "1"
    checkout.run("--only", "e2e", faults=["hang-b"], status=1)
    assert "test[b] - Failed: Timeout" in checkout.output


@pytest.mark.parametrize(
    ("pending", "running", "idle_cores", "expected"),
    [
        ("heavy ordinary", "heavy", 0, "heavy"),
        ("heavy ordinary", "heavy heavy", 0, "ordinary"),
        ("ordinary", "ordinary " * 3, 0, None),
        ("ordinary", "ordinary " * 3, 0.5, "ordinary"),
        ("ordinary", "ordinary " * 6, 1, None),
        ("heavy quiet", "heavy heavy", 1, None),
        ("quiet", "ordinary", 1, None),
        ("quiet alone", "quiet", 1, "quiet"),
        ("quiet", "quiet", 0.5, None),
        ("quiet", "quiet quiet", 1, None),
        ("alone", "quiet", 1, None),
        ("alone", "alone", 1, None),
        ("alone", "", 0, "alone"),
    ],
)
def test_which_job_starts_with_six_workers_on_two_cores(pending, running, idle_cores, expected):
    jobs = ([Job(kind, kind) for kind in kinds.split()] for kinds in (pending, running))
    job = next_job(*jobs, 6, 2, idle_cores)
    assert (job and job.kind) == expected
