"""A region starts from an older copy of its directory, as after the rollback of a disk snapshot.

The discarded history has values that take several log entries, so that an index in the log and the
number of a batch do not advance together.
"""

import time
from pathlib import Path
from typing import NamedTuple

from ..findings import NoEffect
from ..load import write_large_values
from .promotions import Takeover, promote


class Copy(NamedTuple):
    directory: Path
    # The copy has every write that the region had acknowledged by this time.
    taken_at: float


def save(pair, site):
    """Stops a region to copy its directory, and starts it again."""
    site.stop()
    copy = Copy(site.save(), time.monotonic())
    pair.start(site)
    return copy


def write_history(pair):
    """Lets both regions get writes that a copy from before lacks."""
    pair.wait_writes(pair.source)
    client = pair.source.service.client()
    pair.wait("the large values", lambda: write_large_values(client))
    pair.wait_replicated()


def resume(pair, site):
    """A source that has started without its standby accepts writes only on the operator's word."""
    pair.wait(f"{site} to suspend its writes", lambda: site.region()["suspended"])
    pair.insist("the end of the suspension", lambda: site.promote(is_forced=True))


def roll_back(pair, site, copy):
    """Restarts a region from a copy while the link is cut. Returns the writes that it has lost."""
    pair.link.cut()
    before = pair.history(site)
    site.stop()
    site.roll_back(copy.directory)
    pair.start(site)

    discarded = set(before) - set(pair.history(site))
    if not discarded:
        raise NoEffect(f"{site} has lost no write in its rollback")
    return discarded


def wait_advice(pair, site, advice):
    def is_given():
        region = site.region()
        assert advice in region["problem"] and not region["link_up"], region
        return True

    pair.wait(f"{site} to advise `{advice}`", is_given)


def source(pair, rng):
    """The standby must refuse to follow. The operator then chooses one of the two histories."""
    keeps_standby = rng.random() < 0.5
    old = pair.source
    copy = save(pair, old)
    write_history(pair)
    discarded = roll_back(pair, old, copy)
    resume(pair, old)
    at_risk = set(pair.ledger.acknowledged(old, copy.taken_at)) - set(pair.history(old))

    # The standby's position must exist in the new log too, or it would notice from that alone.
    pair.wait_writes(old, 2 * len(discarded) + 50)
    pair.link.heal()
    wait_advice(pair, pair.standby, "resync")

    what = f"{old} lost {len(discarded)} writes"
    if not keeps_standby:
        pair.ledger.excuse(at_risk)
        pair.insist("a new copy", pair.standby.resync)
        return f"{what}, and {pair.standby} took a new copy"

    pair.ledger.excuse(at_risk - set(pair.history(pair.standby)))
    takeover = Takeover(pair)
    promote(pair, is_forced=True)
    return f"{what}, and {pair.source} was promoted; {takeover.finish()}"


def standby(pair, rng):
    """The standby must catch up again, or ask for a new copy if the source has purged its log."""
    site = pair.standby
    copy = save(pair, site)
    write_history(pair)
    discarded = roll_back(pair, site, copy)
    pair.link.heal()

    def reaction():
        region = site.region()
        assert region["link_up"] or "resync" in region["problem"], region
        return region

    if pair.wait(f"{site} to follow, or to ask for a new copy", reaction)["link_up"]:
        return f"{site} lost {len(discarded)} writes, and followed again"
    pair.insist("a new copy", site.resync)
    return f"{site} lost {len(discarded)} writes, and needed a new copy"


def across_promotion(pair, rng):
    """The old source returns to a time before it handed over, so both regions are sources."""
    old = pair.source
    copy = save(pair, old)
    pair.wait_replicated()
    promote(pair)
    write_history(pair)

    takeover = Takeover(pair, old)
    discarded = roll_back(pair, old, copy)
    resume(pair, old)
    pair.wait_writes(old)
    pair.link.heal()
    return f"{old} lost {len(discarded)} writes, and was a source again; {takeover.finish()}"
