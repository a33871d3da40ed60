"""A change to a part of a list or string costs little, and survives every way of copying data."""

import random

from harness import pontoon

FAR_MS = 4_102_444_800_000


def test_many_small_changes_fit_in_one_script(new_cluster):
    client = new_cluster("hobbyist", "--memory=256").client()

    client.rpush("queue", *(f"{number:0100}" for number in range(40_000)))
    remove = "for i = 1, 400 do redis.call('LREM', KEYS[1], 1, ARGV[i]) end"
    client.eval(remove, 1, "queue", *(f"{20_000 + number:0100}" for number in range(400)))
    assert client.llen("queue") == 39_600

    clear = "for i = 1, 70000 do redis.call('SETBIT', KEYS[1], i, 0) end"
    for size in 12_000, 1_000_000:
        client.set("bits", b"\xff" * size)
        client.eval(clear, 1, "bits")
        assert client.bitcount("bits") == 8 * size - 70_000


def change_parts(client):
    rng = random.Random(0)
    pipeline = client.pipeline(transaction=False)

    for key, size in ("short", 12_000), ("short\0", 3000), ("long", 100_000):
        pipeline.set(key, rng.randbytes(size)).pexpireat(key, FAR_MS + size)
        pipeline.setrange(key, 1000, bytes(300)).append(key, "end").setbit(key, 10 * size, 1)
    pipeline.persist("short\0")

    pipeline.rpush("list", *range(1000)).ltrim("list", 100, -100)
    for number in range(200, 300):
        pipeline.lrem("list", 1, number * 2).linsert("list", "BEFORE", 701, f"new {number}")
    pipeline.execute()


def contents(client):
    def value(key):
        return client.lrange(key, 0, -1) if key == b"list" else client.get(key)

    return {key: (value(key), client.pexpiretime(key)) for key in client.scan_iter()}


def test_partial_changes_are_stored_verified_and_exported(new_cluster, tmp_path):
    cluster = new_cluster()
    change_parts(cluster.client())
    expected = contents(cluster.client())

    key = tmp_path / "master.key"
    key.write_text("0f" * 32)
    archive = ["--store", tmp_path / "archive", "--master-key", key]
    pontoon("backup", "take", "--dir", cluster.dir, *archive)
    pontoon("backup", "verify", *archive, "--service", cluster.status()["cluster_id"])

    cluster.stop()
    cluster.start()
    assert contents(cluster.client()) == expected

    pontoon("export", tmp_path / "dump.rdb", "--dir", cluster.dir)
    pontoon("import", tmp_path / "dump.rdb", "--dir", cluster.dir, "--flush")
    assert contents(cluster.client()) == expected
