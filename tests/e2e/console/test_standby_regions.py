"""A standby region in the console's API: on one console, on two, and beside `pontoon dev`."""

import itertools
import json
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
from test_deletion import destroy

from harness import wait_for
from regions import cluster_id, dev, digest

pytestmark = pytest.mark.separate


class Side:
    """One service of a pair, as its console shows it."""

    def __init__(self, console, service_id):
        self.console, self.id = console, service_id
        self.service = console.service(service_id)

    def api(self, method, path="", body=None, expect=200):
        status, reply = self.console.api(method, f"/services/{self.id}{path}", body)
        assert status == expect, reply
        return reply

    def refusal(self, method, path="", body=None, expect=409):
        message = self.api(method, path, body, expect)["message"]
        assert "pontoon dev" not in message and "--" not in message
        return message

    def pair(self):
        return self.api("GET")["standby"]

    def client(self):
        """A client with the password that the API returns."""
        return self.service.client(password=self.api("GET")["connection"]["password"])

    def power(self, state):
        self.api("PATCH", "", {"power": state})
        health = {"on": "running", "off": "off"}[state]

        def is_done():
            overview = self.api("GET")
            return overview["health"] == health and not overview["doing"]

        wait_for(f"the service to be {health}", is_done)

    def events(self, text):
        return [event for event in self.console.events(self.id) if text in event["text"]]

    def wait_event(self, text):
        return wait_for(f"the event {text!r}", lambda: self.events(text))[0]

    def problems(self):
        events = self.console.events(self.id)
        return [event["text"] for event in events if event["event"] in ("problem", "outage")]

    def delete(self):
        self.api("DELETE", expect=202)
        wait_for("the deletion", lambda: self.console.api("GET", f"/services/{self.id}")[0] == 404)


def request_standby(console, **fields):
    return console.api("POST", "/services", {"name": "west", "region": "us-east-1"} | fields)


def create_standby(console, **fields):
    status, created = request_standby(console, **fields)
    assert status == 201, created
    assert created["standby_of"] == fields.get("standby_of")
    console.wait_running(created["id"])
    return Side(console, created["id"])


def wait_following(source, standby):
    def is_following():
        pairs = [source.pair(), standby.pair()]
        states = [pair and (pair["role"], pair["link_up"]) for pair in pairs]
        assert states == [("source", True), ("standby", True)], pairs
        return digest(source.service) == digest(standby.service)

    wait_for("the standby to follow", is_following)


def promote_under_writes(source, standby):
    """Checks that a planned promotion keeps every acknowledged write, and copies nothing."""
    clusters = [cluster_id(side.service) for side in (source, standby)]
    client = source.client()
    start = client.incr("counter")

    def write():
        for acknowledged in itertools.count(start):
            try:
                client.incr("counter")
            except redis.ReadOnlyError:
                return acknowledged

    with ThreadPoolExecutor() as pool:
        writing = pool.submit(write)
        try:
            promoted = standby.api("POST", "/standby/promote", {})
        except BaseException:
            source.api("PATCH", "", {"power": "off"})
            raise
    assert promoted["standby"]["role"] == "source"
    assert standby.client().incr("counter") == writing.result() + 1

    wait_following(standby, source)
    assert [cluster_id(side.service) for side in (source, standby)] == clusters


