"""Compares the rate and the cost of GET and SET with those of Redis and Valkey.

    tests/e2e/run --peer-bench                                  (several minutes)
    tests/e2e/run --peer-bench lone three-lone --system-calls
    tests/e2e/run --peer-bench get --variant /path/to/pontoon --variant "NAME=1 OTHER=2"

PONTOON_BIN is only the server. The load comes from valkey-benchmark, over TLS, with 16-byte keys
and 100-byte values. The peers sync their log before they reply, and never rewrite it. All servers
take turns, and a ratio is the median of the turns' ratios, with the lowest and the highest.

For pipelined GET, valkey-benchmark needs about as much CPU as a server, and so limits the rate.
Pontoon's stores are flushed after each turn, so that they do not write during a peer's. That counts
toward the cost of SET from many clients, but not toward its rate. A store merges fewer writes in
short turns; `--seconds 10` shows the rate and the cost under a steady load.
"""

import argparse
import contextlib
import os
import re
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from statistics import mean, median
from typing import Any, NamedTuple
from unittest import mock

from shard_bench import client_cpu

import harness
from harness import Cluster, Peer, connect, peer_binary, wait_for
from ports import free_port

OPTIONS = argparse.Namespace()
GET = ["GET", "key:__rand_int__"]
# The load generator's own value never changes, so a store would compress it to nothing.
SET = ["SET", "key:__rand_int__", "data" + "__rand_int__" * 8]
# The pipelines of each connection before a measurement. The first ones overlap with handshakes.
WARM_UP_ROUNDS = 20


class Row(NamedTuple):
    plan: str
    command: list[str]
    connections: int
    pipeline: int
    seconds: float = 1
    # Each core also runs a busy loop.
    is_busy: bool = False


ROWS = {
    "get": Row("hobbyist", GET, 50, 16),
    "lone": Row("hobbyist", SET, 1, 1, 0.7),
    "busy": Row("hobbyist", SET, 1, 1, is_busy=True),
    "plain": Row("hobbyist", SET, 50, 1),
    "set": Row("hobbyist", SET, 50, 16, 1.5),
    "three-lone": Row("premium", SET, 1, 1, 0.5),
    "three-plain": Row("premium", SET, 50, 1),
    "three": Row("premium", SET, 50, 16, 2.5),
}


class Sample(NamedTuple):
    rate: float
    requests: int
    # What the primary, and then each standby, has used for those requests.
    usage: list[Counter[str]]
    # These are per request.
    generator_cpu: float
    disk_bytes: float


@contextlib.contextmanager
def spawned(*words: Any) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(list(map(str, words)), stdout=subprocess.DEVNULL) as process:
        try:
            yield process
        finally:
            process.kill()


def cpu_microseconds(pid: int) -> float:
    # This is the clock of clock_getcpuclockid(3), which Python lacks. /proc counts only in ticks.
    return time.clock_gettime(~pid << 3 | 2) * 1e6


def disk_bytes() -> int:
    """What all processes have written to the servers' disk, or 0 if that is no block device."""
    device = Path(tempfile.gettempdir()).stat().st_dev
    stat = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
    return int(stat.read_text().split()[6]) * 512 if stat.exists() else 0


