"""A failed test keeps its logs, even if it fails during setup or has deleted them."""

import os
import subprocess
import sys

from harness import REPOSITORY

TESTS = """
import pytest
from failure_logs import linked_logs
from harness import wait_for

def test_passes(tmp_path):
    (tmp_path / "node.log").write_text("1 WARN harmless")

@pytest.fixture
def broken(tmp_path):
    (tmp_path / "node.log").write_text("2 ERROR cannot start")
    raise OSError

def test_setup_fails(broken):
    pass

def test_cleans_up_and_fails(tmp_path):
    log = tmp_path / "scratch/node.log"
    log.parent.mkdir()
    with linked_logs(log.parent, tmp_path / "logs"):
        log.touch()
        wait_for("the link", lambda: log.stat().st_nlink == 2)
        log.write_text("3 WARN " + "last words")
        log.unlink()
    assert False
"""


def test_logs_are_kept_only_for_failures(tmp_path):
    (tmp_path / "test_sample.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest", "-p", "failure_logs", "--basetemp=temp"]
    command += ["-o", "tmp_path_retention_policy=failed"]
    variables = {"PONTOON_CACHE": tmp_path, "PYTHONPATH": REPOSITORY / "tests/e2e/support"}

    done = subprocess.run(
        command, cwd=tmp_path, env=os.environ | variables, capture_output=True, text=True
    )

    kept = {log.read_text() for log in (tmp_path / "failures").rglob("node.log")}
    assert kept == {"2 ERROR cannot start", "3 WARN last words"}, done.stdout
    assert "3 WARN last words" in done.stdout
