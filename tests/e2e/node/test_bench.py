"""The benchmarks run to completion and report every row. Their figures are not judged here."""

import json
import lzma
import struct

import pytest

from cgroup_tree import delegate, parent_cgroup
from harness import BIN, peer_binary, pontoon

pytestmark = [pytest.mark.alone, pytest.mark.long]
BRIEFLY = ["--duration", 1, "--pairs", 1]
SMALL_CLOUD = ["--keys", 1000, "--warm-up", 0, "--set", "store_flush_interval_ms=500"]


@pytest.fixture
def bench(tmp_path):
    def run(*args, **options):
        flags = ["--dir", tmp_path, "--output", "json"]
        done = pontoon("bench", *args, *flags, check=False, **options)
        # Status 3 is a verdict on the figures.
        assert done.returncode in (0, 3), done.stderr
        return json.loads(done.stdout)

    return run


def test_throughput_is_compared_with_the_better_peer(bench, tmp_path):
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

    # So short a run can be invalid, and only the format matters here.
    report["rows"][0]["wrong"] = []
    (tmp_path / "report").write_text(json.dumps(report))
    assert "SET, 50 clients, gateway" in pontoon("bench", "chart", tmp_path / "report").stdout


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


def test_every_part_of_the_documents_benchmark_is_reported(bench):
    sizes = ["--keys", 1000, "--documents", 300, "--dimensions", 8]
    report = bench("documents", *BRIEFLY, *sizes, "--pipeline", 1, "--settle", 0)

    members = report["members"]
    assert [row["ratio"]["median"] > 0 for row in members["rows"]] == [True] * 2
    assert members["memory"]["fresh"]["text_bytes"] == 1001
    assert 0 < abs(members["memory"]["edited"]["text_bytes"] - 1001) < 10
    # The values alone are two thirds of the text.
    assert members["memory"]["edited"]["used_memory_ratio"] > 0.6

    assert [row["p99_during_us"] > 0 for row in report["latency"]["rows"]] == [True] * 2

    assert report["scan"]["ratio"]["median"] > 0

    growth = report["growth"]["rows"]
    assert len(growth) == 9
    assert [row["ratio"] > 1 for row in growth if row["unit"] == "MiB"] == [True] * 2


def test_two_binaries_are_compared(bench):
    report = bench("against", BIN, *BRIEFLY, "--keys", 1000, "--warm-up", 0, "--pause", 0)
    assert len(report["rows"]) == 4
    assert report["restart"]["ratio"]["median"] > 0


def test_every_cloud_load_is_measured_with_early_replies(bench):
    peer = ["--valkey-server", peer_binary("valkey-9.1")]
    report = bench("cloud", *BRIEFLY, *peer, *SMALL_CLOUD)
    assert [row["ratio"]["median"] > 0 for row in report["rows"]] == [True] * 4
    assert report["async_replies"] > 0


def test_a_synchronous_write_waits_for_the_slow_link_and_disk(bench):
    peer = ["--valkey-server", peer_binary("valkey-9.1")]
    slow = ["--durability", "sync", "--round-trip", 10, "--sync-delay", 20, "--load", "lone"]
    report = bench("cloud", *BRIEFLY, *peer, *SMALL_CLOUD, *slow)
    assert report["sync_p50_us"] >= 20_000
    assert report["rows"][0]["pontoon"]["p50_us"] >= 30_000
    assert report["async_replies"] == 0


def test_a_trace_is_replayed_against_caches_of_the_same_size(bench, tmp_path):
    # Each key is used four times in a row and never again, so at least a quarter miss.
    trace = tmp_path / "keys.xz"
    trace.write_bytes(lzma.compress(b"".join(struct.pack(">I", n) * 4 for n in range(50_000))))

    peer = ["--valkey-server", peer_binary("valkey-9.1")]
    limits = ["--requests", 40_000, "--rate", 20_000, "--repetitions", 1]
    (report,) = bench("traces", trace, *peer, *limits)["traces"]

    assert (report["distinct_keys"], report["capacity"]) == (10_000, 2000)
    held = [side["keys_held"]["median"] for side in report["sides"]]
    lru, lfu, ours, half, double, failover = held
    assert [lru, lfu, ours, failover] == pytest.approx([2000] * 4, rel=0.02)
    assert half < ours < double

    misses = [side["miss_percent"]["median"] for side in report["sides"]]
    assert min(misses) >= 25
    assert misses[4] == pytest.approx(25, abs=1)
    for figure in [
        "miss_ratio",
        "half_error_points",
        "double_error_points",
        "failover_loss_points",
    ]:
        assert report[figure] is not None


