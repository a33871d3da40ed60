"""A service with shards is backed up, restored, forked, imported into and exported as one."""

import json
import shutil
import time

import pytest

from harness import pontoon, wait_for
from shards import KEYS, Sharded, free_ports_in_a_row

pytestmark = pytest.mark.long_lease


def write(service, value):
    service.client().mset(dict.fromkeys(KEYS, value))


def values(service):
    return [value.decode() for value in service.client().mget(KEYS)]


def next_second(service):
    """Waits until every shard's clock has passed the next full second, and returns that."""
    clocks = [shard.client() for shard in service.shards]
    second = max(clock.time()[0] for clock in clocks) + 1
    wait_for("the next second", lambda: all(clock.time() > (second, 100_000) for clock in clocks))
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(second))


def test_a_fork_has_one_time_on_all_shards_and_never_reaches_the_original(launch, backup, tmp_path):
    original = launch(Sharded, "hobbyist", 3, ["--unrestricted"])
    created = json.loads(backup("create", "--dir", original.dir, "--output", "json").stdout)
    assert [shard["shard"] for shard in created["shards"]] == [0, 1, 2]

    write(original, "before")
    moment = next_second(original)
    write(original, "after")
    backup("archive", "--dir", original.dir)
    assert backup("verify").stdout.count("checksum matches") == 3

    to = ["--to", tmp_path / "fork", "--port", free_ports_in_a_row(3)]
    for flags, error in [(["--shard", 1], "needs all shards"), (["--index", 5], "with --time")]:
        assert error in backup("restore", *to, *flags, check=False).stderr
    backup("restore", *to, "--time", moment)
    fork = launch(Sharded, "hobbyist", 3, ["--unrestricted"], directory=tmp_path / "fork")
    assert values(fork) == ["before"] * 3

    subscriber = original.shards[2].client().pubsub(ignore_subscribe_messages=True)
    subscriber.subscribe("news")
    subscriber.get_message(timeout=60)
    write(fork, "forked")
    fork.shards[1].client().publish("news", "of the fork")
    fork.shards[1].client().acl_setuser("forked")
    original.shards[1].client().publish("news", "of the original")

    assert subscriber.get_message(timeout=60)["data"] == b"of the original"
    assert values(original) == ["after"] * 3
    assert all(shard.client().acl_users() == ["default"] for shard in original.shards)


def test_the_full_backups_restore_a_service_whose_log_is_lost(launch, backup, tmp_path):
    original = launch(Sharded, "hobbyist", 2)
    write(original, "in the full backups")
    backup("create", "--dir", original.dir)
    write(original, "in the log")
    backup("archive", "--dir", original.dir)
    for path in (tmp_path / "archive").glob("**/part/*-log-*"):
        path.write_text("")

    to = ["--to", tmp_path / "fork", "--port", free_ports_in_a_row(2)]
    assert "cannot be read" in backup("restore", *to, check=False).stderr
    backup("restore", *to, "--full-backup")
    fork = launch(Sharded, "hobbyist", 2, directory=tmp_path / "fork")
    assert values(fork) == ["in the full backups"] * 3


@pytest.mark.lost_slots
def test_a_restore_in_place_replaces_all_shards_or_the_chosen_one(launch, backup, tmp_path):
    service = launch(Sharded, "hobbyist", 3, ["--unrestricted"])
    write(service, "archived")
    backup("create", "--dir", service.dir)
    archive = ["--service", service.shards[2].status()["cluster_id"], "--in-place", service.dir]
    archive.append("--archive-only")
    write(service, "later")
    service.client().acl_setuser("recent")
    service.stop()

    # The damage is found only after the other shards have been read.
    last = tmp_path / "archive" / archive[1]
    shutil.copytree(last, tmp_path / "intact")
    for path in last.glob("**/part/*-base-*"):
        path.write_text("")
    assert "shard 2" in backup("restore", *archive, check=False).stderr
    shutil.copytree(tmp_path / "intact", last, dirs_exist_ok=True)

    shutil.rmtree(service.dir / "node-1" / "data")
    backup("restore", *archive, "--shard", 0, "--allow-partial-transactions")
    service.start()
    assert values(service) == ["archived", "later", "later"]
    assert service.client().acl_users() == ["default", "recent"]
    service.shards[2].client().acl_deluser("recent")
    service.stop()

    backup("restore", *archive)
    service.start()
    assert values(service) == ["archived"] * 3
    service.stop()

    backup("archive", "--dir", service.dir, "--replaced", archive[1])
    # The last transaction is lost with the disk of shard 0.
    backup("restore", *archive, "--allow-partial-transactions")
    service.start()
    assert values(service) == ["archived", "later", "later"]


