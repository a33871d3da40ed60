"""Checks the two promises that must hold at every moment, also in the middle of a fault.

A region learns of a change a little after it has happened. A violation therefore counts only if
every sample shows it for some time.
"""

import contextlib
import threading
import time

from harness import TRANSIENT

from .findings import Finding, Promise
from .ledger import describe
from .load import REPLY_TIMEOUT, read_history

SAMPLE_INTERVAL = 0.3
# The manual promises about a second. A busy machine gets more.
TWO_WRITERS_TIMEOUT = 10
# A region counts as writable if it has acknowledged a write that was sent this recently.
WRITABLE_WINDOW = 3
# How long a link may be reported as up after the source has gone.
STALE_LINK_TIMEOUT = 3


class Persistence:
    """Measures how long every sample has shown a violation."""

    def __init__(self, timeout):
        self.timeout = timeout
        self.since = None

    def is_exceeded(self, is_violated):
        now = time.monotonic()
        self.since = (self.since or now) if is_violated else None
        return is_violated and now - self.since > self.timeout


class Monitor(threading.Thread):
    def __init__(self, sites, link, ledger):
        super().__init__(daemon=True)
        self.sites = sites
        self.link = link
        self.ledger = ledger
        self.clients = {site: site.service.client(socket_timeout=REPLY_TIMEOUT) for site in sites}

        self.two_writers = Persistence(TWO_WRITERS_TIMEOUT)
        self.divergence = Persistence(STALE_LINK_TIMEOUT)
        self.comparisons = 0
        self.failure = None
        self.stopping = threading.Event()

    def run(self):
        try:
            while not self.stopping.wait(SAMPLE_INTERVAL):
                self.check_writers()
                self.check_prefix()
        except Exception as failure:
            self.failure = failure

    def raise_failure(self):
        if self.failure:
            raise self.failure

    def stop(self):
        self.stopping.set()
        self.join()

    def check_writers(self):
        since = time.monotonic() - WRITABLE_WINDOW
        are_writable = all(self.ledger.acknowledged(site, since) for site in self.sites)
        is_connected = not any(relay.is_cut for relay in self.link.relays)

        if self.two_writers.is_exceeded(are_writable and is_connected):
            evidence = f"both have acknowledged writes for {TWO_WRITERS_TIMEOUT} s"
            raise Finding(Promise.ONE_WRITER, f"{evidence}, although they can reach each other")

    def check_prefix(self):
        evidence = None
        with contextlib.suppress(*TRANSIENT):
            evidence = self.compare(*self.sites) or self.compare(*reversed(self.sites))

        if self.divergence.is_exceeded(evidence is not None):
            raise Finding(Promise.PREFIX, evidence)

    def state(self, site):
        info = self.clients[site].info("pontoon")
        return info["region_role"], info.get("region_link_status"), info.get("region_generation")

    def compare(self, source, standby):
        """Describes how a standby whose link is up differs from its source, if it does."""
        state = self.state(standby)
        if state[:2] != ("standby", "up"):
            return None

        # The source is read last, so it has whatever it had sent.
        followed = read_history(self.clients[standby])
        history = read_history(self.clients[source])
        if self.state(standby) != state:
            return None

        self.comparisons += 1
        if followed == history[: len(followed)]:
            return None
        foreign = describe(set(followed) - set(history))
        missing = describe(set(history) - set(followed))
        return f"the writes that only {standby} has are {foreign}, and it lacks {missing}"
