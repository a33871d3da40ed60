"""A panic or an unlisted ERROR in a node's log fails the test that caused it, and no other."""

import re
import subprocess
import sys

import pytest

from harness import REPOSITORY, pontoon

TESTS = """
import time
import pytest

def log(directory, text, name="node.log"):
    (directory / "log").mkdir(exist_ok=True)
    with (directory / "log" / name).open("a") as file:
        print(f"{time.time_ns()}Z", text, file=file)

@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    directory = tmp_path_factory.mktemp("shared")
    yield directory
    log(directory, "ERROR a: cannot stop")

def test_unlisted(shared):
    log(shared, "ERROR a: disk full")

def test_warning(shared):
    log(shared, " WARN a: the reply was ERROR x")

@pytest.mark.full_disk
def test_listed(shared):
    log(shared, "ERROR a: disk full")

def test_late_effect(shared):
    log(shared, "ERROR a: disk full")

@pytest.mark.node_errors("one thing")
def test_another_error(tmp_path):
    log(tmp_path, "ERROR a: disk full", "node.log.1")

@pytest.mark.node_errors("panicked")
def test_panic(tmp_path):
    log(tmp_path, "panicked at lib.rs:1:1:", "printed.log")

def test_stop(tmp_path, request):
    request.addfinalizer(lambda: log(tmp_path, "ERROR a: cannot stop"))

def test_last():
    pass
"""


def test_which_tests_fail(tmp_path):
    (tmp_path / "test_sample.py").write_text(TESTS)
    # The check of this test does not search a directory named `data`.
    command = [sys.executable, "-m", "pytest", "-p", "node_errors", "--basetemp=data"]
    command += ["-c", REPOSITORY / "tests/e2e/pytest.ini", "--rootdir=.", "test_sample.py"]

    output = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True).stdout

    failed = re.findall(r"^(?:FAILED|ERROR) \S*::test_(\w+)", output, re.MULTILINE)
    assert failed == ["unlisted", "another_error", "panic", "stop", "last"], output


def test_the_errors_of_a_real_node_are_found(new_cluster, node_logs, request):
    cluster = new_cluster()
    cluster.stop()
    home = cluster.dir / "node-1"
    (home / "data/damaged").write_text("a flipped bit")

    for log_format in ("text", "json"):
        flags = ["--log-file", home / "log/node.log", "--log-format", log_format]
        pontoon("node", "--config", home / "node.toml", *flags, check=False)
        with pytest.raises(pytest.fail.Exception, match="marked as corrupt"):
            node_logs.check(request.node)