@pytest.mark.long_lease
def test_a_pair_on_one_console(new_console):
    console = new_console()
    east = Side(console, console.create("startup", "east"))
    east.client().set("early", 1)
    assert east.pair() is None
    assert "not paired" in east.refusal("POST", "/standby/promote", {})

    for fields, text in [
        ({"plan": "hobbyist"}, "needs as much as its source"),
        ({"workload": "cache"}, "from its source; omit them"),
        ({"shards": 2}, "as many shards as its source"),
        ({"standby_invitation": "{}"}, "not both"),
        ({"standby_of": " "}, "standby_of is empty"),
    ]:
        status, refused = request_standby(console, **{"standby_of": east.id} | fields)
        assert (status, text in refused["message"]) == (422, True), refused
    assert east.pair() is None

    west = create_standby(console, standby_of=east.id)
    wait_following(east, west)
    assert west.api("GET")["service"]["plan"] == "startup"
    assert west.client().get("early") == b"1"
    pair = east.pair()
    assert (pair["peer_service"], pair["generation"], pair["problem"]) == (west.id, 1, None)
    assert pair["peer"].endswith(f":{west.service.port()}")
    metrics = console.request("GET", "/metrics")[1]
    assert f'pontoon_service_standby_link_up{{service="{east.id}"}} 1' in metrics
    assert f'pontoon_service_standby_lag_seconds{{service="{west.id}"}} ' in metrics

    assert "already has a standby" in request_standby(console, standby_of=east.id)[1]["message"]
    assert "already has a standby" in east.refusal("POST", "/standby/invitation")
    assert "is a standby itself" in west.refusal("POST", "/standby/invitation")
    assert f"region {west.id}; delete or promote" in east.refusal("DELETE")
    assert "resync its standby" in east.refusal("POST", "/standby/resync")
    assert "first detach its source" in west.refusal("POST", "/standby/detach")
    assert "fork it" in west.refusal("POST", "/restore", {})
    assert "as much as its source" in west.refusal("PATCH", "", {"plan": "hobbyist"}, 422)
    for method, path, body in [
        ("PATCH", "/settings", {"settings": {"timeout": "900"}}),
        ("POST", "/users", {"name": "app", "preset": "all"}),
        ("POST", "/password", {}),
        ("POST", "/reshard", {"shards": 2}),
    ]:
        assert f"from its source {east.id}" in west.refusal(method, path, body)

    # The standby's URI follows a rotation.
    password = east.api("POST", "/password", {})["connection"]["password"]
    wait_for("the new password", lambda: west.api("GET")["connection"]["password"] == password)

    promote_under_writes(east, west)
    assert (west.api("GET")["standby_of"], east.api("GET")["standby_of"]) == (east.id, None)
    assert west.events("planned promotion")[0]["by"]
    assert east.events("so this service is its standby")
    west.api("PATCH", "/settings", {"settings": {"timeout": "900"}})
    assert "delete or promote" in west.refusal("DELETE")

    replaced = cluster_id(east.service)
    east.api("POST", "/standby/resync", expect=202)
    assert replaced in east.wait_event("replaced with a new copy from")["text"]
    wait_following(west, east)
    assert east.pair()["unreplicated"] is None
    assert east.problems() == west.problems() == []

    east.delete()
    assert west.pair() is None
    wait_for("the nodes to detach", lambda: "region_role:none" in west.service.command("INFO"))
    west.delete()


@pytest.mark.long_lease
def test_a_drill_with_two_consoles(new_console):
    consoles = [new_console(), new_console()]
    east = Side(consoles[0], consoles[0].create("hobbyist", "east"))
    east.client().set("replicated", 1)

    invitation = east.api("POST", "/standby/invitation")["invitation"]
    secrets = json.loads(invitation)
    secrets = [secrets["password"], secrets["link"]["key"].splitlines()[1]]
    status, refused = request_standby(consoles[1], standby_invitation=invitation[:-20])
    assert (status, "not an invitation" in refused["message"]) == (422, True)

    west = create_standby(consoles[1], standby_invitation=invitation)
    wait_following(east, west)
    assert west.api("GET")["service"]["plan"] == "hobbyist"
    assert west.pair()["peer_service"] is None
    assert "that this console does not run" in east.refusal("DELETE")

    # The source and its console are lost, with a write that the standby lacks.
    west.power("off")
    east.client().set("lost", 1)
    east.console.stop()
    west.power("on")
    assert "link is down" in west.wait_event("standby region is over 10 s behind")["text"]
    pair = west.pair()
    assert not pair["link_up"] and pair["lag_seconds"] > 10 and pair["current_at"]

    pair = west.api("POST", "/standby/promote", {"force": True})["standby"]
    assert (pair["generation"], pair["current_at"]) == (2, None)
    assert "an old source that is still running accepts writes" in pair["problem"]
    assert west.events("forced promotion")[0]["severity"] == "warning"
    assert west.client().mget("replicated", "lost") == [b"1", None]
    west.client().set("later", 1)

    # The old source returns, gives way, and gets a new copy.
    replaced = cluster_id(east.service)
    east.console.start()
    assert replaced in east.wait_event("to recover them, fork")["text"]
    wait_following(west, east)
    assert east.client().mget("later", "lost") == [b"1", None]

    timeline = east.pair()["unreplicated"]["timeline"]
    fork = {"name": "lost", "plan": "hobbyist", "timeline": timeline}
    fork = Side(east.console, east.api("POST", "/fork", fork, 201)["service"]["id"])
    east.console.wait_running(fork.id)
    assert fork.client().mget("later", "lost") == [None, b"1"]
    assert fork.pair() is None and fork.client().set("writable", 1)

    east.api("POST", "/backups", {})
    timelines = {backup["timeline"] for backup in east.api("GET", "/backups")}
    assert timelines == {replaced, cluster_id(east.service)}

    promote_under_writes(west, east)
    for console in consoles:
        shown = json.dumps([refused, console.api("GET", "/events?count=100")])
        shown += console.log.read_text() + json.dumps(west.api("GET", "?connection=false"))
        assert not any(secret in shown for secret in secrets)
        assert "pontoon dev" not in shown

    # The source's console cannot know that the standby is gone.
    west.delete()
    east.refusal("DELETE")
    assert east.api("POST", "/standby/detach")["standby"] is None
    east.delete()


