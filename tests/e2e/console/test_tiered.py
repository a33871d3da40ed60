"""A service that is created as tiered: its setting, disk, overview and metrics."""

import json

from test_metrics import history
from test_pages import Session
from test_workloads import cli, settings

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


def test_a_tiered_service_gets_more_disk_and_shows_both_limits(new_console, tmp_path):
    (tmp_path / "catalog.toml").write_text(CATALOG)
    console = new_console("--catalog", tmp_path / "catalog.toml")

    def create(name, *flags):
        flags = ["--name", name, "--plan=startup", "--output=json", *flags]
        service_id = json.loads(cli(console, "create", *flags))["id"]
        console.wait_running(service_id)
        return service_id

    def status(service_id):
        return console.api("GET", f"/services/{service_id}")[1]["tiering"]

    large = create("large", "--tiered")
    assert settings(console, large)["tiered"] == "yes"
    assert disk_mib(console, large) == 2048
    client = console.service(large).client()
    fill(client, keys_for(120))
    assert_filled(client, 1000)

    wait_for("reads from disk", lambda: (status(large) or {})["disk_read_percent"] > 0)
    assert status(large)["max_data_bytes"] == 512 << 20
    assert "of 512 MiB" in Session(console).get(f"/services/{large}").text
    assert "Tiered data  1" in cli(console, "show", "large")
    alerts = json.loads(cli(console, "alerts", "large", "--set=disk-latency=5ms", "--output=json"))
    assert [alert["threshold"] for alert in alerts["alerts"][-2:]] == [None, 5]
    wait_for("the history", lambda: any(history(console, large)["used_data"]))

    later = create("later")
    assert (status(later), disk_mib(console, later)) == (None, 1024)

    def window():
        return console.api("GET", f"/services/{later}/recovery-window")[1]

    def node_ids():
        return [node["id"] for node in console.api("GET", f"/services/{later}")[1]["nodes"]]

    wait_for("the first backup", lambda: window()["full_backups"])
    fill(console.service(later).client(), 100)
    written = console.service(later).admin("status")["nodes"][0]["applied"]
    cli(console, "settings", "later", "--set", "tiered=yes")
    wait_for("the larger limit", lambda: (status(later) or {})["max_data_bytes"] == 512 << 20)

    # The larger disk needs a new node, which may lack the old node's log.
    wait_for("the old node to leave", lambda: node_ids() == [2], 120)
    assert window()["to_index"] >= written
