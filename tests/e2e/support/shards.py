"""A service with shards under `pontoon dev`."""

import contextlib
import json
import os
import random
import signal
import socket

from redis.cluster import RedisCluster

from damage import replaced_by_a_file
from harness import Cluster, Service, pontoon, wait_for
from ports import given
from suspension import suspend

# A key of each of three shards.
KEYS = ["b", "d", "a"]
CLUSTER_PROTOCOL = "--set=redirect=true"
# For a heavy test that allows only its own failovers. An election needs a stall of about three
# seconds. With longer timeouts, a failover through the witness would make its shard unavailable.
UNDER_LOAD = [
    "--set=election_timeout_min_ms=1400",
    "--set=election_timeout_max_ms=1500",
    f"--set=log_segment_bytes={8 << 20}",
]


def free_ports_in_a_row(count):
    """Reserves ports as `ports.free_port` does, and returns the first."""
    for first in random.sample(range(2050, 3650 - count), 200):
        claims = {port: socket.socket(socket.AF_UNIX) for port in range(first, first + count)}
        try:
            for port, claim in claims.items():
                claim.bind(f"\0pontoon-test-port-{port}")
                socket.create_server(("", port)).close()
        except OSError:
            for claim in claims.values():
                claim.close()
            continue
        given.update(claims)
        return first
    raise AssertionError(f"no {count} ports in a row are free")


def limit_room(client, limit="maxmemory"):
    """Makes an empty service a cache with room for about 10 MB in each shard."""
    client.config_set("maxmemory-policy", "allkeys-lru")
    info = client.info()
    client.config_set(limit, info["used_memory"] // info.get("cluster_shards", 1) + 1000 * 10_240)


def fill_tag(client, tag, percent):
    """Fills a share of the room from `limit_room` under one hash tag, and counts the keys."""
    for _ in range(percent):
        client.mset({f"{{{tag}}}{os.urandom(8).hex()}": os.urandom(10_000) for _ in range(10)})
    return 10 * percent


def shard_of(client):
    """The number of the shard that a client is connected to."""
    return client.info("cluster")["cluster_shard"]


@contextlib.contextmanager
def suspended(shard, nodes=None):
    """Suspends some `nodes` of a shard, by default its primary."""
    pids = [node["pid"] for node in nodes or [shard.primary()]]
    for pid in pids:
        suspend(pid)
    try:
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)
        shard.wait_healthy()


def unavailable_archive(console):
    """Makes a console's backups fail, so a move copies its keys and then waits."""
    return replaced_by_a_file(console.dir / "archive")


class Shard(Service):
    """One shard, at which all of its clients enter the service."""

    def entrance(self):
        """Shard 0's port is the service URI, so its clients connect to its primary instead."""
        return None if self.dir.name.startswith("shard-") else self.primary()


class Sharded(Cluster):
    """As a Cluster, this has the nodes of shard 0, and the service URI, which leads to any shard.

    `shards` has a Shard for each.
    """

    def __init__(self, directory, plan, count, flags=()):
        super().__init__(directory, plan, ["--shards", count, *flags])
        if "--port" in self.args:
            self.args[self.args.index("--port") + 1] = free_ports_in_a_row(max(count, 3))
        self.set_count(count)

    def set_count(self, count):
        self.args[self.args.index("--shards") + 1] = count
        others = [self.dir / f"shard-{number}" for number in range(1, count)]
        self.shards = [Shard(directory) for directory in [self.dir, *others]]

    def reshard(self, count, *flags):
        result = self.manage("reshard", count, "--observe", 0, *flags, timeout=600)
        self.set_count(count)
        return result

    def start(self):
        is_new = not (self.dir / "cluster.json").exists()
        super().start()
        if is_new and len(self.shards) > 1:
            self.wait_linked()

    def wait_linked(self):
        """Waits until each shard has its slot map and reaches the others. PING needs neither."""

        def is_linked(shard):
            with shard.client() as client:
                info = client.info("cluster")
            return info.get("cluster_slots_version") != 0 and "cluster_missing_shards" not in info

        for shard in self.shards:
            wait_for("the slot map and the other shards", lambda shard=shard: is_linked(shard))

    def wait_healthy(self):
        for shard in self.shards:
            shard.wait_healthy()
        wait_for("the service URI", lambda: self.client().ping())

    def guest(self, number, **options):
        """A single connection to the service URI that has reached the shard `number`."""

        def connect():
            client = self.client(single_connection_client=True, **options)
            if shard_of(client) == number:
                return client
            client.close()
            return None

        return wait_for(f"the service URI to lead to shard {number}", connect)

    def wait_spread(self):
        """Waits until the service URI leads to all shards."""
        for number in range(len(self.shards)):
            self.guest(number).close()

    def manage(self, verb, *args, **options):
        """Runs `pontoon cluster VERB` on the service and returns its JSON output."""
        done = pontoon("cluster", verb, "--dir", self.dir, "--output", "json", *args, **options)
        return json.loads(done.stdout)

    def admin_keys(self):
        """The admin keys that the nodes are given."""
        listed = json.loads((self.dir / "shard-directory.json").read_text())["shards"]
        return [entry["key"] for entry in listed if entry["key"]]

    def own_keys(self):
        """The number of keys in each shard."""
        return [int(shard.command("DBSIZE")) for shard in self.shards]

    def cluster_client(self, **options):
        status = self.status()
        tls = {"ssl": True, "ssl_ca_certs": status["ca"], "password": status["password"]}
        return RedisCluster("localhost", status["port"], **{"socket_timeout": 60, **tls, **options})
