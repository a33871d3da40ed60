"""Verification and restore of every type, and the memory that they need.

PONTOON_VERIFY_MIB sets the amount of data in the long tests.
"""

import json
import os
import subprocess

import pytest

from cgroups import memory_limit
from datasets import fill
from harness import BIN, pontoon
from ports import free_port

DATA_MIB = int(os.environ.get("PONTOON_VERIFY_MIB", "400"))
VERIFY_LIMIT_MIB = 192
# Lua that adds element `i`, and the length of the random `value` that it gets.
SHAPES = {
    "strings": ("redis.call('SET', 'key:' .. i, value)", 1000),
    "one list": ("redis.call('RPUSH', 'list', value)", 1000),
    "small hashes": ("redis.call('HSET', 'key:' .. i, 'field', value)", 60),
}


def take_backup(cluster, directory):
    """Returns the flags that name the new archive."""
    pontoon("backup", "key", "--out", directory / "master.key")
    archive = ["--store", directory / "archive", "--master-key", directory / "master.key"]
    pontoon("backup", "take", *archive, "--dir", cluster.dir, timeout=None)
    return [*archive, "--service", cluster.status()["cluster_id"], "--output", "json"]


def run_within(limit_mib, *args):
    """Runs `pontoon backup` under a limit that includes shared memory, and prints its usage."""
    with memory_limit(args[0], limit_mib << 20) as enter:
        process = subprocess.Popen([BIN, "backup", *map(str, args)], stdout=subprocess.PIPE)
        enter(process.pid)
        with process:
            output = process.stdout.read()
            _, status, usage = os.wait4(process.pid, 0)

    seconds = usage.ru_utime + usage.ru_stime
    print(f"{args[0]}: peak {usage.ru_maxrss >> 10} MiB resident, {seconds:.1f} s of CPU")
    assert status == 0
    return json.loads(output)


def test_every_type_is_verified(new_cluster, tmp_path):
    cluster = new_cluster()
    client = cluster.client()
    fill(client)
    fill(cluster.client(db=3))
    # The changes that follow hide rows of an older run.
    cluster.admin("snapshot")
    client.delete("hash:expiring:large", "string:1")
    client.ltrim("list:large", 100, -100)
    client.setrange("sparse", 100_000, "x")
    client.swapdb(0, 5)

    archive = take_backup(cluster, tmp_path)
    done = pontoon("backup", "verify", *archive, "--scratch", tmp_path / "scratch")

    keys = sum(database["keys"] for database in client.info("keyspace").values())
    assert json.loads(done.stdout)["keys"] == keys
    assert not any((tmp_path / "scratch").iterdir())


@pytest.mark.long
@pytest.mark.heavy
@pytest.mark.timeout(300 + DATA_MIB)
@pytest.mark.parametrize("shape", SHAPES)
def test_verification_and_restore_fit_their_memory(new_cluster, tmp_path, shape):
    plan_mib = DATA_MIB * 3 // 2
    cluster = new_cluster("hobbyist", "--memory", plan_mib)
    client = cluster.client()
    add, value_len = SHAPES[shape]
    script = f"for n = 2, #ARGV do local i, value = ARGV[1] + n, ARGV[n]; {add} end"
    count = 0
    while client.info("memory")["used_memory"] < DATA_MIB << 20:
        client.eval(script, 0, count, *(os.urandom(value_len) for _ in range(1000)))
        count += 1000
    keys = client.dbsize()

    archive = take_backup(cluster, tmp_path)
    cluster.stop()

    print(f"{shape}: {DATA_MIB} MiB in {keys} keys")
    assert run_within(VERIFY_LIMIT_MIB, "verify", *archive)["keys"] == keys
    target = ["--to", tmp_path / "restored", "--port", free_port(), "--memory", plan_mib]
    run_within(plan_mib + 128, "restore", *archive, *target)
