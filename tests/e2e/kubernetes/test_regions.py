"""A standby region between two caches: following, promotions, the old source's return, and limits.

The caches of a pair share only the content of the invitation, as those of two clusters do.
"""

import json

import pytest
import redis

from kube.api import ApiError, wait_for
from kube.caches import column
from kube.layout import PLANE_IP
from kube.writer import model_of
from regions import dev, wait_problem

INVITATION = "invitation.json"


def region(cache):
    return cache.status()["region"]


def invitation_of(source):
    name = wait_for("the invitation", lambda: region(source)["invitationSecret"])
    return source.namespace.secret(name)[INVITATION]


def new_standby(source, namespace, plan="startup", **spec):
    namespace.put_secret("invitation", {INVITATION: invitation_of(source)})
    return namespace.new_cache("west", plan, region={"invitationSecret": "invitation"}, **spec)


def wait_following(source, standby, generation):
    for cache, role in (standby, "standby"), (source, "source"):
        expected = {"role": role, "generation": generation, "link": "up"}
        cache.wait_ready(lambda status, e=expected: status["region"].items() >= e.items())
        assert cache.condition("Replicating")["status"] == "True"


def new_pair(namespace, far, **spec):
    east = namespace.new_cache("east", "startup", region={"invite": True}, **spec)
    west = new_standby(east, far)
    wait_following(east, west, 1)
    return east, west


def wait_answer(cache, value):
    """Returns the error of the request with this value, if it has one."""
    wait_for("the answer", lambda: region(cache)["request"]["value"] == value)
    return region(cache)["request"].get("error")


def ask(cache, action):
    return wait_answer(cache, cache.request(action))


def annotate(cache, action, value):
    annotations = {f"pontoon.dev/{action}": value}
    cache.namespace.patch("caches", cache.name, {"metadata": {"annotations": annotations}})


def wait_value(cache, key, value):
    wait_for(f"{key} at {cache.name}", lambda: cache.command("GET", key) == value)


def wait_message(cache, text):
    wait_for(f"the message {text!r}", lambda: text in cache.status()["message"])


def assert_read_only(cache):
    cache.wait_routed()
    with cache.client() as client, pytest.raises(redis.ReadOnlyError):
        client.set("refused", 1)


def assert_protected(cache):
    with pytest.raises(ApiError, match="is the source of a standby region"):
        cache.namespace.delete("caches", cache.name)
    assert "deletionTimestamp" not in cache.resource()["metadata"]


def set_stopped(cache, stopped):
    cache.change(stopped=stopped)
    if stopped:
        wait_for("the pods to stop", lambda: not cache.pods())


def leave_a_write_behind(east, west):
    """Promotes `west` by force while `east`, which has a later write, is stopped."""
    east.command("SET", "key", "replicated")
    wait_value(west, "key", "replicated")
    set_stopped(west, True)
    east.command("SET", "key", "left behind")
    set_stopped(east, True)
    set_stopped(west, False)

    wait_for("the extent of the standby", lambda: region(west)["replicatedUntil"])
    assert "pontoon.dev/force-promote" in ask(west, "promote")
    assert not ask(west, "force-promote")
    assert "with the writes up to" in west.events("Promoted")[-1]
    assert west.command("GET", "key") == "replicated"
    west.command("SET", "key", "promoted")


def test_a_standby_follows_and_takes_over_without_loss(namespace, far):
    east = namespace.new_cache("east", "startup", region={"invite": True})
    east.wait_ready()
    east.command("SET", "key", "copied")
    west = new_standby(east, far)
    wait_following(east, west, 1)
    assert west.connection()["password"] == east.connection()["password"]
    assert west.command("GET", "key") == "copied"
    wait_for("the standby's address", lambda: region(east)["peer"] == f"west.{far.name}.svc:6379")
    assert_read_only(west)
    assert_protected(east)

    spec = west.resource()["spec"]
    east.command("SET", "key", "followed")
    assert not ask(west, "promote")
    assert west.command("GET", "key") == "followed"
    west.command("SET", "key", "promoted")
    wait_following(west, east, 2)
    wait_value(east, "key", "promoted")
    assert west.resource()["spec"] == spec
    assert_protected(west)

    namespace.delete("caches", "east")