@pytest.mark.long
@pytest.mark.long_lease
def test_a_password_that_another_console_rotates(new_console):
    consoles = [new_console(), new_console()]
    east = Side(consoles[0], consoles[0].create("hobbyist", "east"))
    invitation = east.api("POST", "/standby/invitation")["invitation"]
    west = create_standby(consoles[1], standby_invitation=invitation)

    def rotate(side):
        old = side.api("GET")["connection"]["password"]
        new = side.api("POST", "/password", {"overlap_s": 0})["connection"]["password"]
        wait_for("the old password to expire", lambda: not accepts(side, old))
        return new

    def accepts(side, password):
        try:
            return side.service.client(password=password).ping()
        except redis.AuthenticationError:
            return False

    password = rotate(east)
    west.wait_event("has revoked the password")
    assert "does not accept" in west.refusal("PUT", "/standby/password", {"password": "x"}, 422)
    west.api("PUT", "/standby/password", {"password": password}, 204)
    wait_for("the URI", lambda: west.api("GET")["connection"]["password"] == password)
    assert west.pair()["problem"] is None

    # A promotion neither revives the revoked password nor revokes the one that clients use.
    revoked, password = password, rotate(east)
    west.api("POST", "/standby/promote", {})
    assert accepts(west, password) and not accepts(west, revoked)
    wait_for("a valid URI", lambda: accepts(west, west.api("GET")["connection"]["password"]))

    rotate(west)
    wait_for("the other console's password to expire", lambda: not accepts(west, password))


@pytest.mark.long
def test_a_restored_source_and_a_failover_of_the_standby(new_console):
    console = new_console()
    east = Side(console, console.create("premium", "east"))
    west = create_standby(console, standby_of=east.id)
    east.client().set("kept", 1)
    index = east.api("POST", "/backups", {"base": True})[0]["last"]
    east.client().set("undone", 1)
    wait_following(east, west)

    west.service.kill_primary()
    west.wait_event("is the primary")
    console.wait_running(west.id)
    wait_following(east, west)

    assert "until you resync" in east.api("POST", "/restore", {"index": index}, 202)["warning"]
    east.wait_event("this service was restored")
    assert "resync the standby" in west.wait_event("the source was restored")["text"]
    assert "force the promotion" in west.refusal("POST", "/standby/promote", {})
    east.refusal("DELETE")
    assert not east.events("new copy") and not east.events("pontoon dev")

    west.api("POST", "/standby/resync", expect=202)
    wait_following(east, west)
    console.wait_running(west.id)
    assert west.client().mget("kept", "undone") == [b"1", None]
    west.wait_event("resolved: the source was restored")
    wait_for(
        "a full backup of the copy",
        lambda: west.api("GET", "/backups")[-1]["timeline"] == cluster_id(west.service),
    )

    # An old source that stays off can be deleted once its standby has been promoted.
    east.power("off")
    west.api("POST", "/standby/promote", {"force": True})
    east.delete()
    assert west.pair() is None


