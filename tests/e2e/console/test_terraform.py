"""OpenTofu creates, changes, imports and destroys services, users and alerts with the provider."""

import signal

import pytest
import redis

from harness import wait_for
from opentofu import Workspace, client_of, service_ids, tofu_binary

pytestmark = [pytest.mark.downloads(install=tofu_binary), pytest.mark.separate]

SHOP = """
resource "pontoon_service" "shop" {
  name                = "shop"
  plan                = "Hobbyist"
  allow_list          = ["10.0.0.1/32", "127.0.0.0/8", "::1/128"]
  settings            = { timeout = "5m", durability = "SYNC", functions = true }
  deletion_protection = true
  maintenance_day     = "Sunday"
}

resource "pontoon_user" "app" {
  service_id = pontoon_service.shop.id
  name       = "app"
  keys       = ["app:*"]
  deny       = ["DEL"]
}

resource "pontoon_alert" "memory" {
  service_id = pontoon_service.shop.id
  metric     = "memory"
  threshold  = 80.1
  duration   = "5m"
}
"""
PLAIN = """
resource "pontoon_service" "plain" {
  name = "plain"
  plan = "business"
}
"""


@pytest.fixture
def console(new_console):
    return new_console()


@pytest.fixture
def tofu(console, tmp_path):
    return Workspace(tmp_path / "tofu", console)


def settings_of(console, service):
    settings = console.api("GET", f"/services/{service['id']}/settings")[1]
    return {setting["name"]: setting["value"] for setting in settings}


def test_create_drift_import_change_and_destroy(console, tofu, tmp_path):
    tofu.write(SHOP)
    output = tofu.apply()
    shop, user = (tofu.resources()[name] for name in ("pontoon_service.shop", "pontoon_user.app"))
    assert shop["password"] not in output and user["password"] not in output
    assert redis.Redis.from_url(shop["uri"], ssl_ca_data=shop["ca"]).set("app:kept", "1")
    app = client_of(shop, username="app", password=user["password"])
    assert app.get("app:kept") == b"1"
    with pytest.raises(redis.exceptions.NoPermissionError):
        app.delete("app:kept")
    tofu.assert_settled()

    path = f"/services/{shop['id']}"
    before = settings_of(console, shop)
    for suffix, change in [
        ("", {"name": "renamed"}),
        ("/settings", {"settings": {"allow-list": "", "maxmemory-policy": "allkeys-lru"}}),
        ("/users/app", {"preset": "all"}),
        ("/alerts", {"remove": ["memory"]}),
    ]:
        assert console.api("PATCH", path + suffix, change)[0] == 200
    assert "1 added, 2 changed, 0 destroyed" in tofu.apply()
    assert settings_of(console, shop) == before
    assert console.api("GET", path + "/users/app")[1]["permissions"]["keys"] == ["app:*"]

    other = Workspace(tmp_path / "other", console)
    imports = {"service.shop": "", "user.app": "/app", "alert.memory": "/memory"}
    blocks = (
        f'import {{\n to = pontoon_{name}\n id = "{shop["id"]}{part}"\n}}\n'
        for name, part in imports.items()
    )
    other.write(SHOP + "".join(blocks))
    assert "3 imported, 0 added, 0 changed" in other.apply()
    assert other.resources()["pontoon_service.shop"]["uri"] == shop["uri"]

    for destructive in ("-destroy", "-replace=pontoon_service.shop"):
        assert "has deletion protection" in other.apply(destructive, status=1)
    assert app.get("app:kept") == b"1"

    changed = SHOP.replace("Hobbyist", "startup").replace("protection = true", "protection = false")
    tofu.write(changed.replace('timeout = "5m", ', ""))
    assert "0 added, 1 changed, 0 destroyed" in tofu.apply()
    assert console.api("GET", path)[1]["service"]["plan"] == "startup"
    assert settings_of(console, shop)["timeout"] == "0"

    # The replacement would fail, so the service must not be destroyed.
    tofu.write(changed.replace("maintenance_day ", 'region = "us-east1"\nmaintenance_day '))
    assert "unknown region" in tofu.apply(status=1)
    assert client_of(shop).get("app:kept") == b"1"

    tofu.write(changed)
    tofu.run("destroy", "-auto-approve")
    assert service_ids(console) == []


@pytest.mark.parametrize("how", [signal.SIGINT, signal.SIGKILL], ids=lambda how: how.name)
def test_an_interrupted_apply_leaves_one_service(console, tofu, how):
    tofu.write(PLAIN)
    with tofu.start("apply", "-auto-approve") as process:
        created = wait_for("the service", lambda: service_ids(console))
        process.send_signal(how)
        output = process.communicate(timeout=60)[0]
    assert "Apply complete" not in output or how == signal.SIGINT

    tofu.apply()
    assert service_ids(console) == created
    assert client_of(tofu.resources()["pontoon_service.plain"]).ping()


