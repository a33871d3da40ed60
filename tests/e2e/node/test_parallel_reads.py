"""Reads that run on eight client threads at once are current, whole and counted exactly."""

from concurrent.futures import ThreadPoolExecutor

import pytest

pytestmark = pytest.mark.long_lease

READERS = 6
WRITES = 300


def test_a_read_sees_every_acknowledged_write(new_cluster):
    cluster = new_cluster("hobbyist", "--unrestricted", "--set", "io_threads=8")
    writer = cluster.client()
    writer.mset({"number": 0, "copy": 0})
    writer.hset("hash", "field", "value")
    writer.config_resetstat()
    acknowledged = 0

    def read():
        pipeline = cluster.client().pipeline(transaction=False)
        rounds = oldest = 0
        while oldest < WRITES:
            oldest = max(oldest, acknowledged)
            for _ in range(8):
                pipeline.hget("hash", "field")
            *values, (number, copy) = pipeline.mget("number", "copy").execute()

            assert values == [b"value"] * 8
            assert int(number) == int(copy) >= oldest
            oldest = int(number)
            rounds += 1
        return rounds

    with ThreadPoolExecutor(READERS) as pool:
        readers = [pool.submit(read) for _ in range(READERS)]
        try:
            for number in range(1, WRITES + 1):
                writer.mset({"number": number, "copy": number})
                acknowledged = number
        finally:
            acknowledged = WRITES
        rounds = sum(reader.result() for reader in readers)

    info = writer.info("everything")
    assert info["cmdstat_hget"]["calls"] == 8 * rounds
    assert info["cmdstat_mget"]["calls"] == rounds
    assert info["keyspace_hits"] == 10 * rounds
    assert info["lockstat_shared_reads"]["holds"] > 0