@pytest.mark.long
@pytest.mark.long_lease
@pytest.mark.broken_disk
def test_a_standby_that_loses_its_disk_stays_read_only(new_console):
    console = new_console()
    east = Side(console, console.create("hobbyist", "east"))
    east.client().set("archived", 1)
    west = create_standby(console, standby_of=east.id)
    west.api("POST", "/backups", {"base": True})

    fork = west.api("POST", "/fork", {"name": "fork", "plan": "hobbyist"}, 201)
    fork = Side(console, fork["service"]["id"])
    console.wait_running(fork.id)
    assert fork.client().incr("archived") == 2
    assert (fork.pair(), fork.api("GET")["standby_of"]) == (None, None)

    destroy(west.service.status()["nodes"])
    east.client().set("later", 1)
    west.wait_event("the disks of this standby region are lost")
    assert west.pair()["role"] == "standby"

    (option,) = wait_for("the recovery options", lambda: west.api("GET")["left"])
    west.api("POST", "/recover", {"confirm": option["confirm"]}, 202)
    wait_following(east, west)
    assert west.client().get("later") == b"1"

    # The backup store has the replaced data, so the supervisor's own archive is deleted.
    west.wait_event("to recover them, fork")
    wait_for("the deletion", lambda: not list(west.service.dir.glob("unreplicated*")))


@pytest.mark.long
@pytest.mark.long_lease
def test_a_full_standby_follows_again_with_a_larger_plan(new_console):
    console = new_console()
    east = Side(console, console.create("hobbyist", "east"))
    # Only with an invitation can the source grow first.
    invited = east.api("POST", "/standby/invitation")
    west = create_standby(console, standby_invitation=invited["invitation"])
    wait_following(east, west)
    assert "standby region needs" in str(east.api("GET", "/plan-change?plan=hobbyist-1"))
    east.api("PATCH", "", {"plan": "hobbyist-1"})
    console.wait_running(east.id)
    wait_following(east, west)
    for side in east, west:
        side.wait_event("the standby has less memory than its source")
        assert "less memory" in side.pair()["warning"]

    client = east.client()
    for number in range(300):
        client.set(f"key:{number}", b"x" * 1_000_000)
    assert "change the standby's plan" in west.wait_event("memory is full")["text"]

    west.api("PATCH", "", {"plan": "hobbyist-1"})
    west.wait_event("resolved: the standby's memory is full")
    wait_following(east, west)


@pytest.mark.long
def test_an_invitation_is_subject_to_the_outbound_list(new_console):
    console = new_console()
    east = Side(console, console.create("hobbyist", "east"))
    invitation = east.api("POST", "/standby/invitation")["invitation"]

    restricted = new_console("--allow-outbound", f"127.0.0.1:{console.port}")
    west = Side(restricted, request_standby(restricted, standby_invitation=invitation)[1]["id"])
    assert "is not allowed" in wait_for("the problem", lambda: west.pair()["problem"])
    assert east.pair() is None


@pytest.mark.long
@pytest.mark.long_lease
def test_a_console_pairs_with_pontoon_dev(new_console, new_cluster, tmp_path):
    console = new_console()
    source = new_cluster("hobbyist", "--memory", "200")
    source.client().set("key", 1)
    dev("invite", source, "--out", tmp_path / "first.json")
    invitation = (tmp_path / "first.json").read_text()

    # A standby waits for its source, and can be deleted meanwhile.
    source.stop()
    waiting = Side(console, request_standby(console, standby_invitation=invitation)[1]["id"])
    assert "cannot copy" in wait_for("the problem", lambda: waiting.pair()["problem"])
    assert "no copy yet" in waiting.refusal("POST", "/standby/promote", {"force": True})
    waiting.delete()

    source.start()
    west = create_standby(console, standby_invitation=invitation)
    dev("detach", source, "--yes")
    west.api("POST", "/standby/promote", {"force": True})
    west.api("POST", "/standby/detach")

    file = tmp_path / "second.json"
    file.write_text(west.api("POST", "/standby/invitation")["invitation"])
    standby = new_cluster("hobbyist", "--standby-of", file)
    assert standby.client().get("key") == b"1"
    wait_for("the link", lambda: (west.pair() or {}).get("link_up"))
