"""Measures shards: moves beside Valkey's, plain clients, and the CPU time of a command.

    tests/e2e/run --shard-bench [moves] [clients] [cpu] [--before BINARY] [--pairs N]

Each figure is the median of pairs of runs, which alternate on an otherwise idle machine.
"""

import argparse
import contextlib
import functools
import json
import os
import random
import statistics
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import redis
from redis.crc import key_slot

import harness
from harness import Cluster, connect, peer_binary, wait_for
from ports import free_port
from shards import CLUSTER_PROTOCOL, Sharded

PAIRS = 5
KEYS = 1 << 20
VALUE = os.urandom(1000)
# The slots that a third shard takes from each of two, as in `resp/slot.rs`.
THIRDS = [(5462, 8191), (13653, 16383)]


@contextlib.contextmanager
def running(count: int, *flags: Any) -> Iterator[Sharded]:
    with tempfile.TemporaryDirectory() as directory:
        service = Sharded(
            Path(directory) / "service", "hobbyist", count, ["--unrestricted", *flags]
        )
        try:
            service.start()
            yield service
        finally:
            service.stop()


def compare(name: str, first: Callable[[], float], second: Callable[[], float]) -> None:
    pairs = [(first(), second()) for _ in range(PAIRS)]
    ratios = sorted(a / b for a, b in pairs)
    a, b = map(statistics.median, zip(*pairs, strict=True))
    spread = f"{ratios[0]:.2f} to {ratios[-1]:.2f}"
    print(f"{name}: {a:.4g} / {b:.4g} = {statistics.median(ratios):.2f} ({spread})", flush=True)


def tls_of(service: Sharded) -> dict[str, Any]:
    status = service.status()
    return {"ssl": True, "ssl_ca_certs": status["ca"], "password": status["password"]}


class Writer:
    """Four connections that overwrite random keys, follow MOVED, and record their longest wait."""

    def __init__(self, ports: list[int], tls: dict[str, Any]) -> None:
        self.clients = {port: connect(port, **tls) for port in ports}
        self.owners = [ports[0] if slot < 8192 else ports[1] for slot in range(16384)]
        self.waits: list[float] = []

    def fill(self) -> None:
        for first in range(0, KEYS, 4096):
            pipelines = {port: c.pipeline(transaction=False) for port, c in self.clients.items()}
            for number in range(first, first + 4096):
                key = b"key:%d" % number
                pipelines[self.owners[key_slot(key)]].set(key, VALUE)
            for pipeline in pipelines.values():
                pipeline.execute()

    def write(self, stop: threading.Event) -> None:
        while not stop.wait(0.001):
            key, started = b"key:%d" % random.randrange(KEYS), time.monotonic()
            while True:
                try:
                    self.clients[self.owners[key_slot(key)]].set(key, VALUE)
                    break
                except redis.exceptions.MovedError as moved:
                    self.owners[moved.slot_id] = moved.port
            self.waits.append(time.monotonic() - started)

    def during(self, name: str, move: Callable[[], None]) -> float:
        """Returns the seconds that `move` takes under writes."""
        stop, self.waits = threading.Event(), []
        with ThreadPoolExecutor() as pool:
            writers = [pool.submit(self.write, stop) for _ in range(4)]
            started = time.monotonic()
            try:
                move()
            finally:
                stop.set()
            seconds = time.monotonic() - started
            for writer in writers:
                writer.result()

        rate, longest = len(self.waits) / seconds, max(self.waits) * 1000
        print(f"  {name}: {seconds:.1f} s, {rate:.0f} writes/s, longest wait {longest:.0f} ms")
        return seconds


@contextlib.contextmanager
def valkey_cluster() -> Iterator[tuple[list[int], dict[str, Any]]]:
    """Three primaries, of which two have the slots. Yields their ports and a client's options."""
    ports, buses = [free_port() for _ in range(3)], [free_port() for _ in range(3)]
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        cert, key = directory / "cert.pem", directory / "key.pem"
        request = "openssl req -x509 -nodes -newkey rsa:2048 -subj /CN=localhost".split()
        request += ["-addext", "subjectAltName=DNS:localhost", "-out", cert, "-keyout", key]
        subprocess.run(request, check=True, capture_output=True)
        tls = {"ssl": True, "ssl_ca_certs": cert}

        for port, bus in zip(ports, buses, strict=True):
            options = {
                "port": 0,
                "tls-port": port,
                "cluster-port": bus,
                "bind": "127.0.0.1",
                "dir": stack.enter_context(tempfile.TemporaryDirectory()),
                "tls-cert-file": cert,
                "tls-key-file": key,
                "tls-ca-cert-file": cert,
                **dict.fromkeys(["tls-auth-clients", "cluster-allow-replica-migration"], "no"),
                **dict.fromkeys(["cluster-enabled", "tls-cluster", "tls-replication"], "yes"),
                "save": "",
            }
            flags = [str(word) for name, value in options.items() for word in (f"--{name}", value)]
            process = subprocess.Popen(
                [peer_binary("valkey-9.1"), *flags], stdout=subprocess.DEVNULL
            )
            stack.callback(harness.stop_process, process)

        nodes = [connect(port, **tls) for port in ports]
        wait_for("Valkey", lambda: all(node.ping() for node in nodes))
        for node, slots in zip(nodes, [(0, 8191), (8192, 16383)], strict=False):
            node.execute_command("CLUSTER", "ADDSLOTSRANGE", *slots)
            node.execute_command("CLUSTER", "MEET", "127.0.0.1", ports[2], buses[2])
        for node in nodes:
            wait_for(
                "the cluster", lambda n=node: b"state:ok" in n.execute_command("CLUSTER", "INFO")
            )
        yield ports, tls


