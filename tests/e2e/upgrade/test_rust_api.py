"""The library exports exactly what the newest release did.

This finds what compiling tests/public_paths.rs cannot: a new public method or field of a released
type, and a change to a signature that has a type without a public name.
"""

import subprocess
import sys

import pytest

from harness import REPOSITORY
from release_data import RELEASES

NEWEST = "6714bfe2"


def promises(program):
    """A type may implement more traits, and the compiler checks that it has lost none."""
    return {line for line in program.splitlines() if "fn implements()" not in line}


@pytest.mark.long
@pytest.mark.heavy
@pytest.mark.online
@pytest.mark.not_in_ci("a build of their own")
@pytest.mark.timeout(3600)
def test_the_rust_api_is_unchanged():
    record = '. cluster/build-env && "$0" tests/e2e/upgrade/record_rust_api.py .'
    output = subprocess.check_output(["bash", "-c", record, sys.executable], cwd=REPOSITORY)
    current = promises(output.decode())
    released = promises((RELEASES / NEWEST / "rust_api.in").read_text())

    assert sorted(released - current) == [], "these have changed"
    assert sorted(current - released) == [], "use pub(crate), free functions or extension traits"
