"""Upstash's unmodified SDKs and rate limiters over HTTP, on one shard and on three."""

import subprocess
from pathlib import Path

import pytest
from environments import http_variables, node_modules, python, run

from harness import wait_for
from shards import KEYS, Sharded

pytestmark = [
    pytest.mark.compat,
    pytest.mark.long_lease,
    pytest.mark.step(name="apps"),
    pytest.mark.downloads(install=lambda: python("upstash")),
    pytest.mark.downloads(install=lambda: node_modules("upstash")),
]

PROGRAMS = Path(__file__).parent / "upstash"
COUNTERS = [f"{form}:{{{tag}}}" for form in ("command", "pipeline", "transaction") for tag in KEYS]


def environment(service):
    more = {"NODE_PATH": str(node_modules("upstash"))}
    return http_variables(service) | more


@pytest.mark.parametrize("shards", [1, 3])
def test_the_sdks_and_rate_limiters_work(launch, shards):
    service = launch(Sharded, "hobbyist", shards, ["--set=http=yes"])

    for interpreter, program in ("node", "with_node.js"), (python("upstash"), "with_python.py"):
        assert run(service, interpreter, PROGRAMS / program, **environment(service)) == "passed\n"
        service.client().flushall()


@pytest.mark.parametrize(
    ("shards", "durability", "switchovers"),
    [
        (1, "sync", 3),
        pytest.param(1, "sync", 20, marks=pytest.mark.long),
        pytest.param(1, "async", 20, marks=pytest.mark.long),
        pytest.param(3, "sync", 20, marks=pytest.mark.long),
    ],
)
def test_no_increment_fails_or_is_doubled_or_lost_in_switchovers(
    launch, record_property, shards, durability, switchovers
):
    service = launch(Sharded, "business", shards, ["--set=http=yes"])
    assert service.command("CONFIG", "SET", "durability", durability) == "OK"
    client = service.client()

    def counts():
        return [int(count or 0) for count in client.mget(COUNTERS)]

    def wait_for_progress():
        before = wait_for("the counts", counts)

        def has_progressed():
            return all(new > old + 4 for old, new in zip(before, counts(), strict=True))

        wait_for("more increments", lambda: writer.poll() is not None or has_progressed())
        assert writer.poll() is None

    command = ["node", PROGRAMS / "count.js", *COUNTERS]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, env=environment(service), **pipes) as writer:
        try:
            wait_for_progress()
            for number in range(switchovers):
                shard = service.shards[number % shards]
                shard.switch_over(shard.standby())
                wait_for_progress()
            output, _ = writer.communicate(timeout=60)
        finally:
            writer.kill()

    acknowledged = list(map(int, output.split()))
    assert wait_for("the counts", counts) == acknowledged
    record_property("figure", f"{sum(acknowledged)} increments")
