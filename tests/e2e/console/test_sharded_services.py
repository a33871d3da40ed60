"""A console runs a service with shards as one service."""

import contextlib
import json
import os
import re
import shutil
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import pytest
import redis
from test_data import Browser

from busy_host import without_stalls
from harness import BIN, REPOSITORY, pontoon, stop_process, wait_for
from shards import KEYS, suspended
from suspension import suspend

pytestmark = pytest.mark.long_lease


class Wide:
    """A service with up to three shards."""

    def __init__(self, console, service_id):
        self.console, self.id = console, service_id
        self.ids = [service_id, f"{service_id}-shard-1", f"{service_id}-shard-2"]
        self.shards = [console.service(shard) for shard in self.ids]
        self.wait_connected()

    @classmethod
    def create(cls, console, plan, *flags):
        flags = ["--name", "wide", "--plan", plan, "--shards", 3, "--output", "json", *flags]
        created = pontoon("service", "create", "--dir", console.dir, *flags)
        return cls(console, json.loads(created.stdout)["id"])

    def call(self, method, path="", body=None, status=200):
        reply = self.console.api(method, f"/services/{self.id}{path}", body)
        assert reply[0] == status, reply
        return reply[1]

    def client(self, **options):
        return self.shards[0].client(**options)

    def wait_connected(self):
        """A shard refuses requests for one that has started late, until it has found that one."""
        self.console.wait_running(self.id)
        for shard in self.shards[: len(self.call("GET")["shards"])]:
            wait_for("the other shards", lambda s=shard: s.client(s.primary()).dbsize() >= 0)

    def write(self, value):
        self.client().mset(dict.fromkeys(KEYS, value))

    def values(self):
        return [value.decode() for value in self.client().mget(KEYS)]

    def cluster_ids(self):
        return [shard.status()["cluster_id"] for shard in self.shards]

    def texts(self, kind):
        events = without_stalls(self.console.events(self.id))
        return [event["text"] for event in events if event["kind"] == kind]

    def restore(self, **request):
        self.call("POST", "/restore", request, 202)
        self.wait_restored()

    def wait_restored(self):
        wait_for("the restore", lambda: not self.call("GET")["service"]["restore"], 120)
        self.wait_connected()


def sign_in(console):
    return Browser(console, "operator", (console.dir / "operator-password").read_text().strip())


def lose_directory(shard, target):
    """Kills all processes of a shard and moves its directory, so nothing starts it again."""
    recorded = json.loads((shard.dir / "processes.json").read_text()).values()
    supervisor = int((shard.dir / "lock").read_text())
    pids = {supervisor, *(process["pid"] for process in recorded)}

    for pid in pids:
        suspend(pid)
    shard.dir.rename(target)
    for pid in pids:
        os.kill(pid, signal.SIGKILL)


