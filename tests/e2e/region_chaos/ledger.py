"""Records what became of each write, and checks a region's history against that.

A write appends its number to a string, so the string is the history: the writes that have taken
effect, in their order. A write is required once it has been acknowledged, or has been seen in a
settled pair. Only a fault that is documented to lose writes may excuse one.
"""

import dataclasses
import enum
import math
import threading
import time

from .findings import Finding, Promise

SHOWN_MAX = 5


class Outcome(enum.Enum):
    ACKNOWLEDGED = enum.auto()
    REFUSED = enum.auto()
    UNKNOWN = enum.auto()


@dataclasses.dataclass
class Write:
    number: int
    site: object
    started: float
    # A write without a reply may take effect at any later time.
    finished: float = math.inf
    outcome: Outcome = Outcome.UNKNOWN


def describe(numbers):
    numbers = sorted(numbers)
    more = ", ..." if len(numbers) > SHOWN_MAX else ""
    return f"{len(numbers)} ({', '.join(map(str, numbers[:SHOWN_MAX]))}{more})"


class Ledger:
    def __init__(self):
        self.lock = threading.Lock()
        self.writes = []
        self.acknowledgements = []
        self.settled = set()
        self.excused = set()

    def begin(self, site):
        with self.lock:
            write = Write(len(self.writes), site, time.monotonic())
            self.writes.append(write)
        return write

    def end(self, write, outcome):
        with self.lock:
            write.finished = time.monotonic()
            write.outcome = outcome
            if outcome is Outcome.ACKNOWLEDGED:
                self.acknowledgements.append(write)

    def acknowledged(self, site=None, since=0):
        """The numbers of the acknowledged writes that were sent at or after a time."""
        with self.lock:
            writes = list(self.acknowledgements)
        return [w.number for w in writes if site in (None, w.site) and w.started >= since]

    def excuse(self, numbers):
        """Allows the loss of these writes."""
        self.excused.update(numbers)

    def check(self, site, history):
        """Checks the history of a settled source, and requires all of it from now on."""
        present = set(history)
        if len(present) != len(history):
            raise Finding(Promise.DURABILITY, f"{site} has applied a write twice")

        required = (self.settled | set(self.acknowledged())) - self.excused
        if lost := required - present:
            raise Finding(Promise.DURABILITY, f"{site} lacks these writes: {describe(lost)}")

        refused = [n for n in history if self.writes[n].outcome is Outcome.REFUSED]
        if refused:
            evidence = f"{site} has these writes, which got READONLY: {describe(refused)}"
            raise Finding(Promise.ONE_WRITER, evidence)

        self.check_order(site, history)
        self.settled = present
        self.excused -= present

    def check_order(self, site, history):
        latest = None
        for write in (self.writes[number] for number in history):
            if latest and write.finished < latest.started:
                evidence = f"{site} has write {latest.number} before the earlier {write.number}"
                raise Finding(Promise.DURABILITY, evidence)
            if not latest or write.started > latest.started:
                latest = write
