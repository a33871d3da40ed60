"""The benchmarks run to completion and report every row. Their figures are not judged here."""

import json

import pytest

from harness import BIN, peer_binary, pontoon

pytestmark = [pytest.mark.alone, pytest.mark.long]
BRIEFLY = ["--duration", 1, "--pairs", 1]


@pytest.fixture
def bench(tmp_path):
    def run(*args):
        done = pontoon("bench", *args, "--dir", tmp_path, "--output", "json", check=False)
        # Status 3 is a verdict on the figures.
        assert done.returncode in (0, 3), done.stderr
        return json.loads(done.stdout)

    return run


def test_throughput_is_compared_with_the_better_peer(bench):
    peers = [
        "--redis-server",
        peer_binary("redis-8.8"),
        "--valkey-server",
        peer_binary("valkey-9.1"),
    ]
    row = ["--mix", "set", "--pipeline", 1, "--via", "gateway", "--keys", 1000, "--warm-up", 0]
    report = bench(*BRIEFLY, *peers, *row)
    assert (report["redis_version"], report["valkey_version"]) == ("8.8.0", "9.1.0")
    redis, ours, valkey = report["rows"][0]["sides"]
    expected = ours["rate"] / max(redis["rate"], valkey["rate"])
    assert ours["to_better_peer"]["rate"]["median"] == pytest.approx(expected, abs=0.001)


def test_scripts_return_the_same_results_as_in_redis(bench):
    report = bench("scripts", *BRIEFLY, "--redis-server", peer_binary("redis-8.8"))
    assert [row["loop"] for row in report["rows"]] == ["redis.call", "cjson", "cmsgpack", "strings"]


def test_no_write_is_faster_than_the_delayed_link(bench):
    report = bench("zones", *BRIEFLY, "--keys", 1000, "--round-trip", 10)
    assert [row["p50_us"] >= 10_000 for row in report["rows"]] == [True] * 3


def test_a_standby_catches_up_under_peak_writes(bench):
    report = bench("catch-up", "--keys", 10_000, "--before", 1, "--outage", 1)
    assert report["rate"] > 0
    assert report["catch_up_s"] < report["load_s"]


def test_memory_per_key_is_reported_for_every_shape(bench):
    peer = ["--valkey-server", peer_binary("valkey-9.1")]
    rows = bench("per-key", *peer, "--keys", 20_000, "--settle", 0)["rows"]
    assert len(rows) == 7
    # No shape has fewer bytes of its own.
    assert all(row[side]["used_memory"] > 44 for row in rows for side in ("pontoon", "valkey"))


def test_eviction_is_measured_under_both_policies(bench):
    peer = ["--valkey-server", peer_binary("valkey-9.1")]
    rows = bench("eviction", *BRIEFLY, *peer, "--memory", 64, "--warm-up", 0)["rows"]
    assert [row["load"] for row in rows] == ["allkeys-lru", "volatile-lru"]


def test_two_binaries_are_compared(bench):
    report = bench("against", BIN, *BRIEFLY, "--keys", 1000, "--warm-up", 0, "--pause", 0)
    assert len(report["rows"]) == 4
    assert report["restart"]["ratio"]["median"] > 0
