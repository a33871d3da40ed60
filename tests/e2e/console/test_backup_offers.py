"""What the Backups tab and the list of deleted services offer also works."""

import pytest
from test_master_key import keygen
from test_pages import Session
from test_restore_choices import Managed

from harness import pontoon, stop_process, wait_for

pytestmark = [pytest.mark.long, pytest.mark.long_lease]


def test_a_full_backup_from_a_time_with_shards(new_console):
    console = new_console()
    service_id = console.create("startup", "shop", shards=2)
    path, service = f"/services/{service_id}", console.service(service_id)
    keys = {f"key:{number}".encode() for number in range(100)}

    def state():
        return console.api("GET", path)[1]

    def back_up(**request):
        status, files = console.api("POST", f"{path}/backups", request)
        assert status == 200, files
        return files

    wait_for("the keys", lambda: service.client().mset(dict.fromkeys(keys, 1)))
    back_up(base=True)
    window = console.api("GET", f"{path}/recovery-window")[1]
    full_backup = window["full_backups"][-1]
    service.client().mset(dict.fromkeys(keys, 2))
    log = back_up()[0]
    assert (log["timeline"], log["kind"]) == (full_backup["timeline"], "log")

    assert console.api("POST", f"{path}/reshard", {"shards": 1})[0] == 200
    wait_for("one shard", lambda: not state()["resharding"] and not state()["shards"], 120)
    console.wait_running(service_id)

    user, tab = Session(console), f"{path}/backups"
    refused = user.post(tab, action="restore", index=log["last"], name="shop")
    assert refused.status == 422 and "choose a time instead" in refused.text
    assert not state()["service"]["restore"]

    chosen = f"{full_backup['timeline']}@{full_backup['index']}"
    assert user.post(tab, action="restore", state=chosen, name="shop").status == 200
    wait_for("the restore", lambda: not state()["service"]["restore"], 120)
    assert "Restored to log index" in user.get(tab).text
    console.wait_running(service_id)
    assert wait_for("the values", lambda: service.client().mget(keys)) == [b"1"] * len(keys)


def test_the_default_schedule_is_saved(new_console):
    shop = Managed(new_console(), "hobbyist")
    user = Session(shop.console)
    for hour, stored in (("", None), ("5", 5), ("", None)):
        page = user.post(f"{shop.path}/backups", action="backup-hour", hour=hour)
        assert page.status == 200 and "is scheduled for" in page.result
        assert shop.console.api("GET", shop.path)[1]["service"]["backup_hour"] == stored


def test_an_undeleted_service_keeps_its_schedule_and_its_alerts(new_console):
    console = new_console()
    shop = Managed(console, "hobbyist")
    schedule = {"backup_hour": 7, "window": {"day": "tuesday", "hour": 11}}
    assert console.api("PATCH", shop.path, schedule)[0] == 200
    rule = {"metric": "connections", "threshold": 12, "duration_s": 300}
    assert console.api("PATCH", f"{shop.path}/alerts", {"set": [rule]})[0] == 200
    shop.back_up()
    console.api("DELETE", shop.path)
    wait_for("the deletion", lambda: console.api("GET", "/deleted-services")[1], 120)

    console.api("POST", f"/deleted-services/{shop.id}/restore", {})
    wait_for("the undelete", lambda: not console.api("GET", "/deleted-services")[1], 120)
    (restored,) = console.api("GET", "/services")[1]
    assert {name: restored["service"][name] for name in schedule} == schedule
    alerts = console.api("GET", f"/services/{restored['service']['id']}/alerts")[1]["alerts"]
    assert [{name: a[name] for name in rule} for a in alerts if a["threshold"]] == [rule]


def test_a_timeline_with_another_master_key_hides_no_other(new_console, tmp_path):
    console = new_console()
    shop = Managed(console, "hobbyist")
    shop.command("SET", "key", 1)
    shop.back_up()
    shop.restore()
    console.wait_running(shop.id)
    shop.back_up()
    old, current = shop.timelines()

    own, other = console.dir / "master.key", keygen(tmp_path / "other.key")

    def change_keys(*changes):
        stop_process(console.process)
        for timeline, key, new_key in changes:
            store, archive = tmp_path / "apart", console.dir / "archive" / timeline
            store.mkdir(exist_ok=True)
            archive.rename(store / timeline)
            keys = ["--master-key", key, "--new-master-key", new_key]
            pontoon("backup", "rekey", "--store", store, *keys)
            (store / timeline).rename(archive)
        console.start()
        console.wait_running(shop.id)

    def check_offers(readable, unreadable):
        status, window = console.api("GET", f"{shop.path}/recovery-window")
        assert status == 200, window
        for offers in window["full_backups"], window["restore_options"]:
            assert {offer["timeline"] for offer in offers} == {readable}
        assert [part["timeline"] for part in window["unreadable_timelines"]] == [unreadable]

        page = Session(console).get(f"{shop.path}/backups").text
        assert f"timeline {unreadable} cannot be opened" in page and "Data as of" in page
        return window

    change_keys((old, own, other))
    assert check_offers(current, old)["to_ms"]
    listed = shop.cli("backups")
    assert "the latest state" in listed.stdout and f"{old} cannot be opened" in listed.stderr
    assert console.api("POST", f"{shop.path}/restore", {"timeline": old})[0] == 409

    # An older timeline does not stand in for the current one.
    change_keys((old, other, own), (current, own, other))
    assert check_offers(old, current)["to_ms"] is None
    assert console.api("POST", f"{shop.path}/restore", {"full_backup": True})[0] == 409
