"""Crashes and a broken link. The pair must recover from these without an operator."""

from ..findings import NoEffect
from ..sites import kill


def kill_a_primary(pair, site, rng):
    """Kills the primary of a random shard, and waits until its supervisor has noticed."""
    number, shard = rng.choice(list(enumerate(site.shards())))
    node = shard.primary()
    if not kill(node["pid"]):
        raise NoEffect(f"process {node['pid']} of {site} did not exist")

    def is_gone():
        return node["pid"] not in [other["pid"] for other in shard.status()["nodes"]]

    pair.wait_effect(f"the supervisor of {site} to notice the kill", is_gone)
    return f"node {node['id']} in shard {number}"


def kill_primary(pair, rng):
    site = rng.choice(pair.sites)
    return f"killed {kill_a_primary(pair, site, rng)} of {pair.role_of(site)}"


def kill_region(pair, rng):
    site = rng.choice(pair.sites)
    killed = site.crash()
    if site is pair.source:
        pair.wait_link_down()
    else:
        pair.wait_writes(pair.source)

    pair.start(site)
    return f"killed all {killed} processes of {pair.role_of(site)}"


def cut_link(pair, rng):
    pair.link.cut()
    pair.wait_link_down()
    written = pair.wait_writes(pair.source, rng.randint(10, 100))
    if written[-1] in pair.history(pair.standby):
        raise NoEffect(f"{pair.standby} has received a write through a link that was cut")

    pair.link.heal()
    return f"the standby {pair.standby} fell {len(written)} writes behind"
