"""Measures shards: their capacity, transactions across them, cluster clients, and moves.

    tests/e2e/run --shard-bench capacity transactions sidekiq --before BINARY     (five minutes)
    tests/e2e/run --shard-bench order clients cpu moves

PONTOON_BIN is only the server. The load comes from valkey-benchmark, over TLS.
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
from typing import Any, NamedTuple

import redis
from redis.crc import key_slot

import harness
from delayed_links import delayed
from harness import Cluster, connect, peer_binary, wait_for
from ports import free_port
from resp import Connection, encode
from shards import CLUSTER_PROTOCOL, Sharded
from shards import KEYS as TAGS

OPTIONS = argparse.Namespace()
KEYS = 1 << 20
VALUE = os.urandom(1000)
# The slots that a third shard takes from each of two, as in `resp/slot.rs`.
THIRDS = [(5462, 8191), (13653, 16383)]
LOAD_KEYS = 100_000
# The pipelines of each connection before a measurement. The first ones overlap with handshakes.
WARM_UP_ROUNDS = 50
SIDEKIQ_JOB = (
    '{"retry":true,"queue":"default","args":[1],"class":"HardJob","jid":"b4a577edbccf1d805744efa9",'
    '"created_at":1700000000.123,"enqueued_at":1700000000.123}'
)


@contextlib.contextmanager
def running(count: int, *flags: Any, plan: str = "hobbyist") -> Iterator[Sharded]:
    with tempfile.TemporaryDirectory() as directory:
        service = Sharded(Path(directory) / "service", plan, count, ["--unrestricted", *flags])
        try:
            service.start()
            yield service
        finally:
            service.stop()


def compare(name: str, first: Callable[[], float], second: Callable[[], float]) -> None:
    pairs = [(first(), second()) for _ in range(OPTIONS.pairs)]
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
            runs.append(functools.partial(measure, name, writer, move, [2, 3] * OPTIONS.pairs))
        compare("seconds to move, Pontoon / Valkey", *runs)
        print("longest freeze:", max(status["longest_freeze_ms"] for status in statuses()), "ms")


def load_generator(service: Cluster) -> list[Any]:
    """The command line of valkey-benchmark, without a workload."""
    status = service.status()
    program = OPTIONS.load or peer_binary("valkey-9.1").with_name("valkey-benchmark")
    flags = ["-h", "localhost", "-p", status["port"], "-a", status["password"]]
    return [program, *flags, "--tls", "--cacert", status["ca"], "-r", LOAD_KEYS, "-d", 100]


def rate(service: Cluster, command: str, pipeline: int, is_cluster: bool) -> float:
    """Runs a fixed number of requests, and returns the requests per second."""
    flags = [*load_generator(service), "-c", OPTIONS.connections]
    flags += ["-t", command, "-P", pipeline, "-n", requests(pipeline), "--csv"]
    flags += ["--cluster"] * is_cluster
    done = subprocess.run(list(map(str, flags)), capture_output=True, text=True, check=True)
    return float(done.stdout.splitlines()[-1].split(",")[1].strip('"'))


def requests(pipeline: int) -> int:
    return 300_000 if pipeline > 1 else 40_000


def clients() -> None:
    with running(3) as plain, running(3, CLUSTER_PROTOCOL) as cluster:
        plain.wait_spread()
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


class Sample(NamedTuple):
    per_second: float
    # The CPU microseconds of the busiest primary's client threads, for each request of the service.
    busiest_cpu: float


def client_cpu(pid: int) -> float:
    """The CPU microseconds that a node's client threads have used."""
    nanoseconds = 0
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            if (thread / "comm").read_text().startswith("clients-"):
                nanoseconds += int((thread / "schedstat").read_text().split()[0])
    return nanoseconds / 1000