def moves() -> None:
    """Moves a third of 1 GiB to a third shard and back, in turns."""
    with (
        running(3, CLUSTER_PROTOCOL, "--memory", 2048) as service,
        valkey_cluster() as (ports, tls),
    ):
        nodes = [connect(port, **tls) for port in ports]

        def statuses() -> list[Any]:
            return [json.loads(shard.command("RESHARD", "STATUS")) for shard in service.shards]

        def is_settled(goal: int) -> bool:
            state = json.loads(service.command("RESHARD", "STATUS"))["map"]
            third = sum(length for length, owner in state["runs"] if owner == 2)
            return bool(third == (goal - 2) * 5461)

        def reshard(goal: int) -> None:
            holder = statuses()[0]["map"]["holder"]
            service.shards[holder].command("RESHARD", "GOAL", goal)
            while not is_settled(goal):
                time.sleep(0.2)

        def migrate(goal: int) -> None:
            for old, (first, last) in zip(nodes, THIRDS, strict=False):
                source, target = (old, nodes[2]) if goal == 3 else (nodes[2], old)
                node = ["NODE", target.execute_command("CLUSTER", "MYID")]
                source.execute_command("CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", first, last, *node)
                while b"success" not in (
                    newest := source.execute_command("CLUSTER", "GETSLOTMIGRATIONS")[0]
                ):
                    assert b"failed" not in newest, newest
                    time.sleep(0.05)

        def measure(
            name: str, writer: Writer, move: Callable[[int], None], goals: list[int]
        ) -> float:
            wait_for("the deletions", lambda: not any(s["has_leftovers"] for s in statuses()))
            wait_for("Valkey's deletions", lambda: sum(node.dbsize() for node in nodes) == KEYS)
            return writer.during(name, functools.partial(move, goals.pop()))

        reshard(2)
        own = Writer([shard.port() for shard in service.shards], tls_of(service))
        runs = []
        for name, writer, move in [
            ("Pontoon", own, reshard),
            ("Valkey", Writer(ports, tls), migrate),
        ]:
            writer.fill()
            runs.append(functools.partial(measure, name, writer, move, [2, 3] * PAIRS))
        compare("seconds to move, Pontoon / Valkey", *runs)
        print("longest freeze:", max(status["longest_freeze_ms"] for status in statuses()), "ms")


def rate(service: Cluster, command: str, pipeline: int, is_cluster: bool) -> float:
    """Runs valkey-benchmark with 48 connections, and returns the requests per second."""
    status = service.status()
    program = peer_binary("valkey-9.1").with_name("valkey-benchmark")
    flags = ["-h", "localhost", "-p", status["port"], "-a", status["password"]]
    flags += ["--tls", "--cacert", status["ca"], "-c", 48, "-r", 100_000, "-d", 100]
    flags += ["-t", command, "-P", pipeline, "-n", requests(pipeline), "--csv"]
    flags += ["--cluster"] * is_cluster
    done = subprocess.run([program, *map(str, flags)], capture_output=True, text=True, check=True)
    return float(done.stdout.splitlines()[-1].split(",")[1].strip('"'))


def requests(pipeline: int) -> int:
    return 300_000 if pipeline > 1 else 40_000


def clients() -> None:
    with running(3) as plain, running(3, CLUSTER_PROTOCOL) as cluster:
        for command in ("set", "get"):
            for pipeline in (1, 16):
                compare(
                    f"{command} per second in pipelines of {pipeline}, plain / cluster",
                    functools.partial(rate, plain, command, pipeline, False),
                    functools.partial(rate, cluster, command, pipeline, True),
                )


def cpu() -> None:
    def seconds(service: Sharded) -> float:
        pids = [shard.primary()["pid"] for shard in service.shards]
        stats = [Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split() for pid in pids]
        return sum(int(stat[11]) + int(stat[12]) for stat in stats) / os.sysconf("SC_CLK_TCK")

    def microseconds(service: Sharded, command: str) -> float:
        before = seconds(service)
        rate(service, command, 16, True)
        return (seconds(service) - before) * 1e6 / requests(16)

    with running(3, CLUSTER_PROTOCOL) as three, running(1, CLUSTER_PROTOCOL) as one:
        for command in ("set", "get"):
            runs = [functools.partial(microseconds, service, command) for service in (three, one)]
            compare(f"CPU microseconds per {command}, three shards / one", *runs)


def without_shards(before: str) -> None:
    with contextlib.ExitStack() as stack:
        services = []
        for program in harness.BIN, before:
            harness.BIN = program
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            services.append(Cluster(directory / "service", "hobbyist", ["--unrestricted"]))
            stack.callback(services[-1].stop)
            services[-1].start()

        for command in ("set", "get"):
            runs = [functools.partial(rate, service, command, 16, False) for service in services]
            compare(f"{command} per second without shards, now / before", *runs)


def main() -> None:
    global PAIRS
    parts = {"moves": moves, "clients": clients, "cpu": cpu}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="*", help=f"any of {', '.join(parts)}")
    parser.add_argument("--before", help="a binary to compare a service without shards with")
    parser.add_argument("--pairs", type=int, default=PAIRS, help="more give a steadier median")
    args = parser.parse_args()
    PAIRS = args.pairs

    for name in args.parts:
        parts[name]()
    if args.before:
        without_shards(args.before)


if __name__ == "__main__":
    main()
