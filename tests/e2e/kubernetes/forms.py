"""The two forms of a test that has a time target, and the targets."""

import pytest

# The seconds until a new connection writes again after the primary's machine is lost.
FAILOVER_MAX = 3
# The seconds for which a planned change may interrupt writes.
GAP_MAX = 2


def timed(test):
    """Marks a test that asserts a time, which is meaningful only on an idle machine."""
    return pytest.mark.long(pytest.mark.alone(test))


# The short form runs beside other tests and asserts no times.
both_forms = pytest.mark.parametrize(
    "full",
    [
        pytest.param(False, id="short"),
        pytest.param(True, id="full", marks=[pytest.mark.long, pytest.mark.alone]),
    ],
)
