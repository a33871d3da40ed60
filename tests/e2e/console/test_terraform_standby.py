"""Terraform creates a pair of regions, ignores promotions, and destroys a pair only as a whole."""

import pytest

from harness import stop_process, wait_for
from opentofu import Workspace, client_of, service_ids, tofu_binary

pytestmark = [pytest.mark.downloads(install=tofu_binary), pytest.mark.separate]

EAST = """
resource "pontoon_service" "east" {
  name       = "east"
  plan       = "hobbyist"
  settings   = { timeout = "5m" }
  allow_list = ["127.0.0.0/8", "::1"]
}

resource "pontoon_user" "app" {
  service_id = pontoon_service.east.id
  name       = "app"
  keys       = ["old:*"]
}
"""
WEST = """
resource "pontoon_service" "west" {
  name       = "west"
  plan       = "hobbyist"
  region     = "eu-central-1"
  standby_of = pontoon_service.east.id
}
"""
INVITED_WEST = """
resource "pontoon_standby_invitation" "west" { service_id = pontoon_service.east.id }

resource "pontoon_service" "west" {
  provider           = pontoon.west
  name               = "west"
  plan               = "hobbyist"
  standby_invitation = pontoon_standby_invitation.west.invitation
}
"""
CHANGED_EAST = EAST.replace("5m", "7m").replace("old:", "new:")
INDEPENDENT_WEST = WEST.replace("standby_of = pontoon_service.east.id", "")


class Side:
    """A service in Terraform's state, and its console."""

    def __init__(self, tofu, console, name):
        self.console, self.state = console, tofu.resources()[f"pontoon_service.{name}"]
        self.id = self.state["id"]

    def api(self, method, path="", body=None):
        status, reply = self.console.api(method, f"/services/{self.id}{path}", body)
        assert status < 300, reply
        return reply

    def wait_linked(self, role):
        def is_linked():
            overview = self.api("GET")
            pair = overview["standby"] or {}
            return overview["health"] == "running" and pair.get("role") == role and pair["link_up"]

        wait_for(f"{self.state['name']} to be a linked {role}", is_linked, 120)

    def timeout(self):
        return next(s["value"] for s in self.api("GET", "/settings") if s["name"] == "timeout")

    def take_over_from(self, old, force=False):
        self.api("POST", "/standby/promote", {"force": force})
        self.wait_linked("source")
        old.wait_linked("standby")


def create_pair(tmp_path, console, configuration, west_console=None):
    tofu = Workspace(tmp_path / "tofu", console)
    if west_console:
        (tofu.dir / "west.tf").write_text(f"""
            provider "pontoon" {{
              alias = "west"
              url   = "https://localhost:{west_console.port}"
              ca    = file("{west_console.dir}/ca.pem")
              token = file("{west_console.dir}/token")
            }}
        """)
    tofu.write(configuration)
    output = tofu.apply()
    return tofu, Side(tofu, console, "east"), Side(tofu, west_console or console, "west"), output


def app_client(tofu, side):
    password = tofu.resources()["pontoon_user.app"]["password"]
    return client_of(side.state, username="app", password=password)


def test_a_promotion_causes_no_drift_and_changes_reach_the_new_source(new_console, tmp_path):
    console = new_console()
    tofu, east, west, _ = create_pair(tmp_path, console, EAST + WEST)
    assert west.state["standby_role"] == "standby"
    west.take_over_from(east)
    tofu.assert_settled()

    tofu.write(CHANGED_EAST + WEST)
    assert "0 added, 2 changed, 0 destroyed" in tofu.apply()
    assert west.timeout() == "420" and app_client(tofu, west).set("new:key", "x")
    tofu.assert_settled()

    # A plan of the whole pair's destruction gives a later run no permission.
    tofu.run("plan", "-destroy", "-out=saved")
    output = tofu.apply("-destroy", "-target=pontoon_service.west", status=1)
    assert "cannot be destroyed without it" in output
    west.wait_linked("source")

    assert "3 destroyed" in tofu.apply("-destroy")
    assert service_ids(console) == []


@pytest.mark.long_lease
def test_a_change_of_shards_reaches_whichever_service_is_the_source(new_console, tmp_path):
    def with_shards(count):
        return EAST.replace('"hobbyist"', f'"hobbyist"\n  shards = {count}') + WEST

    tofu, east, west, _ = create_pair(tmp_path, new_console(), with_shards(2))
    assert west.state["shards"] == 2
    west.take_over_from(east)

    tofu.write(with_shards(3))
    assert "0 added, 1 changed, 0 destroyed" in tofu.apply()
    assert [len(side.api("GET")["shards"]) for side in (east, west)] == [3, 3]
    tofu.assert_settled()

    tofu.write(with_shards(3).replace("standby_of =", "shards = 2\n  standby_of ="))
    assert "declare shards only for" in " ".join(tofu.apply(status=1).split())
    assert [len(side.api("GET")["shards"]) for side in (east, west)] == [3, 3]


