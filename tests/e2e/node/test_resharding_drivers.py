"""From one shard to three and back under redis-py, valkey-glide, ioredis and node-redis."""

import concurrent.futures
import contextlib
import itertools
import json
import random
import subprocess
import threading
from pathlib import Path

import pytest
import redis
from test_drivers import glide, glide_client, options_of

from chromium import node_modules
from harness import Service, wait_for
from shards import CLUSTER_PROTOCOL, Sharded

pytestmark = [pytest.mark.downloads(install=node_modules), pytest.mark.quiet]


class Writers:
    """Each driver writes numbered keys, with its default way of retrying."""

    def __init__(self, service, mode):
        status, is_cluster = service.status(), mode == "cluster"
        kind = redis.RedisCluster if is_cluster else redis.Redis
        options = {**options_of(status), "socket_timeout": 10}
        clients = {
            "redis-py": kind("localhost", status["port"], **options),
            "glide": glide_client(status, [status["port"]], glide.ReadFrom.PRIMARY, is_cluster),
        }
        self.own = {name: {"acknowledged": [], "errors": []} for name in clients}
        self.stopping = threading.Event()
        self.threads = [threading.Thread(target=self.write, args=item) for item in clients.items()]
        for thread in self.threads:
            thread.start()

        script = Path(__file__).with_name("counting_writers.js")
        command = ["node", script, node_modules(), service.dir, mode]
        self.node = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    def write(self, name, client):
        with contextlib.closing(client):
            for number in itertools.takewhile(
                lambda _: not self.stopping.wait(0.002), itertools.count()
            ):
                try:
                    client.set(f"{name}:{number}", str(number))
                    self.own[name]["acknowledged"].append(number)
                except Exception as error:
                    self.own[name]["errors"].append(repr(error))

    def results(self):
        self.node.stdin.write(b"\n")
        self.node.stdin.flush()
        line = self.node.stdout.readline() or pytest.fail("the Node.js clients have failed")
        return json.loads(json.dumps(self.own)) | json.loads(line)

    def wait_for_writes(self):
        def counts():
            return [len(result["acknowledged"]) for result in self.results().values()]

        before = counts()
        wait_for("writes", lambda: all(a > b + 20 for a, b in zip(counts(), before, strict=True)))

    def close(self):
        self.stopping.set()
        for thread in self.threads:
            thread.join()
        self.node.communicate()


def assert_none_lost(service, results):
    client = service.client()
    for name, result in results.items():
        numbers = result["acknowledged"]
        print(name, len(numbers), "writes,", len(result["errors"]), "errors")
        pipeline = client.pipeline(transaction=False)
        for number in numbers:
            pipeline.get(f"{name}:{number}")
        assert pipeline.execute() == [b"%d" % number for number in numbers], name


def start(launch, plan, mode):
    return launch(Sharded, plan, 1, [CLUSTER_PROTOCOL] if mode == "cluster" else [])


@pytest.mark.parametrize("mode", [pytest.param("plain", marks=pytest.mark.long), "cluster"])
def test_no_driver_sees_an_error(launch, mode):
    service = start(launch, "hobbyist", mode)
    with contextlib.closing(Writers(service, mode)) as writers:
        for count in (3, 1):
            writers.wait_for_writes()
            service.reshard(count)
        writers.wait_for_writes()
        results = writers.results()

    assert {name: result["errors"] for name, result in results.items() if result["errors"]} == {}
    assert_none_lost(service, results)


@pytest.mark.long
@pytest.mark.alone
@pytest.mark.parametrize("mode", ["plain", "cluster"])
def test_no_write_is_lost_with_20_kills_during_moves(launch, mode):
    service = start(launch, "business", mode)
    pipeline = service.client().pipeline(transaction=False)
    for number in range(50_000):
        pipeline.set(f"ballast:{number}", b"x" * 500)
    pipeline.execute()

    def party_of_a_move():
        for directory in [service.dir, *service.dir.glob("shard-?")]:
            status = json.loads(Service(directory).command("RESHARD", "STATUS"))
            if moving := status.get("moving"):
                target = (
                    service.dir / f"shard-{moving['target']}" if moving["target"] else service.dir
                )
                return Service(random.choice([directory, target]))
        return None

    kills, counts = 0, itertools.cycle([3, 1])
    with contextlib.closing(Writers(service, mode)) as writers:
        while kills < 20 or len(service.shards) > 1:
            writers.wait_for_writes()
            with concurrent.futures.ThreadPoolExecutor() as pool:
                change = pool.submit(service.reshard, next(counts))
                for _ in range(5):
                    shard = wait_for("a move", lambda c=change: c.done() or party_of_a_move(), 300)
                    if isinstance(shard, Service):
                        shard.kill_primary()
                        shard.wait_healthy()
                        kills += 1
                change.result()
        writers.wait_for_writes()
        results = writers.results()

    print(kills, "kills")
    assert_none_lost(service, results)
