"""redis-py, ioredis and valkey-glide find a service in each of their modes, and follow it.

Each client is created once, and its start must not fail. After each change of the primary, it must
write, read and receive a message again by its own means.
"""

import contextlib
import functools
import json
import subprocess
from pathlib import Path
from urllib.parse import urlsplit

import glide_sync as glide
import pytest
import redis
from redis.cache import CacheConfig
from redis.cluster import LoadBalancingStrategy, RedisCluster
from redis.sentinel import Sentinel

from chromium import node_modules
from harness import wait_for
from shards import CLUSTER_PROTOCOL, Sharded

pytestmark = [pytest.mark.downloads(install=node_modules), pytest.mark.quiet]


class RedisPy:
    def __init__(self, name, writer, reader=None, subscriber=None):
        self.name, self.writer, self.reader = name, writer, reader or writer
        self.subscriber = (subscriber or self.reader).pubsub(ignore_subscribe_messages=True)
        self.subscriber.subscribe(name)

    def works(self, value):
        try:
            self.writer.set(self.name, value)
            self.writer.publish(self.name, value)
            message = self.subscriber.get_message(timeout=0.1)
            return message and message["data"] == self.reader.get(self.name) == value
        except redis.exceptions.RedisClusterException:
            return False

    def close(self):
        for part in (self.subscriber, self.writer, self.reader):
            part.close()


class Glide:
    def __init__(self, name, client):
        self.name, self.client = name, client
        client.subscribe({name}, 10_000)

    def works(self, value):
        try:
            self.client.set(self.name, value)
            self.client.publish(value, self.name)
            message = self.client.try_get_pubsub_message()
            return message and message.message == self.client.get(self.name) == value
        except glide.GlideError:
            return False

    def close(self):
        self.client.close()


class Ioredis:
    """ioredis_modes.js, which answers each value with the modes that do not work."""

    name = "ioredis"

    def __init__(self, service, is_cluster):
        script = Path(__file__).with_name("ioredis_modes.js")
        command = ["node", script, node_modules(), service.dir, json.dumps(is_cluster)]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    def works(self, value):
        self.process.stdin.write(value + b"\n")
        self.process.stdin.flush()
        failing = self.process.stdout.readline() or pytest.fail("ioredis has failed")
        assert json.loads(failing) == []
        return True

    def close(self):
        self.process.kill()
        self.process.communicate()


def options_of(status):
    tls = {"ssl": True, "ssl_ca_certs": status["ca"], "socket_timeout": 2}
    return {**tls, "password": status["password"]}


def glide_client(status, ports, read_from, is_cluster=False):
    kind = "GlideClusterClient" if is_cluster else "GlideClient"
    tls = glide.TlsAdvancedConfiguration(root_pem_cacerts=Path(status["ca"]).read_bytes())
    configuration = getattr(glide, f"{kind}Configuration")(
        [glide.NodeAddress("localhost", port) for port in ports],
        use_tls=True,
        credentials=glide.ServerCredentials(status["password"]),
        read_from=read_from,
        request_timeout=2000,
        advanced_config=getattr(glide, f"Advanced{kind}Configuration")(10_000, tls),
    )
    return getattr(glide, kind).create(configuration)


def standalone_clients(status):
    options, port = options_of(status), status["port"]
    replica_port = urlsplit(status["replica_uri"]).port
    plain = functools.partial(redis.Redis, "localhost", **options)
    sentinel = Sentinel([("localhost", port)], sentinel_kwargs=options, **options)
    assert sentinel.discover_slaves("mymaster") == [("localhost", replica_port)]

    yield RedisPy("plain", plain(port))
    # A client of redis-py that caches cannot subscribe.
    caching = plain(port, protocol=3, cache_config=CacheConfig())
    yield RedisPy("cached", plain(port), caching, subscriber=plain(port))
    yield RedisPy("replica", plain(port), plain(replica_port))
    yield RedisPy("sentinel", sentinel.master_for("mymaster"), sentinel.slave_for("mymaster"))
    yield Glide("glide", glide_client(status, [port], glide.ReadFrom.PRIMARY))
    both = glide_client(status, [port, replica_port], glide.ReadFrom.PREFER_REPLICA)
    yield Glide("glide-replica", both)


def cluster_clients(status):
    cluster = functools.partial(RedisCluster, "localhost", status["port"], **options_of(status))
    yield RedisPy("cluster", cluster())
    replicas = cluster(load_balancing_strategy=LoadBalancingStrategy.ROUND_ROBIN_REPLICAS)
    yield RedisPy("cluster-replica", replicas)
    for read_from in (glide.ReadFrom.PRIMARY, glide.ReadFrom.PREFER_REPLICA):
        yield Glide(read_from.name, glide_client(status, [status["port"]], read_from, True))


def check_drivers(service, shards, is_cluster):
    with contextlib.ExitStack() as stack:
        python = (cluster_clients if is_cluster else standalone_clients)(service.status())
        clients = [stack.enter_context(contextlib.closing(client)) for client in python]
        clients.append(stack.enter_context(contextlib.closing(Ioredis(service, is_cluster))))

        for phase, change in [
            (b"start", lambda _: None),
            (b"switchover", lambda shard: shard.switch_over(shard.standby())),
            (b"kill", lambda shard: shard.kill_primary()),
        ]:
            for shard in shards:
                change(shard)
            for client in clients:
                wait_for(f"{client.name} after {phase}", functools.partial(client.works, phase))


@pytest.mark.parametrize("is_cluster", [False, True], ids=["standalone", "cluster"])
def test_drivers_follow_a_switchover_and_a_kill(new_cluster, is_cluster):
    service = new_cluster("premium", f"--set=redirect={json.dumps(is_cluster)}")
    check_drivers(service, [service], is_cluster)


def test_drivers_follow_the_primaries_of_shards_with_an_unchanged_map(launch):
    service = launch(Sharded, "business", 2, [CLUSTER_PROTOCOL])
    slots = service.client().execute_command("CLUSTER SLOTS")
    check_drivers(service, service.shards, True)
    assert service.shards[1].client().execute_command("CLUSTER SLOTS") == slots


@pytest.mark.long_lease
def test_every_node_of_a_cluster_delivers_messages(new_cluster):
    service = new_cluster("premium", "--set=redirect=true")
    nodes = service.status()["nodes"]
    subscribers = [service.client(node).pubsub() for node in nodes]
    for subscriber in subscribers:
        subscriber.subscribe("news")
        assert subscriber.get_message(timeout=60)["type"] == "subscribe"

    for node in nodes:
        assert service.client(node).publish("news", node["id"]) == len(nodes)
        for subscriber in subscribers:
            assert int(subscriber.get_message(timeout=60)["data"]) == node["id"]
