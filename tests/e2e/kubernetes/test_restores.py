"""Backups in an S3 emulator, and restores that must equal a client's model."""

import math
import time
from datetime import UTC, datetime

import pytest

from kube.api import wait_for
from kube.caches import column, is_backup_record
from kube.writer import model_of

from .forms import both_forms


def timestamp(seconds):
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def write_around_a_second(cache, writer):
    """Returns a whole second in the past, and the keys and values that the cache had then."""
    cache.wait_backed_up()
    cache.wait_routed()
    with cache.client() as client:
        known = {"changed": "before", "deleted": "before"}
        client.mset(known)
        writer.wait_for_write()
        # No write is in progress at that second, so the model is exact.
        writer.pause()
        writes = writer.report(since=0).writes
        # A write that returned an error may have taken effect.
        happened = [w for w in writes if not w.error or client.exists(w.key)]
        second = math.ceil(time.time() + 0.2)
        wait_for("that second to pass", lambda: time.time() > second + 0.2)
        client.set("changed", "after")
        client.delete("deleted")
        writer.resume()
    cache.back_up()
    return timestamp(second), {**known, **model_of(happened)}


@both_forms
def test_a_new_cache_restored_to_a_past_second_equals_the_model(namespace, figure, full):
    plan = "premium" if full else "startup"
    source = namespace.new_cache("source", plan, backup=namespace.backup_store())
    writer = source.writer()
    source.wait_ready()
    if full:
        wait_for("a thousand writes", lambda: len(writer.report().writes) > 1000)
    second, model = write_around_a_second(source, writer)

    started = time.time()
    copy = namespace.new_cache("copy", plan, restore={"cache": "source", "time": second})
    reader = copy.reader()
    status = copy.wait_ready()
    figure(f"restored {len(model)} keys to {status['readyNodes']} in {time.time() - started:.0f} s")
    assert reader.contents() == model
    assert copy.connection()["password"] != source.connection()["password"]
    writer.verify()


@pytest.mark.long
def test_a_restore_in_place_keeps_the_uri_and_a_failed_one_keeps_the_data(namespace):
    cache = namespace.new_cache("cache", "business", backup=namespace.backup_store())
    writer = cache.writer()
    before, uri = cache.wait_ready(), cache.connection()["uri"]
    second, model = write_around_a_second(cache, writer)
    writer.pause()

    cache.change(restoreInPlace={"clusterId": before["clusterId"], "time": "2020-01-01T00:00:00Z"})
    wait_for("the restore to fail", lambda: cache.status()["restore"]["error"])
    assert cache.status()["clusterId"] == before["clusterId"]
    writer.verify()

    cache.change(restoreInPlace={"time": second})
    after = cache.wait_ready(lambda status: status["clusterId"] != before["clusterId"])
    assert column(after, "role") == ["primary", "standby", "witness"]
    assert cache.connection()["uri"] == uri
    assert writer.contents() == model
    writer.resume()
    namespace.assert_nothing_left_over()


@pytest.mark.long
@pytest.mark.parametrize(("plan", "shards"), [("business", 1), ("startup", 2)])
def test_a_restore_of_the_latest_state_loses_no_write_of_a_running_client(namespace, plan, shards):
    cache = namespace.new_cache("cache", plan, shards=shards, backup=namespace.backup_store())
    writer = cache.writer()
    cache.wait_ready()
    cache.wait_backed_up()
    writer.wait_for_write()

    cache.restore()
    writer.wait_for_write()
    assert writer.verify() > 0
    assert not any("may lack" in text for text in cache.events("Problem"))


@pytest.mark.long
def test_backups_are_verified_and_outlive_their_cache(namespace):
    cache = namespace.new_cache("cache", "startup", backup=namespace.backup_store())
    writer = cache.writer()
    cache.wait_event("BackupVerified")
    writer.verify()
    backup = cache.back_up("backup")
    assert [file["kind"] for file in backup["files"]].count("base") == 2
    wait_for("the second verification", lambda: len(cache.events("BackupVerified")) == 2)
    assert not cache.events("BackupFailed")
    namespace.kubectl("wait", "--for=condition=Archiving", "cache/cache")
    model = writer.contents()
    writer.delete()

    namespace.kubectl("delete", "cache", "cache")
    namespace.assert_nothing_left_over()
    (record,) = namespace.objects()
    assert is_backup_record(*record)
    copy = namespace.new_cache("copy", "hobbyist", restore={"cache": "cache"})
    copy.wait_ready()
    assert copy.reader().contents() == model


@pytest.mark.long
def test_what_a_restore_replaces_stays_restorable_on_hobbyist(operator, namespace):
    cache = namespace.new_cache("cache", "hobbyist", backup=namespace.backup_store())
    cache.wait_ready()
    cache.command("SET", "key", "backed up")
    cache.back_up("backup")
    cache.command("SET", "key", "archived")
    timeline = cache.back_up()["files"][-1]["timeline"]

    # Without a store in the spec, the restore cannot archive the latest log.
    backup = cache.resource()["spec"]["backup"]
    cache.change(backup=None)
    cache.wait_ready()
    cache.command("SET", "key", "only on the volume")
    cache.restore(fullBackup=True)
    assert cache.command("GET", "key") == "backed up"

    verified = len(cache.events("BackupVerified"))
    cache.change(backup=backup)
    wait_for("a new backup", lambda: len(cache.events("BackupVerified")) > verified)
    cache.restore(timeline=timeline)
    assert cache.command("GET", "key") == "archived"

    cache.change(backup=None)
    cache.wait_ready()
    cache.command("SET", "key", "abandoned")
    cluster_id = cache.restore(node=1)["clusterId"]
    assert cache.command("GET", "key") == "only on the volume"

    # The claim with the highest ID is now a kept one, which a rebuilt state must not choose.
    with operator.stopped():
        namespace.delete("configmaps", "cache-state")
    assert cluster_id in str(
        wait_for("the state", lambda: namespace.get("configmaps", "cache-state"))
    )
    assert cache.wait_ready()["clusterId"] == cluster_id
    assert cache.command("GET", "key") == "only on the volume"