@pytest.mark.long
def test_promotions_under_load_lose_nothing_and_are_never_repeated(operator, namespace, far):
    east = namespace.new_cache("east", "business", region={"invite": True})
    west = new_standby(east, far, "business")
    wait_following(east, west, 1)
    assert column(west.status(), "role") == ["primary", "standby", "witness"]
    far.delete("secrets", "invitation")
    clusters = [cache.status()["clusterId"] for cache in (east, west)]

    # The link survives a failover on each side.
    writer = east.writer()
    for cache in east, west:
        primary = cache.primary()
        cache.namespace.delete("pods", primary)
        cache.wait_ready(lambda status, old=primary: status["primary"] != old)
    wait_following(east, west, 1)

    with operator.stopped():
        first = west.request("promote")
    assert not wait_answer(west, first)
    wait_following(west, east, 2)
    writer.pause()
    written = model_of(writer.report().acknowledged())
    assert west.reader().contents().items() >= written.items()

    # The operator dies while it may be carrying out the request.
    back = east.request("promote")
    operator.kill()
    assert not wait_answer(east, back)
    wait_following(east, west, 3)

    # Neither a value that returns nor a lost state repeats a promotion. Requests are answered in
    # order, so the answer to a later one shows that.
    annotate(west, "promote", None)
    assert "is a standby" in ask(west, "detach")
    annotate(west, "promote", first)
    assert "is a standby" in ask(west, "detach")
    with operator.stopped():
        far.delete("configmaps", "west-state")
    wait_for("the rebuilt state", lambda: "older than" in region(west)["request"]["error"])
    assert "is a standby" in ask(west, "detach")
    wait_following(east, west, 3)
    assert [cache.status()["clusterId"] for cache in (east, west)] == clusters


@pytest.mark.long
def test_an_old_source_is_archived_before_its_copy_and_can_be_forked(namespace, far):
    east, west = new_pair(namespace, far, backup=namespace.backup_store())
    before, uri = east.status()["clusterId"], east.connection()["uri"]
    leave_a_write_behind(east, west)

    set_stopped(east, False)
    wait_following(west, east, 2)
    assert east.command("GET", "key") == "promoted"
    assert east.connection()["uri"] == uri
    assert region(east)["unreplicated"]["timeline"] == before
    assert f"timeline: {before}" in east.wait_event("UnreplicatedWrites")

    fork = namespace.new_cache("fork", "startup", restore={"cache": "east", "timeline": before})
    assert "region" not in fork.wait_ready()
    assert fork.command("GET", "key") == "left behind"
    fork.command("SET", "key", "writable")

    assert not ask(east, "promote")
    wait_following(east, west, 3)
    messages = [event["message"] for each in (namespace, far) for event in each.list("events")]
    assert not [message for message in messages if "pontoon dev" in message]


@pytest.mark.long
def test_an_old_source_without_backups_keeps_its_writes_until_a_resync(namespace, far):
    east, west = new_pair(namespace, far)
    leave_a_write_behind(east, west)

    set_stopped(east, False)
    wait_message(east, "set spec.backup to archive them")
    assert east.condition("Replicating")["reason"] == "Superseded"
    assert east.command("GET", "key") == "left behind"
    assert_read_only(east)

    assert not ask(east, "resync")
    wait_following(west, east, 2)
    assert east.command("GET", "key") == "promoted"

    # The kept volume has the write, and is again protected from a new copy.
    request = {
        "clusterId": east.status()["clusterId"],
        "node": region(east)["unreplicated"]["node"],
    }
    east.change(restoreInPlace=request)
    wait_message(east, "set spec.backup to archive them")
    assert east.command("GET", "key") == "left behind"


