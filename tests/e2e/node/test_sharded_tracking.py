"""CLIENT TRACKING covers all shards in each of its modes."""

import os
import signal
import time

import pytest

from harness import wait_for
from resp import CLOSED, Resp3, encode
from shards import KEYS, Sharded

pytestmark = [pytest.mark.quiet, pytest.mark.long_lease]

CHANNEL = "__redis__:invalidate"


@pytest.fixture(scope="module")
def service(tmp_path_factory):
    sharded = Sharded(
        tmp_path_factory.mktemp("shards") / "service", "hobbyist", 3, ["--unrestricted"]
    )
    try:
        sharded.start()
        # Until shard 0 feeds the others, it replaces its sessions there instead of changing them.
        with Resp3(sharded.shards[0]) as subscriber:
            subscriber.call("SUBSCRIBE", "fed")
            clients = [shard.client() for shard in sharded.shards]
            wait_for("the feeds", lambda: all(client.pubsub_channels() for client in clients))
        yield sharded
    finally:
        sharded.stop()


@pytest.fixture
def tracker(service):
    with Resp3(service.shards[0]) as tracker:
        yield tracker


def invalidated(tracker):
    """The keys that have been invalidated so far, with "*" for all keys."""
    keys = []
    # A shard's invalidations precede its second reply, however slow it is.
    for request in [["DEL", *(f"{{{key}}}absent" for key in KEYS)]] * 2 + [["DEL", "{b}absent"]]:
        tracker.send(*request)
        keys += [key for _, some in iter(tracker.reply, ":0") for key in some or ["*"]]
    return sorted(keys)


def track(tracker, *options):
    """Changes the options. A shard that is slow to follow them invalidates all keys."""
    tracker.send("CLIENT", "TRACKING", *options)
    assert all(push == ["invalidate", None] for push in iter(tracker.reply, "+OK"))
    assert set(invalidated(tracker)) <= {"*"}


def change(service, keys=KEYS):
    client = service.shards[1].client()
    client.mset(dict.fromkeys(keys, "new"))
    # The reply does not wait until every shard has applied its part, but a read of the key does.
    return len(keys) == 1 or all(client.get(key) for key in keys)


def test_broadcasts_come_from_every_shard_once(service, tracker):
    track(tracker, "ON", "BCAST", "PREFIX", "a", "PREFIX", "b")
    tracker.call("MGET", *KEYS)
    change(service)
    assert invalidated(tracker) == ["a", "b"]

    track(tracker, "ON", "BCAST", "PREFIX", "d", "NOLOOP")
    assert [tracker.call("SET", key, "own") for key in KEYS] == ["+OK"] * 3
    change(service)
    assert invalidated(tracker) == sorted(KEYS)

    track(tracker, "OFF")
    change(service)
    assert invalidated(tracker) == []


@pytest.mark.parametrize("how", ["pipeline", "transaction"])
def test_noloop_tracks_a_key_that_is_read_after_its_change(service, tracker, how):
    track(tracker, "ON", "NOLOOP")
    assert tracker.call("SET", KEYS[2], "first") == "+OK"
    requests = [["SET", key, "own"] for key in KEYS * 2] + [["GET", key] for key in KEYS]
    if how == "transaction":
        requests = [["MULTI"], *requests, ["EXEC"]]
    tracker.write(b"".join(encode(*request) for request in requests))
    assert [tracker.reply() for _ in requests][-1][-3:] in ("own", ["own"] * 3)

    change(service)
    assert invalidated(tracker) == sorted(KEYS)


def test_broadcasts_of_every_shard_omit_forbidden_keys(service, tracker):
    user = ["reader", "on", ">password", "+@all", "~a", "~*absent"]
    service.shards[0].client().execute_command("ACL", "SETUSER", *user)
    wait_for("the user", lambda: all("reader" in s.client().acl_users() for s in service.shards))
    assert tracker.call("AUTH", "reader", "password") == "+OK"

    track(tracker, "ON", "BCAST")
    change(service)
    assert invalidated(tracker) == ["a"]


@pytest.mark.parametrize(("mode", "choice", "key"), [("OPTIN", "YES", "a"), ("OPTOUT", "NO", "d")])
def test_client_caching_applies_to_one_read(service, tracker, mode, choice, key):
    tracker.call("MGET", *KEYS)
    track(tracker, "ON", mode)
    tracker.call("CLIENT", "CACHING", choice)
    tracker.call("GET", "a")
    tracker.call("GET", "d")
    change(service)
    assert invalidated(tracker) == [key]


@pytest.mark.parametrize("mode", [[], ["BCAST"]], ids=["reads", "broadcast"])
def test_invalidations_are_redirected_to_another_shard(service, tracker, mode):
    with Resp3(service.shards[1]) as target:
        identity = int(target.call("CLIENT", "ID")[1:])
        target.call("HELLO", 2)
        target.call("SUBSCRIBE", CHANNEL)
        tracker.call("HELLO", 2)
        redirect = ["CLIENT", "TRACKING", "ON", *mode, "REDIRECT"]
        # The target is taken on trust while its shard is slow.
        wait_for("a refusal", lambda: "not exist" in tracker.call(*redirect, identity + 1_000_000))
        track(tracker, "OFF")
        track(tracker, "ON", *mode, "REDIRECT", identity)
        messages = (push for push in iter(target.reply, CLOSED) if push[2] is not None)

        for key in KEYS:
            tracker.call("GET", key)
            change(service, [key])
            assert next(messages) == ["message", CHANNEL, [key]]

        tracker.call("HELLO", 3)
        tracker.call("GET", "a")
        assert service.client().client_kill_filter(_id=identity) == 1

    change(service, ["a"])
    assert tracker.reply() == ["tracking-redir-broken", f":{identity}"]


@pytest.mark.long
def test_a_ping_follows_the_invalidations_of_other_shards(service, tracker):
    track(tracker, "ON")
    for _ in range(10):
        tracker.call("GET", "a")
        change(service, ["a"])
        started = time.monotonic()
        replies = [tracker.call("PING"), tracker.reply()]
        # PING waits for at most 250 ms.
        assert replies == [["invalidate", ["a"]], "+PONG"] or time.monotonic() - started > 0.25


def test_broadcasts_resume_with_an_empty_cache_after_a_crash(service, tracker):
    track(tracker, "ON", "BCAST")
    os.kill(service.shards[2].primary()["pid"], signal.SIGKILL)
    assert tracker.reply() == ["invalidate", None]

    # This write is reported either by its key, or as a part of the gap.
    wait_for("the shard", lambda: change(service, ["a"]))
    assert tracker.reply() in (["invalidate", None], ["invalidate", ["a"]])
    wait_for("a broadcast", lambda: change(service, ["a"]) and "a" in invalidated(tracker))
