"""Inputs that the repository does not contain, and markers for the long tests that need them.

Without its input a test is reported as skipped. This is the only skip that CI=true allows.
"""

import os
import subprocess

import pytest

OLD_BIN = os.environ.get("PONTOON_OLD_BIN")
RDB_CORPUS = os.environ.get("PONTOON_RDB_CORPUS")
REDIS_CHECKOUT = os.environ.get("REDIS_CHECKOUT")

MISSING_INPUT = "needs an outside input"


def needs(is_present, what):
    return pytest.mark.skipif(not is_present, reason=f"{MISSING_INPUT}: {what}")


def has_operator(program):
    """Distinguishes release 0.2.0 from 0.1.0, which report the same version."""
    return subprocess.run([program, "operator", "--help"], capture_output=True).returncode == 0


needs_first_release = needs(
    OLD_BIN and not has_operator(OLD_BIN), "the binary of release 0.1.0 in PONTOON_OLD_BIN"
)
needs_second_release = needs(
    OLD_BIN and has_operator(OLD_BIN), "the binary of release 0.2.0 in PONTOON_OLD_BIN"
)
needs_rdb_corpus = needs(RDB_CORPUS, "a directory of RDB files in PONTOON_RDB_CORPUS")
needs_redis_checkout = needs(REDIS_CHECKOUT, "a checkout of Redis 7.2.6 in REDIS_CHECKOUT")
