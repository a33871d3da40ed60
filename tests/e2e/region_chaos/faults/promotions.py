"""Planned and forced promotions, alone and while something else is broken.

A planned promotion excuses no write. A forced one excuses those that the standby lacked before it,
and the old source's archive must then have them, unless its disks are lost.
"""

import contextlib
import os
import shutil
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from regions import cluster_id, dev
from suspension import suspend

from ..findings import NoEffect
from ..forks import check_left_behind
from .processes import kill_a_primary

# A planned promotion takes about this long on an idle machine.
PROMOTION_SECONDS = 0.4


def promote(pair, is_forced=False):
    """Promotes the standby. The manual says that the request is safe to repeat."""
    pair.insist(f"the promotion of {pair.standby}", lambda: pair.standby.promote(is_forced))
    pair.swap_roles()


class Takeover:
    """The accounts of a source that will have to give way. Create it before that is decided."""

    def __init__(self, pair, old=None):
        self.pair = pair
        self.old = old or pair.source
        (successor,) = set(pair.sites) - {self.old}
        self.old_id = cluster_id(self.old.service)
        self.received = set(pair.history(successor)) | pair.ledger.settled
        self.lost_earlier = set(pair.ledger.excused)

    def wait_replaced(self):
        def is_replaced():
            return cluster_id(self.old.service) != self.old_id

        self.pair.wait(f"{self.old} to take a new copy", is_replaced)

    def excuse_losses(self):
        """Call this when the old source has stopped its writes. Returns those left behind."""
        at_risk = set(self.pair.ledger.acknowledged(self.old)) - self.received - self.lost_earlier
        self.pair.ledger.excuse(at_risk)
        return at_risk - set(self.pair.history(self.pair.source))

    def finish(self):
        """Waits until the old source has given way, and describes what it has left behind."""
        self.wait_replaced()
        self.old.superseded_id = self.old_id
        self.old.left_behind = self.excuse_losses()
        self.pair.wait_replicated()

        check_left_behind(self.pair, self.old)
        return f"a fork has the {len(self.old.left_behind)} writes that {self.old} left behind"


def planned(pair, rng):
    promote(pair)
    pair.wait_writes(pair.source)
    return f"{pair.source} became the source"


@contextlib.contextmanager
def promotion_under_way(pair, is_forced=False):
    """Requests a promotion once, and yields its future. The request may fail."""
    with ThreadPoolExecutor() as pool:
        yield pool.submit(pair.standby.promote, is_forced)


def outcome(request):
    return "failed" if request.exception() else "succeeded"


def interrupted(pair, rng):
    delay = rng.uniform(0, PROMOTION_SECONDS)
    victim = rng.choice([None, *pair.sites])

    with promotion_under_way(pair) as request:
        time.sleep(delay)
        if victim:
            what = f"killed {kill_a_primary(pair, victim, rng)} of {pair.role_of(victim)}"
        else:
            what = "cut the link"
            pair.link.cut()
            pair.wait_link_down()
            pair.link.heal()

    promote(pair)
    return f"{what} after {delay:.2f} s; the first request {outcome(request)}"


def forced(pair, rng):
    """The source is cut off and goes on writing. It may also crash before it returns."""
    does_crash = rng.random() < 0.5 and pair.setup != "console"
    pair.link.cut()
    pair.wait_link_down()
    pair.wait_writes(pair.source, rng.randint(5, 40))
    takeover = Takeover(pair)
    if does_crash:
        takeover.old.crash()

    promote(pair, is_forced=True)
    pair.wait_writes(pair.source)
    pair.link.heal()
    if does_crash:
        takeover.old.start()

    result = takeover.finish()
    if not takeover.old.left_behind:
        raise NoEffect(f"{pair.source} has every write, although the link was cut")
    return f"{takeover.old} was cut off{' and crashed' if does_crash else ''}; {result}"


def with_hung_shard(pair, rng):
    """The primary of one shard hangs when a promotion starts. Most setups have only one shard."""
    site = rng.choice(pair.sites)
    is_forced = rng.random() < 0.5
    seconds = rng.uniform(2, 6)
    number, shard = rng.choice(list(enumerate(site.shards())))
    what = f"shard {number} of {pair.role_of(site)} hung for {seconds:.1f} s"
    takeover = Takeover(pair)

    pid = shard.primary()["pid"]
    suspend(pid)
    with contextlib.ExitStack() as stack:
        try:
            request = stack.enter_context(promotion_under_way(pair, is_forced))
            time.sleep(seconds)
            when = "during" if request.done() else "after"
        finally:
            # A console may replace a node that hangs.
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)

    promote(pair, is_forced)
    kind = "forced" if is_forced else "planned"
    what += f"; a {kind} request {outcome(request)} {when} that"
    return f"{what}; {takeover.finish()}" if is_forced else what


def kill_consoles(pair):
    """Returns one site for each console, with which to start it again."""
    sites = list({site.console: site for site in pair.sites}.values())
    for site in sites:
        site.kill_console()
    return sites


def force_from_command_line(pair):
    pair.insist("the promotion", lambda: dev("promote", pair.standby.service, "--force"))
    pair.swap_roles()
    pair.wait_writes(pair.source)


def wait_consoles_agree(pair):
    def agree():
        shown = [site.request("GET")["standby"] or {} for site in (pair.source, pair.standby)]
        assert [each.get("role") for each in shown] == ["source", "standby"], shown
        return True

    pair.wait("the consoles to show the new roles", agree)


def without_console(pair, rng):
    """The standby is promoted by force while no console runs, and its source is cut off."""
    heals_first = rng.random() < 0.5
    stopped = kill_consoles(pair)
    pair.link.cut()
    pair.wait_writes(pair.source)
    takeover = Takeover(pair)
    force_from_command_line(pair)

    if heals_first:
        pair.link.heal()
        takeover.wait_replaced()
    for site in stopped:
        site.start()
    pair.link.heal()

    wait_consoles_agree(pair)
    return f"the {'link' if heals_first else 'console'} returned first; {takeover.finish()}"


def after_lost_disks(pair, rng):
    """The source loses its disks while no console runs. Its console then finds a backup."""
    old = pair.source
    pair.insist("a backup", lambda: old.request("POST", "/backups", {}))
    stopped = kill_consoles(pair)

    disks = [Path(node["dir"]) for node in old.nodes()]
    old.kill_processes()
    for disk in disks:
        shutil.rmtree(disk)
    pair.wait_link_down()

    takeover = Takeover(pair)
    force_from_command_line(pair)
    lost = takeover.excuse_losses()
    for site in stopped:
        site.start()

    wait_consoles_agree(pair)
    old.left_behind = set()
    return f"{old} lost {len(disks)} disks, and {len(lost)} writes that {pair.source} lacked"
