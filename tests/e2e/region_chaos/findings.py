"""The two ways in which a run fails.

Neither is an AssertionError, which `wait_for` would take for a reason to try again.
"""

import enum


class Promise(enum.Enum):
    """What a finding contradicts. `tests/chaos/run planted` looks for these texts."""

    ONE_WRITER = "at most one region is writable"
    PREFIX = "a standby whose link is up has a prefix of its source's history"
    SECRECY = "no file yields data without the key"
    RIGHT_KEY = "the right key opens the data"
    DURABILITY = "no acknowledged write is lost"
    HEALING = "the pair heals"
    NO_PANIC = "no process panics"


class Finding(Exception):
    """The product has broken a promise."""

    def __init__(self, promise, evidence):
        super().__init__(f'the check "{promise.value}" has failed: {evidence}')


class NoEffect(Exception):
    """A fault did not do what it should, so the checks that follow it would prove nothing."""