@pytest.mark.long
def test_no_plan_destroys_the_only_source(new_console, tmp_path):
    console = new_console()
    tofu, east, west, _ = create_pair(tmp_path, console, EAST + WEST)
    tofu.assert_settled()

    tofu.write(INDEPENDENT_WEST)
    assert "cannot be destroyed without it" in tofu.apply(status=1)
    assert app_client(tofu, east).set("old:key", "x")

    tofu.write(EAST + WEST.replace("}", 'settings = { timeout = "1m" }\n}'))
    assert "gets its settings from its source" in tofu.run("plan", status=1)

    tofu.write(EAST + WEST.replace("eu-central-1", "us-east-1"))
    assert "1 added, 0 changed, 1 destroyed" in tofu.apply()
    west = Side(tofu, console, "west")
    west.take_over_from(east)
    output = tofu.run("plan", "-replace=pontoon_service.east", status=1)
    assert "may hold the only copy of its data" in output

    tofu.run("state", "rm", "pontoon_service.west")
    tofu.run("import", "pontoon_service.west", west.id)
    tofu.assert_settled()

    east.take_over_from(west)
    tofu.assert_settled()
    assert "3 destroyed" in tofu.apply("-destroy")
    assert service_ids(console) == []


@pytest.mark.long
def test_a_forced_promotion_causes_no_drift(new_console, tmp_path):
    console = new_console()
    tofu, east, west, _ = create_pair(tmp_path, console, EAST + WEST)
    wait_for("the user's replication", lambda: len(west.api("GET", "/users")) == 2)
    tofu.write(EAST.replace('"hobbyist"', '"hobbyist"\npowered_on = false') + WEST)
    tofu.apply()
    west.api("POST", "/standby/promote", {"force": True})
    tofu.assert_settled()

    tofu.write(CHANGED_EAST.replace('"hobbyist"', '"hobbyist"\npowered_on = false') + WEST)
    assert "0 added, 2 changed, 0 destroyed" in tofu.apply()
    assert west.timeout() == "420" and east.api("GET")["health"] == "off"

    tofu.write(CHANGED_EAST + WEST)
    tofu.apply()
    east.wait_linked("standby")
    tofu.assert_settled()

    # The new source outlives the old one, with the settings that were declared there.
    tofu.write(INDEPENDENT_WEST)
    assert "0 added, 0 changed, 2 destroyed" in tofu.apply()
    assert service_ids(console) == [west.id] and west.timeout() == "420"
    tofu.assert_settled()


@pytest.mark.long
@pytest.mark.parametrize("last_source", ["east", "west"])
def test_a_standby_on_another_console(new_console, tmp_path, last_source):
    consoles = new_console(), new_console()
    tofu, east, west, output = create_pair(tmp_path, consoles[0], EAST + INVITED_WEST, consoles[1])
    invitation = tofu.resources()["pontoon_standby_invitation.west"]["invitation"]
    assert invitation not in output + tofu.run("show")
    tofu.assert_settled()

    west.take_over_from(east)
    tofu.assert_settled()
    assert app_client(tofu, west).set("old:key", "x")

    for changed in EAST.replace("5m", "7m"), EAST.replace("old:", "new:"):
        tofu.write(changed + INVITED_WEST)
        assert "make the change there, or promote" in tofu.apply(status=1)
    tofu.write(EAST + INVITED_WEST)
    tofu.assert_settled()
    output = tofu.apply("-destroy", "-target=pontoon_service.west", status=1)
    assert "cannot be destroyed without it" in output

    if last_source == "east":
        east.take_over_from(west)
        output = tofu.apply("-replace=pontoon_standby_invitation.west")
        assert "2 added, 0 changed, 2 destroyed" in output

    tofu.run("plan", "-destroy", "-out=saved")
    assert "4 destroyed" in tofu.apply("saved")
    assert [service_ids(console) for console in consoles] == [[], []]


@pytest.mark.long
def test_a_pair_outlives_its_invitation_and_a_standby_its_source(new_console, tmp_path):
    consoles = new_console(), new_console()
    tofu, east, west, _ = create_pair(tmp_path, consoles[0], EAST + INVITED_WEST, consoles[1])
    lines = INVITED_WEST.splitlines()
    only_west = "\n".join(line for line in lines if "pontoon_standby_invitation" not in line)

    tofu.write(EAST)
    assert "2 destroyed" in tofu.apply()
    assert east.api("GET")["standby"] is None
    tofu.write(EAST + INVITED_WEST)
    tofu.apply()
    west = Side(tofu, consoles[1], "west")

    stop_process(consoles[0].process)
    tofu.write(EAST + INVITED_WEST.replace('= "west"', '= "renamed"'))
    assert "1 changed" in tofu.apply("-target=pontoon_service.west", "-refresh=false")
    consoles[0].start()

    tofu.write(EAST + only_west)
    assert "1 changed, 1 destroyed" in tofu.apply()
    tofu.write(only_west)
    assert "cannot be destroyed without it" in tofu.run("plan", status=1)

    west.take_over_from(east)
    assert "0 changed, 2 destroyed" in tofu.apply()
    assert service_ids(consoles[0]) == [] and west.timeout() == "300"
    tofu.assert_settled()


@pytest.mark.long
def test_an_unused_invitation_is_revoked(new_console, tmp_path):
    console = new_console()
    tofu = Workspace(tmp_path / "tofu", console)
    invitation = INVITED_WEST.splitlines()[1]

    def is_inviting():
        standby = {"name": "local", "standby_of": service_ids(console)[0]}
        return {204: False, 409: True}[console.api("POST", "/service-checks", standby)[0]]

    for configuration in invitation, invitation.replace("west", "renamed"):
        tofu.write(EAST + configuration)
        tofu.apply()
        assert is_inviting()

    tofu.write(EAST)
    tofu.apply()
    assert not is_inviting()