@pytest.mark.long
def test_a_standby_keeps_its_data_through_a_copy_and_replaces_a_lost_volume(namespace, far):
    east = namespace.new_cache("east", "startup", region={"invite": True})
    west = new_standby(east, far, backup=far.backup_store())
    wait_following(east, west, 1)
    east.command("SET", "key", "replicated")
    west.wait_backed_up()

    # A restore of its backups would make the standby writable.
    before = west.status()["clusterId"]
    west.wipe(west.primary())
    west.wait_ready(lambda status: status["clusterId"] != before)
    wait_following(east, west, 1)
    assert not west.events("Restoring")
    assert west.command("GET", "key") == "replicated"

    # The source is lost while the next copy waits for a machine.
    west.change(scheduling={"nodeSelector": {"pool": "absent"}})
    before = west.status()["clusterId"]
    assert not ask(west, "resync")
    wait_for("the copy", lambda: west.condition("Replicating")["reason"] == "Copying")
    set_stopped(east, True)
    value = west.request("force-promote")
    wait_for("the previous data", lambda: west.status()["clusterId"] == before)
    west.change(scheduling=None)
    assert not wait_answer(west, value)
    assert west.command("GET", "key") == "replicated"
    west.command("SET", "key", "promoted")


@pytest.mark.long
def test_a_restored_source_is_paired_again_in_either_direction(namespace, far):
    def restore_east():
        before = east.status()["clusterId"]
        east.back_up()
        east.change(restoreInPlace={"clusterId": before})
        wait_for("the restore", lambda: east.status()["clusterId"] != before)
        wait_message(east, "is no longer paired")
        wait_for("the advice", lambda: "dev/resync" in west.condition("Replicating")["message"])

    east, west = new_pair(namespace, far, backup=namespace.backup_store())
    east.wait_backed_up()
    restore_east()
    east.command("SET", "key", "restored")
    before = west.status()["clusterId"]
    assert not ask(west, "resync")
    west.wait_ready(lambda status: status["clusterId"] != before)
    wait_value(west, "key", "restored")

    # This time, the standby's data is the one to keep.
    east.back_up("backup")
    restore_east()
    east.command("SET", "key", "replaced")
    assert not ask(west, "force-promote")
    wait_following(west, east, region(west)["generation"])
    assert east.command("GET", "key") == "restored"
    assert region(east)["unreplicated"]["timeline"]


@pytest.mark.long
def test_only_the_source_applies_its_settings_and_password(namespace, far):
    def policy(cache):
        return cache.command("INFO", "memory")["maxmemory_policy"]

    east = namespace.new_cache(
        "east", "startup", region={"invite": True}, settings={"maxmemoryPolicy": "allkeys-lru"}
    )
    west = new_standby(east, far, settings={"maxmemoryPolicy": "allkeys-lfu"})
    wait_following(east, west, 1)
    assert policy(west) == "allkeys-lru"

    west.request("rotate-password")
    assert "change the password there" in west.wait_event("RequestFailed")
    east.change(passwordOverlapSeconds=0)
    east.request("rotate-password")
    wait_message(west, "no longer works")

    # A promotion must not bring the old password back.
    password = east.connection()["password"]
    assert not ask(west, "promote")
    wait_for("the new source's settings", lambda: policy(east) == "allkeys-lfu")
    far.put_secret("password", {"password": password})
    west.change(passwordSecret="password")
    wait_following(west, east, 2)
    assert west.connection()["password"] == password

    assert not ask(east, "promote")
    wait_for("the first source's settings", lambda: policy(west) == "allkeys-lru")
    far.put_secret("password", {"password": "shared"})
    wait_message(west, "waiting for the source")
    namespace.put_secret("password", {"password": "shared"})
    east.change(passwordSecret="password")
    wait_for("the standby's Secret", lambda: west.connection()["password"] == "shared")
    wait_following(east, west, 3)