def test_a_service_is_restored_to_times_with_other_numbers_of_shards(launch, backup, tmp_path):
    service = launch(Sharded, "hobbyist", 1, ["--unrestricted"])
    backup("create", "--dir", service.dir)
    moments = {}
    for count in (1, 3, 2):
        # The command archives the new and the removed shards by itself.
        service.reshard(count)
        write(service, f"{count} shards")
        moments[count] = next_second(service)
        write(service, "later")
    backup("archive", "--dir", service.dir)

    for count, moment in moments.items():
        fork = tmp_path / f"fork-{count}"
        backup("restore", "--to", fork, "--port", free_ports_in_a_row(3), "--time", moment)
        restored = launch(Sharded, "hobbyist", count, directory=fork)
        assert values(restored) == [f"{count} shards"] * 3
        assert restored.client().dbsize() == 3
        restored.stop()


@pytest.mark.long
def test_the_latest_state_is_restored_right_after_a_change(launch, backup, tmp_path):
    service = launch(Sharded, "hobbyist", 1)
    backup("create", "--dir", service.dir)
    for count in (3, 1):
        write(service, f"before {count}")
        assert service.reshard(count)["archived"]

        fork = tmp_path / f"fork-{count}"
        done = backup("restore", "--to", fork, "--port", free_ports_in_a_row(3))
        assert "warning" not in done.stderr
        assert values(launch(Sharded, "hobbyist", count, directory=fork)) == [f"before {count}"] * 3


def test_a_change_without_its_store_needs_a_flag_and_is_archived_later(launch, backup, tmp_path):
    service = launch(Sharded, "hobbyist", 1)
    backup("create", "--dir", service.dir)
    away = (tmp_path / "archive").rename(tmp_path / "away")
    done = pontoon("dev", "reshard", 2, "--dir", service.dir, "--observe", 0, check=False)
    assert done.returncode == 1 and "--without-archive" in done.stderr
    assert not (service.dir / "shard-1").exists()
    assert not service.reshard(2, "--without-archive")["archived"]

    away.rename(tmp_path / "archive")
    backup("archive", "--dir", service.dir)
    assert backup("verify").stdout.count("checksum matches") == 2


def test_the_last_writes_of_a_shard_outlast_a_restore_that_removes_it(launch, backup):
    service = launch(Sharded, "hobbyist", 1)
    replaced = service.status()["cluster_id"]
    backup("create", "--dir", service.dir)
    moment = next_second(service)
    service.reshard(2)
    write(service, "not archived")
    service.stop()

    restore = ["restore", "--service", replaced, "--in-place", service.dir]
    assert "lacks the last writes" in backup(*restore, "--archive-only").stderr
    backup(*restore, "--time", moment)
    assert "cannot read the rules" not in backup(*restore).stderr
    service.start()
    assert values(service) == ["not archived"] * 3

    restore[2] = service.status()["cluster_id"]
    backup("create", "--dir", service.dir)
    write(service, "only on disk")
    service.stop()
    assert "warning" not in backup(*restore, "--include-unarchived").stderr
    service.start()
    assert values(service) == ["only on disk"] * 3


def test_exported_shards_are_imported_into_another_number_of_shards(launch, tmp_path):
    source = launch(Sharded, "hobbyist", 2, ["--unrestricted"])
    data = {f"key:{number}": str(number).encode() for number in range(500)}
    source.client().mset(data)
    library = "#!lua name=lib\nredis.register_function('get', function(k) return k[1] end)"
    source.client().function_load(library)

    refused = pontoon("export", tmp_path / "all.rdb", "--dir", source.dir, "--shard=2", check=False)
    assert "choose one from 0 to 1" in refused.stderr
    files = [tmp_path / f"{number}.rdb" for number in range(2)]
    for number, file in enumerate(files):
        pontoon("export", file, "--dir", source.dir, "--shard", number)

    target = launch(Sharded, "hobbyist", 3, ["--unrestricted"])
    target.shards[2].client().set(KEYS[2], "old")
    refused = pontoon("import", *files, "--dir", target.dir, check=False)
    assert "already holds data" in refused.stderr and target.own_keys() == [0, 0, 1]

    copy = shutil.copytree(target.dir, tmp_path / "copy", True, shutil.ignore_patterns("data"))
    refused = pontoon("import", *files, "--dir", copy, "--flush", check=False)
    assert "is a copy of" in refused.stderr and target.own_keys() == [0, 0, 1]

    pontoon("import", *files, "--dir", target.dir, "--flush")
    client = target.client()
    assert client.mget(list(data)) == list(data.values())
    assert sum(target.own_keys()) == len(data)
    assert [client.fcall("get", 1, key).decode() for key in KEYS] == KEYS
