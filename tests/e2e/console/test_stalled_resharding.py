"""The console reports a change of the shards that has run out of room, and can continue it."""

import pytest

from harness import pontoon, wait_for
from shards import fill_tag


@pytest.mark.long
def test_a_stalled_shrink_is_a_problem_until_eviction_is_accepted(new_console):
    console = new_console()
    service_id = console.create("hobbyist", shards=2)
    console.wait_running(service_id)
    target, source = map(console.service, [service_id, f"{service_id}-shard-1"])
    client = target.client(target.primary())
    target.command("CONFIG", "SET", "maxmemory", "11mb", "maxmemory-policy", "allkeys-lru")
    keys = fill_tag(client, "b", 40) + fill_tag(client, "a", 40)

    reshard = ["service", "reshard", service_id, 1, "--dir", console.dir]
    target.command("CLIENT", "PAUSE", 600_000, "WRITE")
    pontoon(*reshard)
    keys += fill_tag(source.client(), "a", 40)
    target.command("CLIENT", "UNPAUSE")

    waited = pontoon(*reshard, "--wait", check=False)
    assert waited.returncode == 1 and "does not fit" in waited.stderr, waited
    wait_for("the event", lambda: "does not fit" in str(console.events(service_id)))
    assert client.dbsize() == keys

    pontoon(*reshard, "--evict", "--wait")
    assert keys / 2 < client.dbsize() < keys
