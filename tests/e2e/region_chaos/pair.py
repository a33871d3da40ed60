"""A pair of regions under load: what a fault can wait for, and what must hold once it is over."""

import re
import time

from harness import wait_for
from node_errors import PANIC

from . import setups
from .findings import Finding, NoEffect, Promise
from .ledger import Ledger
from .load import Writer, paused, read_history, read_whole_history
from .logs import NewLines
from .monitor import Monitor
from .sites import TIMEOUT

# A source counts as writable after this many writes.
PROOF_WRITES = 5
# A console that starts reports each node's last failure as an event, before the node tries again.
WRONG_KEY = re.compile("^(?!.*::events: ).*the disk key is wrong")


class Pair:
    """`source` and `standby` are the roles that the operator intends the regions to have."""

    def __init__(self, setup, directory, stack):
        self.setup = setup
        self.directory = directory
        self.source, self.standby, self.link = setups.create(setup, directory, stack)
        self.sites = (self.source, self.standby)

        self.ledger = Ledger()
        self.writers = [Writer(site, self.ledger) for site in self.sites]
        self.monitor = Monitor(self.sites, self.link, self.ledger)
        for thread in (*self.writers, self.monitor):
            thread.start()
            stack.callback(thread.stop)

    def swap_roles(self):
        self.source, self.standby = self.standby, self.source

    def role_of(self, site):
        return f"the {'source' if site is self.source else 'standby'} {site}"

    def new_lines(self):
        return NewLines(self.directory)

    def wait(self, what, probe, promise=Promise.HEALING):
        """Waits for something that the product must do, unless the monitor has a finding first."""

        def watched():
            self.monitor.raise_failure()
            return probe()

        try:
            return wait_for(what, watched, TIMEOUT)
        except AssertionError as timeout:
            if promise is None:
                raise NoEffect(str(timeout)) from None
            raise Finding(promise, str(timeout)) from None

    def wait_effect(self, what, probe):
        """Waits for the evidence that a fault has had its effect."""
        return self.wait(what, probe, promise=None)

    def insist(self, what, request):
        """Repeats an operator's request until the product accepts it."""
        self.wait(what, lambda: request() or True)

    def wait_writes(self, site, count=PROOF_WRITES):
        """Waits until a region has acknowledged more writes, and returns their numbers."""
        since = time.monotonic()

        def written():
            numbers = self.ledger.acknowledged(site, since)
            return len(numbers) >= count and numbers

        return self.wait(f"{site} to accept {count} writes", written)

    def history(self, site):
        client = self.monitor.clients[site]
        return self.wait(f"the data of {site}", lambda: [read_history(client)])[0]

    def wait_replicated(self):
        """Waits until the standby has writes that the source accepts from now on."""
        last = self.wait_writes(self.source)[-1]
        client = self.monitor.clients[self.standby]
        self.wait(f"{self.standby} to get write {last}", lambda: last in read_history(client))

    def wait_link_down(self):
        def is_down():
            return self.monitor.state(self.standby)[1] == "down"

        self.wait_effect(f"{self.standby} to report that its link is down", is_down)

    def start(self, site):
        """Starts a stopped region whose key file is right, and waits until it serves its data."""
        lines = self.new_lines()
        site.start()

        def serves():
            for line in lines.matching(WRONG_KEY).values():
                raise Finding(Promise.RIGHT_KEY, f"{site} has logged: {line}")
            return self.monitor.clients[site].dbsize() >= 0

        self.wait(f"{site} to start", serves)

    def settle(self):
        """Waits until the pair has healed, and checks its history."""
        self.wait_replicated()

        def is_equal():
            for site, role in (self.source, "source"), (self.standby, "standby"):
                region = site.region()
                assert (region["role"], region["link_up"]) == (role, True), (site.name, region)
                roles = [node["role"] for node in site.nodes()]
                assert set(roles) <= {"primary", "standby", "witness"}, (site.name, roles)
            return self.source.digests() == self.standby.digests()

        def read():
            return read_whole_history(self.source, self.monitor.clients[self.source])

        with paused(self.writers):
            self.wait("the regions to have the same data", is_equal)
            self.ledger.check(self.source, self.wait("the source's history", read))

    def check_logs(self, lines):
        for log, line in lines.matching(PANIC).items():
            raise Finding(Promise.NO_PANIC, f"{log.relative_to(self.directory)} has: {line}")