def test_shards_are_managed_and_browsed_as_one_service(new_console, tmp_path):
    console = new_console()
    service = Wide.create(console, "hobbyist", "--set", "timeout=300")
    names = [f"user:{number}" for number in range(450)]
    service.client().mset(dict.fromkeys(names, "x"))

    (listed,) = console.api("GET", "/services")[1]
    assert [shard["slots"] for shard in listed["shards"]] == [5462, 5461, 5461]
    for shard in service.shards:
        wait_for("the setting", lambda s=shard: s.command("CONFIG", "GET", "timeout")[1] == "300")
    shown = pontoon("service", "show", "wide-shard-2", "--dir", console.dir).stdout
    assert "5461" in shown and "Nodes of shard 2" in shown

    for method, path, body in [("DELETE", "", None), ("PATCH", "", {"power": "off"})]:
        assert service.id in service.call(method, f"-shard-1{path}", body, 409)["message"]
    for shards in (0, 17):
        request = {"name": "other", "plan": "hobbyist", "shards": shards}
        assert console.api("POST", "/services", request)[0] == 422

    user = service.call("POST", "/users", {"name": "app", "preset": "all"}, 201)
    old_password = service.shards[0].status()["password"]
    service.call("POST", "/password", {"overlap_s": 3600})
    wait_for("the new password", lambda: service.shards[2].status()["password"] != old_password)
    for shard in service.shards:
        assert shard.client().ping()
        assert shard.client(username="app", password=user["password"]).ping()

    found, cursor = [], ""
    while cursor is not None:
        page = service.call("GET", f"/data/keys?cursor={cursor}")
        found += [key["name"] for key in page["keys"]]
        cursor = page["cursor"]
    assert sorted(found) == sorted(names)
    assert service.call("GET", "/data/memory")["keys_total"] == len(names)
    for key in KEYS:
        service.call("POST", "/data/command", {"command": f"SET {key} typed"})
        assert service.call("GET", f"/data/key?key={key}")["key"]["length"] == len("typed")
    assert service.values() == ["typed"] * 3

    counted = service.call("POST", "/data/deletions", {"pattern": "user:*"}, 202)
    deletion = f"/data/deletions/{counted['id']}"
    wait_for("the count", lambda: service.call("GET", deletion)["state"] == "counted")
    service.call("POST", deletion + "/confirm", status=202)
    wait_for("the deletion", lambda: service.call("GET", deletion)["state"] == "done")
    assert [shard.command("DBSIZE") for shard in service.shards] == [1, 1, 1]

    export = ["service", "export", "wide", tmp_path / "2.rdb", "--dir", console.dir]
    assert "choose one from 0 to 2" in pontoon(*export, "--shard", 3, check=False).stderr
    pontoon(*export, "--shard", 2)
    assert b"typed" in (tmp_path / "2.rdb").read_bytes()
    pontoon(*export, "--force")
    assert "dry run: 3 keys" in pontoon("import", tmp_path / "2.rdb", "--dry-run").stdout

    rule = {"metric": "memory", "threshold": 5, "duration_s": 0}
    service.call("PATCH", "/alerts", {"set": [rule]})
    service.shards[2].client().set(KEYS[2], os.urandom(24 << 20))
    (alert,) = wait_for("an alert", lambda: service.texts("alert"))
    assert alert.startswith("shard 2: ")
    assert service.call("GET")["firing_alerts"] == ["memory"]

    with suspended(service.shards[0]):
        wait_for("the outage", lambda: not service.shards[0].nodes("primary"))
        request = {"command": f"GET {KEYS[1]}"}
        assert "typed" in str(
            wait_for("a reply", lambda: service.call("POST", "/data/command", request))
        )
        assert wait_for("the URI", lambda: service.client().get(KEYS[1])) == b"typed"


@pytest.mark.broken_disk
@pytest.mark.lost_slots
def test_shards_are_restored_forked_and_undeleted_to_one_time(new_console):
    console = new_console()
    service = Wide.create(console, "startup")
    service.write("before")
    service.call("POST", "/backups", {"base": True})
    second = int(time.time()) + 2
    for shard in service.shards:
        wait_for("that second", lambda shard=shard: shard.client().time() > (second, 100_000))
    moment = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(second))
    service.write("after")

    refusal = service.call("POST", "/restore", {"index": 3}, 422)
    assert "each shard has its own log" in refusal["message"]
    assert 'name="index"' not in sign_in(console).get(f"/services/{service.id}/backups").text
    replaced = service.cluster_ids()
    service.restore(time=moment)
    assert service.values() == ["before"] * 3
    assert set(replaced).isdisjoint(service.cluster_ids())

    undo = {"name": "fork", "plan": "startup", "timeline": replaced[0]}
    fork = Wide(console, service.call("POST", "/fork", undo, 201)["service"]["id"])
    assert fork.values() == ["after"] * 3
    fork.write("last")
    assert service.values() == ["before"] * 3

    fork.call("DELETE", status=202)
    wait_for("the deletion", lambda: console.api("GET", f"/services/{fork.id}")[0] == 404, 120)
    assert not fork.shards[0].dir.exists()
    status, restored = console.api("POST", f"/deleted-services/{fork.id}/restore", {})
    assert status == 201, restored
    assert Wide(console, restored["service"]["id"]).values() == ["last"] * 3
    assert service.texts("problem") == []

    lose_directory(service.shards[2], console.dir / "lost")
    late = {"name": "late", "plan": "startup", "time": datetime.now(UTC).isoformat()}
    assert "shard 2 could not archive" in service.call("POST", "/fork", late, 409)["message"]


