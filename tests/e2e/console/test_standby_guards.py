"""A console refuses what would weaken a pair, and lets an operator resume a suspended source."""

import pytest
import redis
from test_standby_pages import new_browser, pytestmark  # noqa: F401
from test_standby_regions import Side, create_standby, request_standby, wait_following

from harness import wait_for
from regions import cluster_id


def invite(source):
    return source.api("POST", "/standby/invitation")["invitation"]


@pytest.mark.long
def test_a_used_invitation_creates_no_second_service(new_console):
    console = new_console()
    east = Side(console, console.create("hobbyist", "east"))
    invitation = invite(east)

    replies = [request_standby(console, standby_invitation=invitation) for _ in range(2)]
    assert [status for status, _ in replies] == [201, 409]
    wait_following(east, Side(console, replies[0][1]["id"]))

    status, reply = request_standby(console, standby_invitation=invitation)
    assert status == 409 and "has been used" in reply["message"]


@pytest.mark.long
def test_a_source_grows_only_after_its_standby(new_console):
    console = new_console()
    east = Side(console, console.create("hobbyist", "east"))
    west = create_standby(console, standby_of=east.id)
    wait_following(east, west)

    larger = {"plan": "hobbyist-1"}
    assert "change the standby's plan first" in east.refusal("PATCH", "", larger)
    west.api("PATCH", "", larger)
    east.api("PATCH", "", larger)


@pytest.mark.long
def test_a_resync_does_not_suggest_that_disks_are_lost(new_console):
    console = new_console()
    east = Side(console, console.create("hobbyist", "east"))
    west = create_standby(console, standby_of=east.id)
    wait_following(east, west)
    old_id = cluster_id(west.service)
    problems = set()

    west.api("POST", "/standby/resync", expect=202)

    def follows_again():
        pair = west.pair()
        problems.add(pair["problem"] or "")
        return pair["link_up"] and cluster_id(west.service) != old_id

    wait_for("the new copy", follows_again)
    assert [text for text in problems if "are lost" in text] == []


@pytest.mark.long
def test_a_suspended_source_is_resumed_on_its_page(new_console, new_browser):  # noqa: F811
    console = new_console()
    east = Side(console, console.create("hobbyist", "east"))
    west = create_standby(console, standby_of=east.id)
    wait_following(east, west)
    west.power("off")
    east.power("off")
    east.power("on")
    with pytest.raises(redis.ReadOnlyError):
        east.client().set("key", "value")

    me = new_browser(console)
    me.go(f"/services/{east.id}/standby")
    me.sees("This service refuses writes until it reaches its standby region", "#now")
    me.sees("Source: refuses writes", "#standby")
    me.audit("suspended")
    me.follow("Promote by force")
    me.audit("resume")
    me.confirm("east", "Accept writes")
    me.sees("east accepts writes again")
    assert east.client().set("key", "value")

    west.power("on")
    wait_following(east, west)
    wait_for("the event", lambda: east.events("writes resumed"))
