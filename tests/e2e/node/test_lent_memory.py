"""A write that needs the memory of the store's enlarged write buffer waits for it."""

import re
from pathlib import Path

import pytest

pytestmark = [pytest.mark.long, pytest.mark.heavy]

MIB = 1 << 20
PLAN_MIB = 512
# The plan and its overhead, without the margin.
BUDGET = (PLAN_MIB + 128 - 32) * MIB


def write_megabyte(client, number):
    client.mset({f"{number}:{n}": b"x" * 4000 for n in range(250)})


def free_bytes(cluster):
    cluster.client().memory_purge()
    status = Path(f"/proc/{cluster.primary()['pid']}/status").read_text()
    return BUDGET - 1024 * int(re.search(r"RssAnon:\s+(\d+)", status)[1])


@pytest.mark.parametrize("how", ["plain", "multi", "script"])
def test_a_large_write_waits_for_the_write_buffer(new_cluster, how):
    flags = ["--memory", PLAN_MIB, "--unrestricted", "--set=store_flush_interval_ms=60000"]
    cluster = new_cluster("hobbyist", *flags)
    client = cluster.client()
    for number in range(100):
        write_megabyte(client, number)

    # An open transaction takes memory, so that free memory limits the write before the plan does.
    holder = cluster.client().client()
    holder.execute_command("MULTI")
    for _ in range(1200):
        holder.execute_command("ECHO", b"x" * 100_000)

    for number in range(500):
        write_megabyte(client, number % 100)
        if number > 20 and 36 * MIB < client.info("everything")["store_backlog_bytes"] < 40 * MIB:
            break
    else:
        pytest.fail("the write buffer did not grow")

    size = free_bytes(cluster) + 8 * MIB
    if how == "plain":
        replies = [client.incr("runs"), client.setrange("large", size - 1, "x")]
    elif how == "multi":
        replies = client.pipeline().incr("runs").setrange("large", size - 1, "x").execute()
    else:
        code = "return {redis.call('INCR', KEYS[1]), redis.call('SETRANGE', KEYS[2], ARGV[1], 'x')}"
        replies = client.eval(code, 2, "runs", "large", size - 1)
    assert replies == [1, size]
