"""A service that is created as a cache: its settings, users, events and metrics."""

import json
import random

import pytest
from test_metrics import history
from test_pages import Session

from harness import pontoon, wait_for

CACHE = {"durability": "async", "maxmemory-policy": "allkeys-s3fifo"}


def cli(console, *args):
    return pontoon("service", *args, "--dir", console.dir, timeout=300).stdout


def create_cache(console, plan):
    flags = ["--name=pages", "--plan", plan, "--workload=Cache", "--output=json"]
    service_id = json.loads(cli(console, "create", *flags))["id"]
    console.wait_running(service_id)
    return service_id


def settings(console, service_id):
    status, listed = console.api("GET", f"/services/{service_id}/settings")
    assert status == 200, listed
    return {setting["name"]: setting["value"] for setting in listed}


def mode(service, **login):
    return service.client(**login).execute_command("CLIENT", "DURABILITY").decode()


def early_replies(service):
    return service.client().info("persistence")["async_replies"]


def write_asynchronously(service):
    before = wait_for("the primary", lambda: [early_replies(service)])[0]
    client = service.client()
    wait_for("an early reply", lambda: client.incr("count") and early_replies(service) > before)


def losses(console, service_id):
    return [event for event in console.events(service_id) if event["reason"] == "async-loss"]


def test_a_cache_has_its_mode_from_the_start_and_reports_a_crash(new_console):
    console = new_console()
    service_id = create_cache(console, "hobbyist")
    service, path = console.service(service_id), f"/services/{service_id}"
    assert CACHE.items() <= settings(console, service_id).items()

    me = Session(console)
    cli(console, "settings", "pages", "--set", "async_lag_ms=2s")
    wait_for("the overview", lambda: "wait at 2000 ms" in me.get(path).text)
    assert "Durability  async; lag " in cli(console, "show", "pages")
    assert me.post("/new", name="x", plan="hobbyist", workload="fast").status == 422

    password = cli(console, "add-user", "pages", "--name=jobs", "--preset=all", "--durability=sync")
    jobs = {"username": "jobs", "password": password.strip()}
    assert (mode(service), mode(service, **jobs)) == ("async", "sync")
    users = console.api("GET", f"{path}/users")[1]
    assert [user["durability"] for user in users] == ["default", "sync"]
    me.post(f"{path}/users", action="set-durability", name="jobs", durability="default")
    assert mode(service, **jobs) == "async"
    assert console.api("PATCH", f"{path}/users/nobody", {"durability": "Sync"})[0] == 404
    assert console.api("PATCH", f"{path}/users/jobs", {"durability": "fast"})[0] == 422

    write_asynchronously(service)
    service.kill_primary()
    loss = wait_for("the event", lambda: losses(console, service_id))[0]
    assert "may have been lost" in loss["text"]
    assert wait_for("the restart", lambda: mode(service)) == "async"


def test_the_first_change_of_a_new_cache_is_not_overwritten(new_console):
    console = new_console()
    flags = ["--name=pages", "--plan=hobbyist", "--workload=cache", "--output=json"]
    service_id = json.loads(cli(console, "create", *flags))["id"]

    path = f"/services/{service_id}/settings"
    change = {"settings": {"durability": "sync"}}
    wait_for("the change", lambda: console.api("PATCH", path, change)[0] == 200, 180)
    console.wait_running(service_id)
    assert (CACHE | change["settings"]).items() <= settings(console, service_id).items()


@pytest.mark.long
def test_a_configured_cache_is_imported_synchronously(new_cluster, tmp_path):
    chosen = {**CACHE, "async-lag-ms": "250"}
    cluster = new_cluster("hobbyist", *(f"--set={name}={value}" for name, value in chosen.items()))
    assert {name: cluster.command("CONFIG", "GET", name)[1] for name in chosen} == chosen
    assert cluster.admin("status")["durability"]["mode"] == "async"

    write_asynchronously(cluster)
    file = tmp_path / "dump.rdb"
    pontoon("export", file, "--dir", cluster.dir)
    cluster.command("FLUSHALL")
    before = early_replies(cluster)
    pontoon("import", file, "--dir", cluster.dir)
    assert early_replies(cluster) == before
    assert cluster.client().exists("count")

    cluster.command("ACL", "SETUSER", "default", "-client|durability")
    warned = pontoon("export", tmp_path / "other.rdb", "--dir", cluster.dir)
    assert "may not run CLIENT DURABILITY" in warned.stderr


@pytest.mark.long
def test_only_a_failure_reports_a_loss(new_console):
    console = new_console()
    service_id = create_cache(console, "business")
    service = console.service(service_id)

    write_asynchronously(service)
    cli(console, "switchover", "pages")
    write_asynchronously(service)
    count = service.client().incr("count")
    for power in ("off", "on"):
        cli(console, "power", "pages", power, "--wait")
    assert int(wait_for("the data", lambda: service.client().get("count"))) == count
    assert service.client().info("persistence")["async_loss_term"] == 0
    assert losses(console, service_id) == []

    write_asynchronously(service)
    old = service.kill_primary()
    (loss,) = wait_for("the event", lambda: losses(console, service_id))
    assert loss["event"] == ("problem" if service.primary()["id"] == old["id"] else "failover")


@pytest.mark.long
def test_the_modes_survive_a_plan_change_a_fork_and_a_restore(new_console):
    console = new_console()
    service_id = create_cache(console, "hobbyist")
    cli(console, "settings", "pages", "--set", "async-lag-ms=250")
    password = cli(console, "add-user", "pages", "--name=jobs", "--preset=all").strip()
    cli(console, "change-user", "pages", "--name=jobs", "--durability=sync")
    cli(console, "plan", "pages", "--to=startup", "--wait")

    write_asynchronously(console.service(service_id))
    path = f"/services/{service_id}"
    fork = console.api("POST", f"{path}/fork", {"name": "fork", "plan": "hobbyist"})[1]
    cli(console, "restore", "pages", "--yes", "--wait")

    for restored in (service_id, fork["service"]["id"]):
        console.wait_running(restored)
        service = console.service(restored)
        service.wait_healthy()
        assert {**CACHE, "async-lag-ms": "250"}.items() <= settings(console, restored).items()
        assert mode(service, username="jobs", password=password) == "sync"
        assert losses(console, restored) == []


@pytest.mark.long
def test_the_history_has_the_lag_and_the_hit_rate_of_other_sizes(new_console):
    console = new_console()
    service_id = create_cache(console, "hobbyist")
    service = console.service(service_id)
    service.command("CONFIG", "SET", "maxmemory", "8mb")
    client = service.client()

    def is_ordered_by_size():
        keys = [f"page:{random.randrange(5000)}" for _ in range(200)]
        for key, value in zip(keys, client.mget(keys), strict=True):
            if value is None:
                client.set(key, "x" * 4000)

        series = history(console, service_id)
        at = max(series["hit_rate_half"])
        rates = [series[name][at] for name in ("hit_rate_half", "hit_rate", "hit_rate_double")]
        return rates[0] < rates[1] < rates[2] and series["async_lag"][at] > 0

    wait_for("the estimates", is_ordered_by_size, 120)