def test_a_truncated_trace_is_refused(tmp_path):
    trace = tmp_path / "keys.xz"
    trace.write_bytes(lzma.compress(b"key\n" * 1000)[:-20])
    done = pontoon("bench", "traces", trace, "--dir", tmp_path, check=False)
    assert done.returncode == 1
    assert "keys.xz: the xz data is truncated or corrupt" in done.stderr


def test_pauses_are_measured_in_every_scenario(bench):
    peer = ["--valkey-server", peer_binary("valkey-9.1")]
    sizes = ["--keys", 100_000, "--connections", 200, "--set", "store_flush_interval_ms=500"]
    report = bench("pauses", "--pairs", 1, *peer, *sizes)

    rows = {row["during"]: row for row in report["rows"]}
    assert len(rows) == 9
    assert all(row["pontoon"]["get_ms"]["median"] > 0 for row in rows.values())
    assert rows["expiry"]["get_ratio"] and not rows["switchover"]["get_ratio"]
    assert report["connections"]["closed"] == 0


@pytest.mark.root
@pytest.mark.timeout(600)
def test_a_tiered_service_is_compared_with_kvrocks(bench):
    small = ["--memory", 256, "--data-percent", 100, "--warm-up", 0]
    delegate(parent_cgroup(), ["memory"])
    peer = ["--kvrocks", peer_binary("kvrocks"), "--cgroup", parent_cgroup()]
    report = bench("tiering", *BRIEFLY, *small, *peer, timeout=600)
    assert [row["ratio"]["median"] > 0 for row in report["rows"]] == [True] * 5
    assert 36 < report["per_key"]["bytes"] < 200


@pytest.mark.timeout(1200)
def test_every_row_of_the_commands_benchmark_does_its_work(bench):
    peers = ["--valkey-server", peer_binary("valkey-9.1")]
    peers += ["--redis-server", peer_binary("redis-8.8")]
    report = bench("commands", "--quick", "--elements", 1000, *peers, timeout=1200)

    for results in report["server"], report["node"]:
        assert results["failures"] == []
        ratios = [row["ratio"]["median"] for row in results["rows"] if row["ratio"]]
        assert ratios == sorted(ratios, reverse=True)
        assert ratios[-1] <= results["geometric_mean"]["median"] <= ratios[0]
        assert results["worst"] == results["rows"][0]

        versions = {row["name"]: row["peer_version"] for row in results["rows"]}
        assert versions["pattern: waiting workers, BRPOP"].startswith("Valkey")
        assert versions["DIGEST k (large string)"].startswith("Redis")
        assert versions["JSON.GET k (small json)"] is None

    def events(deployment):
        return {row["name"].partition(":")[0] for row in report[deployment]["life"]}

    assert events("node") == {"restart", "idle"}
    assert events("server") == events("node") | {"no flags", "load", "save", "rewrite", "stop"}


def test_recovery_is_timed_beside_a_copy(bench):
    rows = bench("recovery", "--data", 32, "--rounds", 1)["rows"]
    assert [row["step"] for row in rows if row["seconds"] > 0][1:] == [
        "backup",
        "verification",
        "restore",
        "new node",
    ]


def test_reads_share_the_lock_and_run_from_memory_on_two_threads(bench):
    load = ["--mix", "get,set", "--pipeline", 16, "--keys", 1000, "--warm-up", 0, "--threads", 2]
    report = bench("cores", *BRIEFLY, *load)

    reads, writes = report["holds"]
    assert reads["shared_us"] > 0 == writes["shared_us"]
    assert 0 < writes["exclusive_us"] <= 1.01e6 / writes["ceiling"]
    assert [(row["threads"], row["rate"] > 0) for row in report["threads"]] == [(2, True)] * 2
