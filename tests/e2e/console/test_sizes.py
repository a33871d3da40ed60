"""Plans in sizes: live resizing, the host's limits, adoption, and validation of the catalog."""

import tomllib

from harness import pontoon, stop_process, wait_for

PLACE = '[[cloud]]\nid = "own"\nname = "Own"\n[[cloud.region]]\nid = "here"\nname = "Here"\n'
PLAN = """
[[plan]]
id = "{}"
name = "A plan"
nodes = "some nodes"
memory_mib = {}
disk_mib = {}
history = "1 day"
history_days = 1
price = "$1"
"""


def resize(console, service_id, plan):
    status, answer = console.api("PATCH", f"/services/{service_id}", {"plan": plan})
    assert status == 200, answer
    console.wait_running(service_id)


def test_a_service_grows_to_4_gib_and_keeps_its_size_when_it_is_adopted(new_console):
    console = new_console()
    status, created = console.api("POST", "/services", {"name": "a", "plan": " STARTUP"})
    assert status == 201, created
    assert [created[key] for key in ("plan", "cloud", "region")] == ["startup", "aws", "us-east-1"]
    service_id, service = created["id"], console.service(created["id"])
    console.wait_running(service_id)
    service.client().set("kept", "yes")

    resize(console, service_id, "Startup-4")
    assert wait_for("the data", lambda: service.client().get("kept")) == b"yes"
    assert service.client().info("clients")["maxclients"] == 16384

    stop_process(console.process)
    for file in console.dir.glob("console.db*"):
        file.unlink()
    console.start()
    console.wait_running(service_id)
    assert console.api("GET", f"/services/{service_id}")[1]["service"]["plan"] == "startup-4"


def test_sizes_of_a_catalog_are_applied_or_refused(new_console, tmp_path):
    sizes = [
        ("business-small", 128, 1024),
        ("business-roomy", 128, 2048),
        ("premium-vast", 1 << 20, 0),
        ("startup-deep", 128, 1 << 30),
    ]
    catalog = tmp_path / "catalog.toml"
    catalog.write_text(PLACE + "".join(PLAN.format(*size) for size in sizes), encoding="utf-16")
    console = new_console("--catalog", catalog)
    service_id = console.api("POST", "/services", {"name": "a", "plan": "business-small"})[1]["id"]
    console.wait_running(service_id)
    service = console.service(service_id)
    before = {node["pid"] for node in service.nodes("primary") + service.nodes("standby")}
    assert len(before) == 2
    assert len(service.nodes("witness")) == 1

    # Only the disk differs, and a node reads that limit when it starts.
    resize(console, service_id, "business-roomy")
    service.wait_healthy()
    for node in (service.primary(), service.standby()):
        assert node["pid"] not in before
        config = (service.dir / f"node-{node['id']}" / "node.toml").read_text()
        assert tomllib.loads(config)["disk_mib"] == 2048

    (region,) = console.api("GET", "/regions")[1]
    assert (region["runtime"], region["default"]) == ("local", True)
    offers = {plan["id"]: plan for plan in region["plans"]}
    assert all(offer["price"] is None for offer in offers.values())
    assert offers["business-small"]["unavailable"] is None
    for plan, reason in [("premium-vast", "3072 GiB of memory"), ("startup-deep", "disk space")]:
        assert reason in offers[plan]["unavailable"]
        for method, path in [
            ("POST", "/services"),
            ("PATCH", f"/services/{service_id}"),
            ("POST", f"/services/{service_id}/fork"),
        ]:
            status, refusal = console.api(method, path, {"name": "b", "plan": plan})
            assert status == 422
            assert reason in refusal["message"]


def test_a_duplicate_plan_stops_the_console_at_its_line(tmp_path):
    catalog = tmp_path / "catalog.toml"
    catalog.write_text(PLACE + PLAN.format("startup", 128, 0) * 2)
    args = ["--dir", tmp_path / "console", "--listen", "127.0.0.1:0", "--catalog", catalog]
    done = pontoon("console", *args, check=False, timeout=30)
    assert done.returncode != 0
    assert f"{catalog}, line 19" in done.stderr
    assert "first used on line 9" in done.stderr