@pytest.mark.long
def test_a_detached_pair_becomes_two_caches(kube, namespace, far):
    east, west = new_pair(namespace, far)
    invitation = invitation_of(east)

    # Removing the field withdraws only the invitation.
    east.change(region=None)
    wait_for("the invitation to go", lambda: not namespace.get("secrets", "east-invitation"))
    wait_following(east, west, 1)

    assert not ask(east, "detach")
    wait_message(west, "the link to the other region is down")
    assert not ask(west, "force-promote")
    assert not ask(west, "detach")
    for cache in east, west:
        cache.wait_ready(lambda status: status["region"]["role"] == "none")
        cache.command("SET", "key", cache.name)
    far.delete("caches", "west")
    namespace.assert_nothing_left_over()

    east.change(region={"invite": True})
    links = [json.loads(text)["link"]["id"] for text in (invitation, invitation_of(east))]
    assert links[0] != links[1]
    with pytest.raises(ApiError, match="cannot be added once the cache has started"):
        east.change(region={"invite": None, "invitationSecret": "other"})
    with pytest.raises(ApiError, match="must be HOST:PORT"):
        east.change(region={"endpoint": "east.example.com"})

    # A standby waits for a usable invitation.
    late = far.new_cache("late", "startup", shards=2, region={"invitationSecret": "late"})
    wait_message(late, "cannot use the Secret late")
    far.put_secret("late", {"file": invitation})
    wait_message(late, "waiting for the source")
    far.put_secret("late", {"file": invitation_of(east)})
    wait_following(east, late, 1)
    assert not late.status().get("shards")

    kube.api.delete("namespaces", namespace.name)
    wait_for("the deletion", lambda: not kube.api.get("namespaces", namespace.name))


@pytest.mark.long
def test_a_copy_that_fails_leaves_the_standby_with_its_data(namespace, far):
    east = namespace.new_cache("east", "startup", region={"invite": True}, memory="512Mi")
    west = new_standby(east, far, memory="128Mi")
    wait_following(east, west, 1)
    east.command("SET", "key", "replicated")
    for number in range(200):
        east.command("SET", number, "x" * 2**20)
    wait_message(west, "raise the standby's spec.memory")

    before = west.status()["clusterId"]
    assert not ask(west, "resync")
    wait_message(west, "the copy failed, and is repeated")
    assert "set spec.memory to 512Mi" in west.status()["message"]
    assert west.status()["clusterId"] == before
    assert west.command("GET", "key") == "replicated"

    west.change(memory="512Mi")
    wait_following(east, west, 1)
    assert west.command("DBSIZE") == 201


@pytest.mark.long
@pytest.mark.parametrize("inviter", ["cache", "dev"])
def test_a_cache_pairs_with_a_service_outside_kubernetes(far, new_cluster, tmp_path, inviter):
    def expose(cache):
        service = wait_for("the Service", lambda: far.get("services", cache.name))
        endpoint = f"{service['spec']['clusterIP']}:6379"
        cache.change(region={"endpoint": endpoint})
        return endpoint

    file, flags = tmp_path / INVITATION, ["--bind", "0.0.0.0", "--service-host", PLANE_IP]
    if inviter == "cache":
        cache = far.new_cache("cache", "startup", region={"invite": True})
        endpoint = expose(cache)
        wait_for("the new invitation", lambda: endpoint in invitation_of(cache))
        file.write_text(invitation_of(cache))
        service = new_cluster("startup", *flags, "--standby-of", file)
        assert dev("promote", service)["promoted"]
    else:
        service = new_cluster("startup", *flags)
        dev("invite", service, "--out", file)
        far.put_secret("invitation", {INVITATION: file.read_text()})
        cache = far.new_cache("cache", "startup", region={"invitationSecret": "invitation"})
        endpoint = expose(cache)

    service.command("SET", "key", "from outside")
    wait_value(cache, "key", "from outside")
    wait_for("the endpoint", lambda: dev("status", service)["region"]["peer"] == endpoint)
    assert not ask(cache, "promote")
    cache.command("SET", "key", "from the cache")
    wait_for("the write", lambda: service.command("GET", "key") == "from the cache")

    # This answer is what stops the writes of an old source that has kept running.
    assert not ask(cache, "detach")
    wait_problem(service, "has ended the pair")


@pytest.mark.long
def test_a_password_is_rotated_while_the_standby_is_stopped(namespace, far):
    east, west = new_pair(namespace, far)
    old = east.connection()["password"]
    set_stopped(west, True)

    east.request("rotate-password")
    wait_for("the new password", lambda: east.connection()["password"] != old)
    late = "has not reached the standby region"
    wait_for("the warning", lambda: any(late in text for text in east.events("Problem")))
