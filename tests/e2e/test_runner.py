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
from inputs import LATEST_RELEASE, RELEASE_COMMITS
from long_share import BUDGET_SECONDS, FILE_NAME, LongTest, draw, read_durations, wall_seconds
from scheduler import Job, next_job

SAMPLE_CONFTEST = """
import installs, pytest

pytest_plugins = ["resume", "scheduler", "long_share"]
installs.PEERS = {}
installs.os.sync = lambda: None

@pytest.fixture(scope="module", autouse=True)
def check_of_every_module():
    pass

def pytest_addoption(parser):
    parser.addoption("--long", action="store_true")
    parser.addoption("--install", action="store_true")

def pytest_collection_modifyitems(config, items):
    if not (config.option.long or config.option.share):
        items[:] = [item for item in items if not item.get_closest_marker("long")]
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
LONG_TESTS = """
import pytest
from inputs import LATEST_RELEASE, needs, needs_full_release, needs_release
from test_sample import CONTROL, log

pytestmark = pytest.mark.long

@pytest.fixture
def server(name):
    yield
    assert not (CONTROL / f"teardown-{name}").exists()

@pytest.mark.parametrize("name", [
    *"1234", "new", "slow",
    pytest.param("latest", marks=needs_release(LATEST_RELEASE)),
    pytest.param("full", marks=needs_full_release(LATEST_RELEASE)),
    pytest.param("old", marks=needs_release("0.1.0")),
    pytest.param("outside", marks=needs(True, "a checkout")),
    pytest.param("php", marks=pytest.mark.not_in_ci("PHP")),
])
def test(name, server):
    log(f"long {name}")
    assert not (CONTROL / f"fail-{name}").exists()
"""
SHARING_TESTS = """
import pytest
from test_sample import log

@pytest.fixture(scope="module")
def cluster():
    pass

@pytest.mark.long
@pytest.mark.alone
@pytest.mark.parametrize("name", "xy")
def test(name, cluster):
    log(f"long {name}")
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
        write(self.dir / "tests/e2e" / FILE_NAME, "")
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
        programs = ("pontoon", "pontoon-bench", "pontoon-reduced", "terraform-provider-pontoon")
        for name in (*programs, *harnesses):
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


def add_long_tests(checkout, durations):
    """Adds LONG_TESTS and SHARING_TESTS, and the seconds of some by their parameters."""
    directory = checkout.dir / "tests/e2e"
    write(directory / "test_long.py", LONG_TESTS)
    write(directory / "test_sharing.py", SHARING_TESTS)
    write(checkout.dir.parent / "cache/releases" / RELEASE_COMMITS[LATEST_RELEASE] / "pontoon", "")

    files = {"x": "sharing", "y": "sharing"}
    rows = (f"{s} test_{files.get(n, 'long')}.py::test[{n}]\n" for n, s in durations.items())
    write(directory / FILE_NAME, "".join(rows))
    checkout.commit()


def long_tests_in(calls):
    return {call.removeprefix("long ") for call in calls if call.startswith("long ")}


def test_ci_runs_a_share_that_its_command_repeats(checkout):
    unavailable = dict.fromkeys(["full", "old", "outside", "php"], 1)
    durations = {**dict.fromkeys("1234", 100), "x": 1, "y": 1, "latest": 1, "slow": 241}
    add_long_tests(checkout, durations | unavailable)

    calls = checkout.run("--ci")
    share = long_tests_in(calls)
    assert calls >= ALL_TESTS
    assert len(share & set("1234")) == 2 and share - set("1234") == {"latest", "x", "y"}
    for text in ("1 need PHP", "1 need a checkout", "1 need release 0.1.0", "1 take more than"):
        assert text in checkout.output

    summary = checkout.output.partition("=== summary")[2]
    assert "share: 5 of 7 eligible long tests" in summary
    assert f"without a recorded duration in {FILE_NAME}: 1" in summary
    assert "only tests/run --all runs: 5" in summary

    flags = re.search(r"on this commit: tests/run (.*)", summary)[1].split()
    checkout.commit()
    calls = checkout.run(*flags)
    assert long_tests_in(calls) == share and not calls & ALL_TESTS

    checkout.run("--only", "share", faults=["fail-latest"], status=1)
    assert flags[-1] not in checkout.output


def test_a_share_has_all_or_none_of_the_tests_that_share_a_cluster(checkout):
    # There is time for any two of them.
    add_long_tests(checkout, {"1": 120, "x": 120, "y": 120})

    shares = [long_tests_in(checkout.run("--only", "share", f"--seed={n}")) for n in (0, 1)]
    assert shares == [{"1"}, {"x", "y"}]


def test_a_share_divides_a_file_whose_tests_share_nothing(checkout):
    add_long_tests(checkout, {"1": 100, "2": 100, "3": 100, "4": 100})
    shares = [long_tests_in(checkout.run("--only", "share", f"--seed={n}")) for n in (3, 4)]
    assert shares == [{"1", "4"}, {"2", "3"}]


def test_every_eligible_test_is_drawn_over_many_commits():
    # Some tests need the whole budget, and three files with a shared cluster exceed it.
    lengths = [BUDGET_SECONDS, *[2, 5, 10, 20, 30, 45, 60, 120] * 3]
    kinds = ["ordinary", "heavy", "ordinary", "quiet", "ordinary", "alone"]
    tests = []
    for number in range(300):
        name, file = f"test-{number}", f"file-{number // 20}"
        group = file if number < 60 else name
        seconds = lengths[number % len(lengths)]
        tests.append(LongTest(name, seconds, file, kinds[number // 20 % len(kinds)], group))

    remaining = set(tests)
    for commit in range(5000):
        share = draw(tests, f"{commit:012x}")
        assert 0.9 * BUDGET_SECONDS < wall_seconds(share) <= BUDGET_SECONDS
        remaining -= set(share)
        if not remaining:
            break
    assert not remaining


@pytest.mark.parametrize("flags", [[], ["-n", "1"]], ids=["serial", "scheduled"])
def test_only_passing_long_tests_are_recorded(checkout, flags):
    add_long_tests(checkout, {"1": 50, "2": 50, "3": 50, "4": 50, "deleted": 50})
    for fault in ("fail-2", "teardown-3", "fail-slow"):
        (checkout.control / fault).touch()

    # The scheduler's own list is outside the sample checkout.
    with (checkout.dir / "tests/e2e/conftest.py").open("a") as conftest:
        conftest.write("\nimport scheduler\nscheduler.write_durations = lambda _: None\n")
    selection = "not (4 or outside or php or sharing or latest)"
    command = ["tests/e2e/run", "--long", "--record-durations", "-k", selection, *flags]
    variables = {**checkout.variables, "PONTOON_BIN": "unused", "PYTHONDONTWRITEBYTECODE": "1"}
    assert subprocess.run(command, cwd=checkout.dir, env=variables).returncode == 1

    recorded = read_durations(checkout.dir / "tests/e2e")
    by_parameter = {name.partition("[")[2][:-1]: seconds for name, seconds in recorded.items()}
    assert by_parameter.pop("1") < 50 and by_parameter.pop("new") < 50
    assert by_parameter == {"2": 50, "3": 50, "4": 50}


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
