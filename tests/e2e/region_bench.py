"""Measures a standby region: two Premium services, 80 ms apart, on this machine.

    tests/e2e/run --region-bench [MIB]

PONTOON_BIN should be a release build. Each figure is the median of five turns, with the lowest and
the highest. MIB is the size of the data for the first copy, 1024 by default.
"""

import contextlib
import os
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import quantiles

import redis
from peer_bench import cpu_microseconds, spawned, spread

from harness import Cluster, peer_binary, wait_for
from regions import cluster_id, dev, region, start_standby, wait_equal

TURNS = 5
ROUND_TRIP = 0.08
TURN_SECONDS = 4
FLAGS = ["--unrestricted", "--memory", 2048]


def commands(client):
    return client.info("stats")["total_commands_processed"]


@contextlib.contextmanager
def pipelined_sets(service, *flags):
    status = service.status()
    program = peer_binary("valkey-9.1").with_name("valkey-benchmark")
    login = ["-p", status["port"], "--tls", "--cacert", status["ca"], "-a", status["password"]]
    load = ["-t", "set", "-r", 100_000, "-d", 100, "-c", 50, "-P", 16, "-n", 1 << 30, "-q"]
    with spawned(program, *login, *load, *flags):
        time.sleep(1)
        yield


def peak_load(service):
    """Returns the rate of pipelined SET, and the primary's CPU time for each."""
    client, pid = service.client(), service.primary()["pid"]
    with pipelined_sets(service):
        count, cpu = commands(client), cpu_microseconds(pid)
        time.sleep(TURN_SECONDS)
        count, cpu = commands(client) - count, cpu_microseconds(pid) - cpu
    return count / TURN_SECONDS, cpu / count


def lag_p99(east, west, rate):
    """The time from the acknowledgement of a write until the standby returns it."""
    source, standby = east.client(), west.client()
    written, seen = {}, {}

    def watch():
        while len(seen) < 400:
            now, latest = time.monotonic(), int(standby.get("probe") or 0)
            seen.update(dict.fromkeys(range(len(seen) + 1, latest + 1), now))
            time.sleep(0.005)

    source.delete("probe")
    wait_equal(east, west)
    with pipelined_sets(east, "--rps", int(rate)), ThreadPoolExecutor() as pool:
        watching = pool.submit(watch)
        for _ in range(400):
            written[source.incr("probe")] = time.monotonic()
            time.sleep(0.01)
        watching.result(120)
    return quantiles([seen[number] - at for number, at in written.items()], n=100)[98]


def planned_pause(source, standby):
    """The time between the last write at the source and the first at the standby."""
    clients = [source.client(), standby.client()]
    clients[0].incr("writes")
    stopped = time.monotonic()
    with ThreadPoolExecutor() as pool:
        promotion = pool.submit(dev, "promote", standby)
        with contextlib.suppress(redis.ReadOnlyError):
            while clients[0].incr("writes"):
                stopped = time.monotonic()
        while True:
            with contextlib.suppress(redis.ReadOnlyError):
                clients[1].incr("writes")
                pause = time.monotonic() - stopped
                promotion.result()
                return pause
            time.sleep(0.002)


def forced_time(source, standby, link):
    old_id = cluster_id(source)
    link.cut()
    started = time.monotonic()
    dev("promote", standby, "--force")
    standby.client().incr("writes")
    took = time.monotonic() - started

    link.heal()
    wait_for("a new copy", lambda: cluster_id(source) != old_id)
    wait_equal(standby, source)
    return took


def measure_pair(stack, top):
    east, alone = (Cluster(top / name, "premium", FLAGS) for name in ("east", "alone"))
    for service in east, alone:
        stack.callback(service.stop)
        service.start()
    west, link = start_standby(stack, east, "premium", *FLAGS, round_trip=ROUND_TRIP)

    rates, ratios = [], []
    for _ in range(TURNS):
        rate, cpu_alone = peak_load(alone)
        rates.append(rate)
        ratios.append(peak_load(east)[1] / cpu_alone)
        wait_equal(east, west)
    alone.stop()
    print("The source's CPU per pipelined SET ÷ without a standby:", spread(ratios))

    half = sorted(rates)[TURNS // 2] / 2
    lags = [lag_p99(east, west, half) for _ in range(TURNS)]
    print(f"Lag at {half:,.0f} SETs per second, p99, in seconds:", spread(lags))

    pair, pauses, forced = [east, west], [], []
    for _ in range(TURNS):
        wait_equal(*pair)
        pauses.append(planned_pause(*pair))
        pair.reverse()
    print("Pause of writes in a planned promotion, in seconds:", spread(pauses))

    for _ in range(TURNS):
        wait_equal(*pair)
        forced.append(forced_time(*pair, link))
        pair.reverse()
    print("Time of a forced promotion, in seconds:", spread(forced))


def replace_standby(service):
    old, started = service.standby(), time.monotonic()
    new = dev("add-node", service)
    addresses = ["--peer-addr", new["peer_addr"], "--client-addr", new["client_addr"]]
    service.admin("replace", "--old", old["id"], "--id", new["id"], *addresses)
    took = time.monotonic() - started
    dev("remove-node", service, "--node", old["id"])
    return took


def first_copy(east):
    """The time until a new standby follows. Its link has no delay, because the relay is slow."""
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
        west = Cluster(Path(directory) / "west", "premium", [*FLAGS, "--standby-of", east.dir])
        stack.callback(dev, "detach", east, "--yes")
        stack.callback(west.stop)

        started = time.monotonic()
        west.start()
        wait_for("the link", lambda: region(west)["link_up"])
        return time.monotonic() - started


def measure_copy(stack, top, mib):
    east = Cluster(top / "large", "premium", FLAGS)
    stack.callback(east.stop)
    east.start()
    client = east.client()
    for first in range(0, mib * 64, 256):
        client.mset({f"key:{first + n}": os.urandom(16 << 10) for n in range(256)})

    ratios = []
    for _ in range(TURNS):
        replacing = replace_standby(east)
        copying = first_copy(east)
        ratios.append(copying / replacing)
        print(f"  copy {copying:.1f} s, replacement {replacing:.1f} s")
    print(f"The first copy of {mib} MiB ÷ replacing a standby node:", spread(ratios))


def main():
    mib = int(sys.argv[1]) if len(sys.argv) > 1 else 1024
    with tempfile.TemporaryDirectory() as top:
        with contextlib.ExitStack() as stack:
            measure_pair(stack, Path(top))
        if mib:
            with contextlib.ExitStack() as stack:
                measure_copy(stack, Path(top), mib)


if __name__ == "__main__":
    main()