def test_a_service_is_converted_and_shrunk_and_forked_to_each_time(new_console):
    console = new_console()
    service = Wide(console, console.create("startup", "wide"))
    uri = service.call("GET")["connection"]["uri"]
    moments = {}

    def write_before_a_moment(count):
        service.call("POST", "/backups", {"base": True})
        service.write(f"{count} shards")
        moment = time.time() + 0.3
        wait_for("that time", lambda: time.time() > moment + 0.3)
        moments[count] = datetime.fromtimestamp(moment, UTC).isoformat()
        service.write("later")

    write_before_a_moment(1)
    service.call("POST", "/reshard", {"shards": 3, "observe_seconds": 0})
    # A console that is killed goes on with the change.
    console.process.kill()
    console.process.wait()
    console.start()
    console.wait_running(service.id)
    assert [shard.command("DBSIZE") for shard in service.shards] == [1, 1, 1]
    write_before_a_moment(3)

    pontoon("service", "reshard", "wide", 1, "--wait", "--dir", console.dir)
    overview = service.call("GET")
    assert overview["shards"] == [] and overview["connection"]["uri"] == uri
    assert service.values() == ["later"] * 3 and not service.shards[2].dir.exists()
    assert service.client().sunion("one", "slot", "is", "not", "needed") == set()

    for count, moment in moments.items():
        request = {"name": f"fork-{count}", "plan": "startup", "time": moment}
        fork = Wide(console, service.call("POST", "/fork", request, 201)["service"]["id"])
        assert fork.values() == [f"{count} shards"] * 3
        assert max(len(fork.call("GET")["shards"]), 1) == count
    assert service.texts("problem") == []


@pytest.mark.broken_disk
@pytest.mark.lost_slots
def test_a_shard_that_loses_its_disk_is_restored_alone(new_console):
    console = new_console()
    service = Wide.create(console, "hobbyist")
    service.write("archived")
    service.call("POST", "/backups", {"base": True})
    service.write("later")
    before = service.cluster_ids()
    survivor = service.shards[1].client()

    # A console without its database adopts the shards as one service.
    stop_process(console.process)
    for file in console.dir.glob("console.db*"):
        file.unlink()
    console.start()
    console.wait_running(service.id)
    assert len(console.api("GET", "/services")[1]) == 1
    service.call("POST", "/backups", {})

    node = service.shards[0].primary()
    os.rename(node["dir"], node["dir"] + "-gone")
    os.kill(node["pid"], signal.SIGKILL)
    shutil.rmtree(node["dir"] + "-gone")
    survivor.set(KEYS[1], "meanwhile")

    (restore,) = wait_for("the restore", lambda: service.texts("restore"), 120)
    assert restore.startswith("shard 0: ")
    service.wait_connected()
    assert wait_for("all shards to reach it", service.values) == ["later", "meanwhile", "later"]
    assert service.cluster_ids()[1:] == before[1:]
    service.call("POST", "/users", {"name": "app", "preset": "all"}, 201)

    # The replaced timeline stands for a time in the other shards too.
    service.write("newest")
    service.restore(timeline=before[0])
    assert service.values()[::2] == ["later", "later"]


@pytest.mark.broken_disk
@pytest.mark.lost_slots
def test_an_unavailable_shard_is_reported_and_blocks_no_other(new_console):
    console = new_console()
    service = Wide.create(console, "hobbyist")
    service.write("backed up")
    service.call("POST", "/backups", {"base": True})
    service.write("mistake")
    service.restore(full_backup=True)
    assert service.values() == ["backed up"] * 3
    service.call("POST", "/backups", {"base": True})
    service.write("another mistake")

    browser = sign_in(console)
    page = browser.get(f"/services/{service.id}/backups")
    state = re.search(r'name="state" value="([^"]+@\d+)"', page.text)[1]
    browser.press(browser.press(page, "Restore", state=state), "Restore service", name="wide")
    service.wait_restored()
    assert service.values() == ["backed up"] * 3
    service.call("POST", "/backups", {"base": True})
    # An MSET would be left out as a whole, because the part of shard 2 is lost.
    for key in KEYS:
        service.client().set(key, "not archived")

    lose_directory(service.shards[2], console.dir / "lost")
    assert "fork the service" in service.call("POST", "/restore", {}, 409)["message"]
    user = service.call("POST", "/users", {"name": "app", "preset": "all"}, 201)
    assert service.shards[1].client(username="app", password=user["password"]).ping()
    assert any("has not reached shard 2" in text for text in service.texts("problem"))

    created = service.call("POST", "/fork", {"name": "fork", "plan": "hobbyist"}, 201)
    fork = Wide(console, created["service"]["id"])
    assert fork.values()[:2] == ["not archived"] * 2
    assert any("shard 2 could not archive its last" in text for text in fork.texts("problem"))


