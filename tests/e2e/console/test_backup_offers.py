"""What the Backups tab and the list of deleted services offer also works."""

import pytest
from test_pages import Session
from test_restore_choices import Managed

from harness import wait_for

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


def test_an_undeleted_service_keeps_its_schedule(new_console):
    console = new_console()
    shop = Managed(console, "hobbyist")
    schedule = {"backup_hour": 7, "window": {"day": "tuesday", "hour": 11}}
    assert console.api("PATCH", shop.path, schedule)[0] == 200
    shop.back_up()
    console.api("DELETE", shop.path)
    wait_for("the deletion", lambda: console.api("GET", "/deleted-services")[1], 120)

    console.api("POST", f"/deleted-services/{shop.id}/restore", {})
    (restored,) = wait_for("the service", lambda: console.api("GET", "/services")[1], 120)
    assert {name: restored["service"][name] for name in schedule} == schedule
