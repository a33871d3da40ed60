"""CLIENT TRACKING covers all shards in each of its modes."""

import os
import signal

import pytest

from harness import wait_for
from resp import Resp3
from shards import KEYS, Sharded

pytestmark = pytest.mark.quiet

CHANNEL = "__redis__:invalidate"


@pytest.fixture(scope="module")
def service(tmp_path_factory):
    sharded = Sharded(
        tmp_path_factory.mktemp("shards") / "service", "hobbyist", 3, ["--unrestricted"]
    )
    try:
        sharded.start()
        yield sharded
    finally:
        sharded.stop()


@pytest.fixture
def tracker(service):
    with Resp3(service.shards[0]) as tracker:
        yield tracker


def invalidated(tracker):
    """The keys of the invalidations that precede the reply to a PING, with "*" for all keys."""
    tracker.send("PING")
    return sorted(key for _, keys in iter(tracker.reply, "+PONG") for key in keys or ["*"])


def change(service, keys=KEYS):
    return service.shards[1].client().mset(dict.fromkeys(keys, "new"))


def test_broadcasts_come_from_every_shard_once(service, tracker):
    assert tracker.call("CLIENT", "TRACKING", "ON", "BCAST", "PREFIX", "a", "PREFIX", "b") == "+OK"
    tracker.call("MGET", *KEYS)
    change(service)
    assert invalidated(tracker) == ["a", "b"]

    assert tracker.call("CLIENT", "TRACKING", "ON", "BCAST", "PREFIX", "d", "NOLOOP") == "+OK"
    assert [tracker.call("SET", key, "own") for key in KEYS] == ["+OK"] * 3
    change(service)
    assert invalidated(tracker) == sorted(KEYS)

    assert tracker.call("CLIENT", "TRACKING", "OFF") == "+OK"
    change(service)
    assert invalidated(tracker) == []


@pytest.mark.parametrize(("mode", "choice", "key"), [("OPTIN", "YES", "a"), ("OPTOUT", "NO", "d")])
def test_client_caching_applies_to_one_read(service, tracker, mode, choice, key):
    tracker.call("MGET", *KEYS)
    tracker.call("CLIENT", "TRACKING", "ON", mode)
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
        assert "does not exist" in tracker.call(*redirect, identity + 1_000_000)
        assert tracker.call(*redirect, identity) == "+OK"

        for key in KEYS:
            tracker.call("GET", key)
            change(service, [key])
            assert target.reply() == ["message", CHANNEL, [key]]

        tracker.call("HELLO", 3)
        tracker.call("GET", "a")
        assert service.client().client_kill_filter(_id=identity) == 1

    change(service, ["a"])
    assert tracker.reply() == ["tracking-redir-broken", f":{identity}"]


def test_broadcasts_resume_with_an_empty_cache_after_a_crash(service, tracker):
    tracker.call("CLIENT", "TRACKING", "ON", "BCAST")
    os.kill(service.shards[2].primary()["pid"], signal.SIGKILL)
    assert tracker.reply() == ["invalidate", None]

    # This write is reported either by its key, or as a part of the gap.
    wait_for("the shard", lambda: change(service, ["a"]))
    assert tracker.reply() in (["invalidate", None], ["invalidate", ["a"]])
    wait_for("a broadcast", lambda: change(service, ["a"]) and "a" in invalidated(tracker))