@pytest.mark.long
def test_an_empty_shard_without_a_primary_stays_until_it_is_archived(new_console):
    console = new_console()
    service = Wide(console, console.create("startup", "wide", shards=2))
    service.write("kept")
    service.call("POST", "/backups", {"base": True})
    pid = service.shards[1].primary()["pid"]

    service.call("POST", "/reshard", {"shards": 1})
    wait_for("the removal", lambda: "removing the empty shards" in str(service.call("GET")))
    suspend(pid)
    try:
        wait_for("the refusal", lambda: "retrying after" in str(service.call("GET")), 120)
        assert service.shards[1].dir.exists() and service.values() == ["kept"] * 3
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)

    console.wait_running(service.id)
    assert not service.shards[1].dir.exists()


@pytest.mark.long
def test_the_latest_state_has_the_writes_of_a_hung_shard(new_console):
    console = new_console()
    service = Wide(console, console.create("startup", "wide", shards=2))
    service.call("POST", "/backups", {"base": True})
    service.write("only on disk")
    suspend(service.shards[1].primary()["pid"])
    wait_for("the outage", lambda: not service.shards[1].nodes("primary"))

    done = pontoon(
        "service", "restore", "wide", "--yes", "--wait", "--dir", console.dir, timeout=250
    )
    assert "shard 1 could not archive" in done.stderr
    assert service.values() == ["only on disk"] * 3


@pytest.mark.long
def test_shards_are_upgraded_together(new_console, tmp_path):
    program, catalog = shutil.copy(BIN, tmp_path / "next"), tmp_path / "catalog.toml"
    releases = [
        f'\n[[release]]\nid = "{name}"\nname = "{name}"\nprogram = "{path}"\n'
        for name, path in (("first", BIN), ("next", program))
    ]
    catalog.write_text((REPOSITORY / "src/console/catalog.toml").read_text() + "".join(releases))
    service = Wide.create(new_console("--catalog", catalog), "hobbyist")
    service.write("kept")

    flags = ["--to", "next", "--now", "--wait", "--dir", service.console.dir]
    pontoon("service", "upgrade", "wide", *flags, timeout=280)
    for shard in service.shards:
        assert os.path.samefile(f"/proc/{shard.primary()['pid']}/exe", program)
    assert service.values() == ["kept"] * 3


@pytest.mark.long
def test_shards_change_their_plan_and_power_together(new_console):
    console = new_console()
    service = Wide.create(console, "hobbyist")
    service.write("kept")

    service.call("PATCH", body={"plan": "business"})
    wait_for("the plan", lambda: all(len(s.nodes("standby")) == 1 for s in service.shards), 300)
    console.wait_running(service.id)
    ranges = service.shards[1].command("CLUSTER", "SLOTS")
    assert [len(slots) for slots in ranges] == [4] * 4, "each has a replica endpoint"

    service.call("PATCH", body={"power": "off"})
    wait_for("the stop", lambda: not any(shard.status()["running"] for shard in service.shards))
    with pytest.raises(redis.ConnectionError):
        service.shards[2].client().ping()
    service.call("PATCH", body={"power": "on"})
    console.wait_running(service.id)
    assert service.values() == ["kept"] * 3


@pytest.mark.long
def test_the_form_creates_shards_whose_hottest_keys_are_sampled_together(new_console):
    console = new_console()
    browser = sign_in(console)
    browser.press(browser.get("/new"), "Create", name="wide", plan="hobbyist", shards="3")
    (listed,) = console.api("GET", "/services")[1]
    service = Wide(console, listed["service"]["id"])

    page = browser.get(f"/services/{service.id}").text
    assert "5461" in page and "one hash tag" in page

    with ThreadPoolExecutor() as pool:
        sample = pool.submit(service.call, "GET", "/data/hot-keys?time_limit_ms=3000")
        while not sample.done():
            service.write("hot")
    assert {key["name"] for key in sample.result()["keys"]} == set(KEYS)

    browser.press(browser.get(f"/services/{service.id}/shards"), "Change shards", shards="2")
    console.wait_running(service.id)
    assert len(service.call("GET")["shards"]) == 2 and service.values() == ["hot"] * 3