def test_mistakes_are_reported_with_their_fix(console, tofu):
    mistakes = {'timeout = "5m"': 'timeuot = "5m"', "10.0.0.1/32": "10.0.0.1/33", "Sunday": "Day"}
    wrong = SHOP.replace('name       = "app"', 'name = "app"\npreset = "all"')
    # A resource is not validated if one that it refers to is invalid.
    wrong = wrong.replace("pontoon_service.shop.id", '"none"')
    for old, new in mistakes.items():
        wrong = wrong.replace(old, new)
    tofu.write(wrong)
    output = tofu.run("validate", status=1)
    for name in ("settings", "allow_list", "maintenance_day", "preset"):
        assert f"Invalid {name}" in output

    tofu.write(PLAIN.replace("business", "huge"))
    assert "hobbyist" in tofu.apply(status=1)
    tofu.env["PONTOON_TOKEN"] = "wrong-secret"
    output = tofu.apply(status=1)
    assert "invalid API token" in output and "wrong-secret" not in output
    assert service_ids(console) == []


@pytest.mark.long
def test_equal_services_replacement_and_power(console, tofu, tmp_path):
    pair = PLAIN.replace('plan = "business"', 'plan = "hobbyist"\ncount = 2')
    tofu.write(pair.replace("count = 2", 'count = 2\nregion = ""'))
    tofu.apply()
    tofu.assert_settled()
    first = service_ids(console)
    assert len(first) == 2

    twin = Workspace(tmp_path / "twin", console)
    alert = SHOP[SHOP.index('resource "pontoon_alert"') :].replace("shop", "plain[0]")
    twin.write(pair + alert.replace("}", "lifecycle { create_before_destroy = true }\n}"))
    twin.apply()
    assert len(service_ids(console)) == 4
    twin.apply("-replace=pontoon_alert.memory")
    twin.assert_settled()

    request = {"name": "Other", "admin": "eve", "token_name": "first"}
    foreign = console.api("POST", "/organizations", request)[1]["first_token"]["secret"]
    twin.env["PONTOON_TOKEN"] = foreign
    assert "belongs to the organization" in twin.apply("-destroy", status=1)
    twin.env["PONTOON_TOKEN"] = tofu.env["PONTOON_TOKEN"]
    twin.apply("-destroy")

    moved = 'region = "eu-central-1"\nlifecycle { create_before_destroy = true }\ncount = 1'
    tofu.write(pair.replace("count = 2", moved))
    tofu.apply()
    (second,) = service_ids(console)
    assert second not in first

    service = tofu.resources()["pontoon_service.plain"]
    client_of(service).set("kept", "1")
    tofu.write(pair.replace("count = 2", f"{moved}\npowered_on = false"))
    tofu.apply()
    wait_for("power-off", lambda: console.api("GET", f"/services/{second}")[1]["health"] == "off")
    tofu.assert_settled()
    output = twin.run("import", "pontoon_service.plain[0]", second, status=1)
    assert "only while it is running" in output

    grown = pair.replace("hobbyist", "premium")
    tofu.write(grown.replace("count = 2", f"{moved}\nsettings = {{ databases = 4 }}"))
    tofu.apply()
    overview = console.api("GET", f"/services/{second}")[1]
    assert overview["health"] == "running" and len(overview["nodes"]) == 3
    assert client_of(service).get("kept") == b"1"
    tofu.assert_settled()


def test_the_number_of_shards_changes_in_place(console, tofu):
    wide = 'resource "pontoon_service" "wide" {{\n name = "wide"\n plan = "hobbyist"\n {}\n}}\n'
    tofu.write(wide.format("shards = 2"))
    tofu.apply()
    client = client_of(tofu.resources()["pontoon_service.wide"])
    wait_for("the other shard", lambda: client.dbsize() == 0)
    assert client.mset({"a": 1, "b": 2}) and client.info()["cluster_shards"] == 2
    tofu.assert_settled()

    tofu.write(wide.format(""))
    tofu.assert_settled()
    (wide_id,) = service_ids(console)
    rules = {"set": [{"metric": "memory", "threshold": 80}]}
    assert console.api("PATCH", f"/services/{wide_id}/alerts", rules)[0] == 200

    tofu.write(wide.format("shards = 3"))
    tofu.apply()
    alerts = console.api("GET", f"/services/{wide_id}-shard-2/alerts")[1]["alerts"]
    assert alerts[0]["threshold"] == 80
    assert client.mget("a", "b") == [b"1", b"2"] and client.info()["cluster_shards"] == 3
    tofu.assert_settled()
