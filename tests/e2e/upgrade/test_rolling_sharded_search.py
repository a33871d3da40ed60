"""Search is refused while a shard runs release 0.5.0, and works once the last one is upgraded."""

import subprocess

import pytest
import redis

from harness import BIN, wait_for
from inputs import needs_release, release_binary
from shards import KEYS, Sharded
from test_rolling import restart_with, use_program

CREATE = "FT.CREATE notes SCHEMA text TEXT".split()


@needs_release("0.5.0")
@pytest.mark.old_release
@pytest.mark.long
@pytest.mark.parametrize("order", [(0, 1), (1, 0)], ids=["ascending", "descending"])
def test_search_starts_to_work_with_the_last_shard(order, tmp_path, request):
    old = release_binary("0.5.0")
    service = Sharded(tmp_path / "service", "hobbyist", 2, ["--program", old])
    request.addfinalizer(service.stop)
    service.process = subprocess.Popen([old, "dev", *map(str, service.args)])
    service.wait_healthy()
    for key in KEYS:
        service.client().hset(key, "text", "hello")

    use_program(service, "hobbyist", BIN)
    first, last = (service.shards[number] for number in order)
    restart_with(first, first.primary()["id"], BIN)
    service.wait_healthy()
    service.wait_linked()
    for command in CREATE, ["FT.SEARCH", "notes", "*"], ["FT.INFO", "notes"]:
        with pytest.raises(redis.ResponseError, match="upgrade all nodes|Unknown index name"):
            first.client().execute_command(*command)
        with pytest.raises(redis.ResponseError, match="search is not supported"):
            last.client().execute_command(*command)

    restart_with(last, last.primary()["id"], BIN)
    wait_for("the cluster version", lambda: first.client().execute_command(*CREATE))
    for shard in service.shards:
        assert shard.client().ft("notes").search("hello").total == len(KEYS)
