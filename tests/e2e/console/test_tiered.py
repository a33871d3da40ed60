"""A service that is created as tiered: its setting, disk, overview and metrics."""

import json
import re

import pytest
from test_damaged_backups import Shop
from test_metrics import history
from test_pages import Session
from test_workloads import cli, settings

from damage import replaced_by_a_file
from harness import wait_for
from tiered_data import assert_filled, fill, keys_for

CATALOG = """
[[cloud]]
id = "own"
name = "Own"
[[cloud.region]]
id = "here"
name = "Here"

[[plan]]
id = "startup"
name = "Startup"
nodes = "one node"
memory_mib = 128
disk_mib = 1024
history = "1 day"
history_days = 1
price = "free"
"""


def disk_mib(console, service_id):
    return json.loads((console.service(service_id).dir / "cluster.json").read_text())["disk_mib"]


def status(console, service_id):
    return console.api("GET", f"/services/{service_id}")[1]["tiering"]


@pytest.fixture
def console(new_console, tmp_path):
    (tmp_path / "catalog.toml").write_text(CATALOG)
    return new_console("--catalog", tmp_path / "catalog.toml")


def test_a_tiered_service_gets_more_disk_and_shows_both_limits(console):
    flags = ["--name=large", "--plan=startup", "--output=json", "--tiered"]
    large = json.loads(cli(console, "create", *flags))["id"]
    console.wait_running(large)
    assert settings(console, large)["tiered"] == "yes"
    assert disk_mib(console, large) == 2304
    client = console.service(large).client()
    fill(client, keys_for(120))
    assert_filled(client, 1000)

    wait_for("reads from disk", lambda: (status(console, large) or {})["disk_read_percent"] > 0)
    assert status(console, large)["max_data_bytes"] == 512 << 20
    assert "of 512 MiB" in Session(console).get(f"/services/{large}").text
    listed = re.search(r"([\d.]+) MiB of 512 MiB", Session(console).get("/").text)
    assert float(listed[1]) == pytest.approx(status(console, large)["data_bytes"] / 2**20, abs=1)
    assert "Tiered data  1" in cli(console, "show", "large")
    alerts = json.loads(cli(console, "alerts", "large", "--set=disk-latency=5ms", "--output=json"))
    thresholds = {alert["metric"]: alert["threshold"] for alert in alerts["alerts"]}
    assert (thresholds["disk_reads"], thresholds["disk_latency"]) == (None, 5)
    wait_for("the history", lambda: any(history(console, large)["used_data"]))


def test_the_old_node_stays_until_its_log_is_archived(console):
    shop = Shop(console, "startup")
    assert (status(console, shop.id), disk_mib(console, shop.id)) == (None, 1024)

    def old_node():
        return shop.service.admin("status")["nodes"][0]

    def node_ids():
        return [node["id"] for node in console.api("GET", shop.path)[1]["nodes"]]

    # A new node gets a snapshot only if the start of the log has been purged.
    wait_for("the first backup", lambda: shop.window()["full_backups"])
    for _ in range(60):
        shop.command("SET", "padding", "x" * 4_000_000)
    shop.archive_log()
    wait_for("a purge", lambda: shop.service.admin("snapshot") and old_node()["purged"], 60)

    with replaced_by_a_file(shop.archive):
        shop.command("SET", "key", "early")
        early = old_node()["applied"]
        shop.command("SET", "key", "late")
        shop.service.admin("snapshot")

        # The larger disk needs a new node.
        shop.cli("settings", "--set", "tiered=yes")
        wait_for("the removal to wait", lambda: shop.problems("once its log is archived"), 120)
        assert node_ids() == [1, 2]

    wait_for("the old node to leave", lambda: node_ids() == [2], 120)
    assert wait_for("a sample", lambda: status(console, shop.id))["max_data_bytes"] == 512 << 20
    shop.restore("--index", early)
    assert shop.command("GET", "key") == b"early"
