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


def release_of(program):
    """The first three releases all report 0.1.0, and differ in their subcommands."""
    reported = subprocess.check_output([program, "--version"], text=True).split()[1]
    if reported != "0.1.0":
        return reported

    for release, words in ("0.3.0", ["service", "sso"]), ("0.2.0", ["operator"]):
        if subprocess.run([program, *words, "--help"], capture_output=True).returncode == 0:
            return release
    return "0.1.0"


def needs_release(release):
    is_present = OLD_BIN and release_of(OLD_BIN) == release
    return needs(is_present, f"the binary of release {release} in PONTOON_OLD_BIN")


needs_first_release = needs_release("0.1.0")
needs_second_release = needs_release("0.2.0")
needs_third_release = needs_release("0.3.0")
needs_fourth_release = needs_release("0.4.0")
needs_rdb_corpus = needs(RDB_CORPUS, "a directory of RDB files in PONTOON_RDB_CORPUS")
needs_redis_checkout = needs(REDIS_CHECKOUT, "a checkout of Redis 7.2.6 in REDIS_CHECKOUT")
