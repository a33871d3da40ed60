"""A service with shards has only database 0 until its last node of release 0.5.0 is upgraded."""

import subprocess

import pytest
import redis

from harness import BIN, wait_for
from inputs import needs_release, release_binary
from shards import Sharded
from test_rolling import restart_with, use_program

# A key of each of two shards.
KEYS = ["b", "a"]


def assert_only_database_0(client):
    script = "return redis.call('select', 1)"
    requests = [["SELECT", 1], ["COPY", *KEYS, "DB", 1]]
    for key in KEYS:
        requests += [["MOVE", key, 1], ["EVAL", script, 1, key]]

    for request in requests:
        with pytest.raises(redis.ResponseError, match=r"cluster mode|cluster version 6"):
            client.execute_command(*request)


@needs_release("0.5.0")
@pytest.mark.old_release
@pytest.mark.long
@pytest.mark.timeout(900)
def test_databases_start_to_work_with_the_last_shard(tmp_path, request):
    old = release_binary("0.5.0")
    service = Sharded(tmp_path / "service", "business", 2, ["--program", old])
    request.addfinalizer(service.stop)
    service.process = subprocess.Popen([old, "dev", *map(str, service.args)])
    service.wait_healthy()
    service.client().set(KEYS[0], 1)

    use_program(service, "business", BIN)
    for shard in service.shards:
        for entrance in service.shards:
            client = entrance.client()
            wait_for("all shards", lambda client=client: client.mget(KEYS))
            assert client.rename(*KEYS) and client.rename(*reversed(KEYS))
            assert_only_database_0(client)

        for node in [*shard.nodes("witness"), shard.standby(), shard.primary()]:
            restarted = restart_with(shard, node["id"], BIN)
            if node["role"] == "standby":
                shard.switch_over(restarted)
                shard.wait_healthy()

    for shard in service.shards:
        wait_for("database 1", lambda shard=shard: shard.client(db=1).mget(KEYS))
    assert service.client().copy(*KEYS, destination_db=1)
    assert service.client(db=1).mget(KEYS) == [None, b"1"]