def sample(service: Sharded, load: list[Any], count: Callable[[], int]) -> Sample:
    """Measures a steady `load`, without its handshakes. `count` returns the requests so far."""
    pids = [shard.primary()["pid"] for shard in service.shards]

    def totals() -> list[float]:
        return [count(), time.monotonic(), *map(client_cpu, pids)]

    connections, pipeline = (load[load.index(flag) + 1] for flag in ("-c", "-P"))
    warm = count() + WARM_UP_ROUNDS * connections * pipeline
    process = subprocess.Popen(list(map(str, load)), stdout=subprocess.DEVNULL)
    try:
        wait_for("the load", lambda: process.poll() is not None or count() > warm)
        first = totals()
        time.sleep(OPTIONS.seconds)
        done, seconds, *cpu = (b - a for a, b in zip(first, totals(), strict=True))
        assert process.poll() is None, "the load generator has failed"
    finally:
        harness.stop_process(process)
    return Sample(done / seconds, max(cpu) / done)


def steady_load(entrance: Cluster, connections: int, pipeline: int, *words: str) -> list[Any]:
    flags = ["-c", connections, "-P", pipeline, "-n", 100_000_000, "-q"]
    return [*load_generator(entrance), *flags, "--", *words]


def fill(service: Sharded, prefix: str) -> None:
    client = service.client()
    for first in range(0, LOAD_KEYS, 1000):
        client.mset({f"{prefix}{number:012}": VALUE[:100] for number in range(first, first + 1000)})


def pipelines(
    service: Sharded, entrance: Cluster, command: str, prefix: str, connections: int
) -> Sample:
    """Measures GET or SET in pipelines of 16, from clients that connect to `entrance`."""
    words = [command, f"{prefix}__rand_int__"] + ["__data__"] * (command == "set")
    with contextlib.ExitStack() as stack:
        shards = [shard.client(single_connection_client=True) for shard in service.shards]
        for shard in shards:
            stack.callback(shard.close)
            shard.execute_command("CLIENT", "CAPA", "SHARDS")

        def calls() -> int:
            stats = [shard.info("commandstats").get(f"cmdstat_{command}") for shard in shards]
            return sum(stat["calls"] for stat in stats if stat)

        return sample(service, steady_load(entrance, connections, 16, *words), calls)


def capacity() -> None:
    """The load on the busiest shard, which limits the rate if each shard has its own cores."""

    def microseconds(service: Sharded, command: str) -> float:
        factor = 1 if OPTIONS.in_total else len(service.shards)
        return pipelines(
            service, service, command, "key:", factor * OPTIONS.connections
        ).busiest_cpu

    with running(1) as one:
        fill(one, "key:")
        for count, commands in (3, ["get", "set"]), (6, ["get"]):
            with running(count) as many:
                many.wait_spread()
                # `order` measures what this setting costs.
                many.client().config_set("ordered-writes", "no")
                fill(many, "key:")
                for command in commands:
                    runs = [functools.partial(microseconds, s, command) for s in (many, one)]
                    name = f"client threads' microseconds per {command}"
                    compare(f"{name}, busiest of {count} shards / no shards", *runs)


def transactions() -> None:
    """Two SETs of new keys, with a round trip of 1 ms between nodes, and none to the client."""

    def connect_to_primary(ports: list[int]) -> Connection | None:
        for port in ports:
            connection = Connection(port, status["ca"])
            connection.call("AUTH", status["password"])
            # Otherwise a standby would forward ROLE to the primary.
            connection.call("READONLY")
            if connection.call("ROLE")[0] == "master" and connection.call("READWRITE") == "+OK":
                return connection
            connection.close()
        return None

    def transact(connection: Connection, tags: list[str]) -> float:
        writes = [encode("SET", f"{{{tag}}}{random.random()}", "value") for tag in tags]
        started = time.monotonic()
        connection.write(b"".join([encode("MULTI"), *writes, encode("EXEC")]))
        replies = [connection.reply() for _ in range(len(tags) + 2)]
        assert replies[-1] == ["+OK"] * len(tags), replies
        return (time.monotonic() - started) * 1000

    def milliseconds(tags: list[str]) -> float:
        # A client of the service URI is equally likely to be connected to any shard.
        medians = [statistics.median(transact(c, tags) for _ in range(60)) for c in connections]
        return statistics.mean(medians)

    with running(3, plan="premium") as service:
        status = service.status()
        with delayed(service, round_trip=0.001) as shards:
            connections = [
                wait_for("a primary", functools.partial(connect_to_primary, ports))
                for ports in shards
            ]
            for connection in connections:
                wait_for("all shards", functools.partial(transact, connection, TAGS))

            runs = [functools.partial(milliseconds, tags) for tags in (TAGS[:2], TAGS[:1] * 2)]
            compare("milliseconds per transaction, two shards / one", *runs)


