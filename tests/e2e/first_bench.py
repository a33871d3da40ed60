"""Runs the benchmark that most people run first: valkey-benchmark against `pontoon server`.

    tests/e2e/run --first-bench                                 (ten minutes)
    tests/e2e/run --first-bench everysec --tests set,get --pipelines 1

PONTOON_BIN should be a release build. Pontoon and Valkey get the same flags, and take turns without
TLS. The load has valkey-benchmark's defaults, except for its 100,000 random keys and the number of
pipelined requests. A ratio is the median of the turns' ratios, with the lowest and the highest.
"""

import argparse
import contextlib
import subprocess
import tempfile
import time
from collections import defaultdict
from pathlib import Path
from statistics import geometric_mean, median
from typing import NamedTuple

from peer_bench import cpu_microseconds, spread

from dropin import PONTOON, Server
from harness import peer_binary, wait_for
from ports import free_port

OPTIONS = argparse.Namespace()
MODES = {
    "everysec": ["--save", "", "--appendonly", "yes", "--appendfsync", "everysec"],
    "volatile": ["--save", "", "--appendonly", "no"],
}
# RPOP takes the elements that LPUSH has added.
TESTS = "set,get,incr,lpush,rpop,sadd,hset,zadd,lrange_100,mset,xadd"
# A request of these tests does several times the work of the others.
LARGE_TESTS = {"lrange_100", "mset"}
KEYS = 100_000
PLAIN_REQUESTS = 100_000
PIPELINED_REQUESTS = 800_000


class Sample(NamedTuple):
    rate: float
    # The CPU time of the whole server, including the background work that the run has left.
    cpu: float


def settle(server: Server) -> None:
    """Waits for background work, which would slow down the other server's turn."""

    def is_idle() -> bool:
        before = cpu_microseconds(server.process.pid)
        time.sleep(0.03)
        return cpu_microseconds(server.process.pid) - before < 5000

    wait_for("the server to be idle", is_idle)


def run(server: Server, test: str, pipeline: int) -> Sample:
    requests = PIPELINED_REQUESTS // (4 if test in LARGE_TESTS else 1)
    requests = PLAIN_REQUESTS if pipeline == 1 else requests
    command = [peer_binary("valkey-9.1").with_name("valkey-benchmark"), "-p", server.port]
    command += ["-r", KEYS, "-t", test, "-P", pipeline, "-n", requests, "--csv"]

    before = cpu_microseconds(server.process.pid)
    output = subprocess.check_output(list(map(str, command)), text=True)
    settle(server)

    rate = float(output.splitlines()[-1].split('","')[1])
    return Sample(rate, cpu_microseconds(server.process.pid) - before)


def compare(servers: list[Server], pipeline: int) -> None:
    pairs = defaultdict(list)
    for _ in range(OPTIONS.pairs):
        for test in OPTIONS.tests.split(","):
            pairs[test].append([run(server, test, pipeline) for server in servers])
        for server in servers:
            server.client().flushall()
            settle(server)

    rates = {test: [own.rate / peer.rate for own, peer in runs] for test, runs in pairs.items()}
    for test, runs in pairs.items():
        rate = median(own.rate for own, _ in runs)
        cpu = median(own.cpu / peer.cpu for own, peer in runs)
        print(f"  {test:10} {rate:10,.0f} per second, {spread(rates[test])}, CPU time {cpu:.2f}")

    means = [geometric_mean(turn) for turn in zip(*rates.values(), strict=True)]
    lowest = min(map(median, rates.values()))
    print(f"  geometric mean {spread(means)}, lowest test {lowest:.2f}", flush=True)


def measure(mode: str) -> None:
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp")))
        servers = []
        for name, program in ("pontoon", PONTOON), ("valkey", [peer_binary("valkey-9.1")]):
            server = Server(directory / name, [*program, *MODES[mode]], free_port())
            stack.callback(server.stop)
            servers.append(server.start().wait_ready())

        for pipeline in OPTIONS.pipelines:
            print(f"{mode}, pipelines of {pipeline}: Pontoon / Valkey", flush=True)
            compare(servers, pipeline)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("modes", nargs="*", default=MODES, help=f"any of {', '.join(MODES)}")
    add("--tests", default=TESTS, help="the tests of valkey-benchmark")
    add("--pipelines", type=int, nargs="+", default=[1, 16], help="the lengths of the pipelines")
    add("--pairs", type=int, default=5, help="the turns of each server")
    parser.parse_args(namespace=OPTIONS)
    if unknown := set(OPTIONS.modes) - set(MODES):
        parser.error(f"unknown mode {unknown.pop()}; choose from {', '.join(MODES)}")

    for mode in OPTIONS.modes:
        measure(mode)


if __name__ == "__main__":
    main()