def usage_of(pid: int) -> Counter[str]:
    process = Path(f"/proc/{pid}")
    usage = Counter({"CPU µs": cpu_microseconds(pid)})
    usage["on client threads"] = client_cpu(pid)
    # The kernel charges a whole folio for a small change, so this can exceed `disk_bytes` by far.
    usage["bytes dirtied"] = int(re.findall(r"write_bytes: (\d+)", (process / "io").read_text())[0])
    for status in process.glob("task/*/status"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            sleeps, preemptions = re.findall(r"ctxt_switches:\s+(\d+)", status.read_text())
            usage.update(sleeps=int(sleeps), preemptions=int(preemptions))
    return usage


class Server:
    """A primary and its standbys, whose processes are `pids`. `login` has a CA and a password."""

    def __init__(self, name: str, port: int, login: dict[str, Any], pids: list[int]) -> None:
        self.name = name
        self.pids = pids
        self.client = connect(port, ssl=True, ssl_ca_certs=login["ca"], password=login["password"])
        self.generator = [peer_binary("valkey-9.1").with_name("valkey-benchmark"), "-q"]
        self.generator += ["-h", "127.0.0.1", "-p", port, "-a", login["password"]]
        self.generator += ["--tls", "--cacert", login["ca"], "-r", OPTIONS.keys]

    def fill(self) -> None:
        flags = ["-t", "set", "-d", 100, "-c", 4, "-P", 500, "--sequential", "-n", OPTIONS.keys]
        with spawned(*self.generator, *flags) as process:
            assert process.wait() == 0, "the load generator has failed"
        assert self.client.dbsize() == OPTIONS.keys
        self.flush()
        self.settle()

    def requests(self) -> int:
        return self.client.info("stats")["total_commands_processed"]

    def usage(self) -> list[Counter[str]]:
        return [usage_of(pid) for pid in self.pids]

    def flush(self) -> None:
        """Completes deferred writes. A peer has none."""

    def settle(self) -> None:
        """Waits for background work, which would slow down the next server's turn."""

        def is_idle() -> bool:
            before = self.usage()
            time.sleep(0.1)
            pairs = zip(self.usage(), before, strict=True)
            return all((now - then)["CPU µs"] < 15_000 for now, then in pairs)

        wait_for(f"{self.name} to be idle", is_idle)

    @contextlib.contextmanager
    def loaded(self, row: Row) -> Iterator[int]:
        """Yields the process id of the load generator, once the load is steady."""
        flags = ["-c", row.connections, "-P", row.pipeline, "-n", 10**9, "--", *row.command]
        warm = self.requests() + WARM_UP_ROUNDS * row.connections * row.pipeline
        with contextlib.ExitStack() as stack:
            for core in os.sched_getaffinity(0) if row.is_busy else []:
                stack.enter_context(
                    spawned("taskset", "-c", core, "sh", "-c", "while :; do :; done")
                )
            process = stack.enter_context(spawned(*self.generator, *flags))
            wait_for("the load", lambda: process.poll() is not None or self.requests() > warm)
            yield process.pid
            assert process.poll() is None, "the load generator has failed"
        if row.command == SET:
            self.flush()
        self.settle()

    def samples(self, row: Row) -> Iterator[Sample]:
        settled = self.requests(), self.usage()
        while True:
            requests, written = self.requests(), disk_bytes()
            with self.loaded(row) as generator:
                first = self.requests(), self.usage()
                cpu = cpu_microseconds(generator)
                started = time.monotonic()
                time.sleep(OPTIONS.seconds or row.seconds)
                last = self.requests(), self.usage()
                rate = (last[0] - first[0]) / (time.monotonic() - started)
                cpu = (cpu_microseconds(generator) - cpu) / (last[0] - first[0])
            written = (disk_bytes() - written) / (self.requests() - requests)

            # Heavy writes are also charged for the flush, and pipelined ones for purging the log
            # between their turns. For a lighter load, those would mostly be fixed costs.
            if row.command == SET and row.connections > 1:
                first = settled if row.pipeline > 1 else first
                last = settled = self.requests(), self.usage()
            usage = [now - then for now, then in zip(last[1], first[1], strict=True)]
            yield Sample(rate, last[0] - first[0], usage, cpu, written)

    def system_calls(self, row: Row, pid: int) -> float:
        """Counts a process's calls per request. That slows it down, so it takes a separate run."""
        perf = f"perf stat -x , -e raw_syscalls:sys_enter -p {pid} -- sh -c".split()
        pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
        with self.loaded(row), subprocess.Popen([*perf, "echo; cat"], **pipes) as counter:
            assert counter.stdout.readline(), counter.stderr.read()
            before = self.requests()
            time.sleep(0.5)
            requests = self.requests() - before
            return int(counter.communicate()[1].split(b",")[0]) / requests


class Pontoon(Server):
    def __init__(self, name: str, cluster: Cluster) -> None:
        self.cluster = cluster
        self.nodes = [cluster.primary(), *cluster.nodes("standby")]
        pids = [node["pid"] for node in self.nodes]
        super().__init__(name, cluster.port(self.nodes[0]), cluster.status(), pids)

    def flush(self) -> None:
        # A snapshot flushes the store, whose own timer would take ten seconds.
        with ThreadPoolExecutor() as pool:
            ids = [node["id"] for node in self.nodes]
            list(pool.map(partial(self.cluster.admin, "snapshot", "--node"), ids))


def start_pontoon(stack: contextlib.ExitStack, plan: str, variant: str) -> Pontoon:
    variables = dict(word.split("=", 1) for word in variant.split() if "=" in word)
    program = next((word for word in variant.split() if "=" not in word), harness.BIN)
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    with mock.patch.dict(os.environ, variables), mock.patch.object(harness, "BIN", program):
        cluster = Cluster(directory / "service", plan, ["--unrestricted", "--memory", 2048])
        stack.callback(cluster.stop)
        cluster.start()
    return Pontoon(variant or "Pontoon", cluster)


def start_peer(stack: contextlib.ExitStack, name: str, like: Cluster, logs: list[str]) -> Server:
    """Starts a primary and replicas with the certificate of `like`. `logs` is their appendonly."""
    login = like.status()
    certificates = Path(login["ca"]).parent
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    ports = [free_port() for _ in logs]
    pids = []
    for port, log in zip(ports, logs, strict=True):
        flags = f"""--tls-port {port} --tls-auth-clients no --tls-replication yes
            --appendonly {log} --appendfsync always --auto-aof-rewrite-percentage 0""".split()
        flags += ["--tls-cert-file", certificates / "server.pem", "--tls-ca-cert-file", login["ca"]]
        flags += ["--tls-key-file", certificates / "server.key"]
        flags += ["--requirepass", login["password"], "--masterauth", login["password"]]
        flags += ["--replicaof", "127.0.0.1", ports[0]] * (port != ports[0])
        peer = Peer(directory / str(port), name, flags)
        stack.callback(peer.stop)
        peer.start()
        pids.append(peer.process.pid)

    server = Server(name + " (replicas without a log)" * ("no" in logs), ports[0], login, pids)
    replicas = len(logs) - 1
    wait_for("replicas", lambda: str(server.client.info()).count("'online'") == replicas)
    return server


def cost(samples: list[Sample], node: int, name: str = "CPU µs") -> float:
    return sum(s.usage[node][name] for s in samples) / sum(s.requests for s in samples)


def spread(ratios: list[float]) -> str:
    return f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"


def measure(row: Row, own: list[Server], peers: list[Server]) -> None:
    runs = {server: server.samples(row) for server in own + peers}
    results = {server: [] for server in runs}
    for _ in range(OPTIONS.pairs):
        for server, run in runs.items():
            results[server].append(next(run))

    for server, samples in results.items():
        print(f"  {server.name}: {median(sample.rate for sample in samples):,.0f} per second")
        cpu = mean(sample.generator_cpu for sample in samples)
        written = mean(sample.disk_bytes for sample in samples) / len(server.pids)
        print(f"    per request: {cpu:.3g} load generator µs, {written:.0f} disk bytes per node")

        roles = list(enumerate(["primary", "standby"][: len(server.pids)]))
        for node, role in roles:
            names = sum((sample.usage[node] for sample in samples), Counter())
            costs = {name: cost(samples, node, name) for name in names}
            if OPTIONS.system_calls:
                costs["system calls"] = server.system_calls(row, server.pids[node])
            print(f"    {role}, per request:", ", ".join(f"{v:.4g} {k}" for k, v in costs.items()))

        # Pontoon is compared with the peers, and each variant with Pontoon.
        for other in peers if server is own[0] else own[:1] * (server in own):
            pairs = list(zip(samples, results[other], strict=True))
            print(f"    / {other.name}: rate {spread([a.rate / b.rate for a, b in pairs])}")
            for node, role in roles if row.connections > 1 else []:
                ratios = [cost([a], node) / cost([b], node) for a, b in pairs]
                # A median hides work that falls into few turns, such as a compaction.
                total = cost(samples, node) / cost(results[other], node)
                print(f"      {role}'s CPU {spread(ratios)}, over all turns {total:.2f}")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("rows", nargs="*", default=ROWS, help=f"any of {', '.join(ROWS)}")
    add("--variant", action="append", default=[], help="another binary, variables, or both")
    add("--no-peers", action="store_true", help="compare only the variants")
    add("--system-calls", action="store_true", help="also count them, with perf and as root")
    add("--keys", type=int, default=1_000_000, help="the keys to load beforehand")
    add("--pairs", type=int, default=5, help="the turns of each server")
    add("--seconds", type=float, help="the measured time of a turn")
    parser.parse_args(namespace=OPTIONS)
    if unknown := set(OPTIONS.rows) - set(ROWS):
        parser.error(f"unknown row {unknown.pop()}; choose from {', '.join(ROWS)}")

    setups = {
        "hobbyist": [("valkey-9.1", ["yes"]), ("redis-8.8", ["yes"])],
        "premium": [("redis-8.8", ["yes", "yes", "yes"]), ("redis-8.8", ["yes", "no", "no"])],
    }
    for plan in dict.fromkeys(ROWS[name].plan for name in OPTIONS.rows):
        with contextlib.ExitStack() as stack:
            own = [start_pontoon(stack, plan, variant) for variant in ["", *OPTIONS.variant]]
            wanted = [] if OPTIONS.no_peers else setups[plan]
            peers = [start_peer(stack, name, own[0].cluster, logs) for name, logs in wanted]
            for server in own + peers:
                server.fill()

            for name in OPTIONS.rows:
                row = ROWS[name]
                if row.plan == plan:
                    load = f"connections: {row.connections}, pipeline: {row.pipeline}"
                    print(f"{name}: {row.command[0]} ({load})", flush=True)
                    measure(row, own, peers)
            for server in own:
                assert server.cluster.primary()["pid"] == server.pids[0], "the primary has changed"


if __name__ == "__main__":
    main()