def sidekiq() -> None:
    """The transaction with which Sidekiq enqueues a job, from 16 clients."""
    words = f"MULTI ; SADD queues default ; LPUSH queue:default {SIDEKIQ_JOB} ; EXEC".split()

    def enqueues(service: Sharded) -> float:
        client = service.client()
        client.unlink("queue:default")
        load = steady_load(service, 16, 1, *words)
        return sample(service, load, lambda: client.llen("queue:default")).per_second

    with running(3) as three, running(1) as one:
        three.wait_spread()
        runs = [functools.partial(enqueues, service) for service in (three, one)]
        compare("Sidekiq's enqueues per second, three shards / no shards", *runs)
        assert max(three.own_keys()) == 1, "the transactions did not cross shards"


def order() -> None:
    """What the setting `ordered-writes` costs plain clients at the service URI."""
    key = "key:__rand_int__"
    loads = {
        "SET in pipelines of 16": (16, ["SET", key, "value"]),
        "the same on 100 keys": (16, ["-r", "100", "SET", key, "value"]),
        "GET in pipelines of 16": (16, ["GET", key]),
        "MSET of ten keys": (1, ["MSET", *[key, "value"] * 10]),
        "MGET of ten keys": (1, ["MGET", *[key] * 10]),
    }

    def per_second(service: Sharded, setting: str, pipeline: int, words: list[str]) -> float:
        service.client().config_set("ordered-writes", setting)
        flags = [*load_generator(service), "-c", OPTIONS.connections, "-P", pipeline]
        flags += ["-n", 10_000 * pipeline, "--csv", *words]
        done = subprocess.run(list(map(str, flags)), capture_output=True, text=True, check=True)
        return float(done.stdout.splitlines()[-1].split(",")[1].strip('"'))

    with running(3) as service:
        service.wait_spread()
        for name, load in loads.items():
            runs = [functools.partial(per_second, service, on, *load) for on in ("yes", "no")]
            compare(f"{name} per second, ordered / not ordered", *runs)


def local_requests(before: str) -> None:
    """Compares two builds on requests that are not routed."""
    now = harness.BIN
    prefix = f"{{{TAGS[2]}}}:"

    def per_second(service: Sharded, command: str) -> float:
        return pipelines(
            service, service.shards[-1], command, prefix, OPTIONS.connections
        ).per_second

    for count, name in (1, "without shards"), (3, "within one of three shards"):
        with contextlib.ExitStack() as stack:
            services = []
            for program in before, now:
                harness.BIN = program
                services.insert(0, stack.enter_context(running(count)))
                fill(services[0], prefix)

            for command in ("get", "set"):
                runs = [functools.partial(per_second, service, command) for service in services]
                compare(f"{command} per second {name}, now / before", *runs)


def main() -> None:
    functions = capacity, transactions, sidekiq, order, clients, cpu, moves
    parts = {part.__name__: part for part in functions}
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("parts", nargs="*", help=f"any of {', '.join(parts)}")
    parser.add_argument("--before", help="a server to compare requests that are not routed with")
    parser.add_argument("--load", help="another valkey-benchmark, of version 9 or later")
    parser.add_argument("--pairs", type=int, default=5, help="more give a steadier median")
    parser.add_argument("--seconds", type=float, default=1.5, help="the measured time of a run")
    parser.add_argument("--connections", type=int, default=48, help="in `capacity`, for each shard")
    parser.add_argument("--in-total", action="store_true", help="divide those among the shards")
    parser.parse_args(namespace=OPTIONS)
    if unknown := set(OPTIONS.parts) - set(parts):
        parser.error(f"unknown part {unknown.pop()}; choose from {', '.join(parts)}")

    for name in OPTIONS.parts:
        parts[name]()
    if OPTIONS.before:
        local_requests(OPTIONS.before)


if __name__ == "__main__":
    main()
