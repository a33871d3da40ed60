"""The Backups tab, history after a downgrade, and restoring a deleted service."""

import datetime
import time

import pytest
from test_pages import HOSTILE, Session

from harness import wait_for


@pytest.mark.long
def test_history_survives_a_downgrade_and_is_restored_from_the_tab(new_console):
    console = new_console()
    service_id = console.create("startup", "shop")
    service, path = console.service(service_id), f"/services/{service_id}"
    user, tab = Session(console), f"{path}/backups"

    def window():
        return console.api("GET", f"{path}/recovery-window")[1]

    assert "The backup was taken" in user.post(tab, action="base").text
    service.client().set("version", "old")
    second = int(time.time()) + 2
    wait_for("the second to pass", lambda: service.client().time()[0] > second)
    service.client().set("version", "new")
    assert window()["from_ms"] < second * 1000 < window()["to_ms"]

    change = console.api("GET", f"{path}/plan-change?plan=hobbyist")[1]
    assert change["is_downgrade"]
    assert "prunes 1 day of backup history" in change["consequences"][0]
    assert console.api("PATCH", path, {"plan": "hobbyist"})[0] == 200
    console.wait_running(service_id)
    # Pruning follows each verification, and a Hobbyist keeps only two full backups.
    user.post(tab, action="base")
    wait_for("the verification", lambda: window()["full_backups"][-1]["verified_ms"])
    assert window()["grace_until_ms"] > (time.time() + 6 * 86400) * 1000
    page = user.get(tab)
    assert ">verified<" in page.source
    assert "previous plan is kept until" in page.text

    refused = user.post(tab, action="review-restore", time=HOSTILE)
    assert (refused.status, refused.refusal("restore-time")[0]) == (422, HOSTILE)
    early = user.post(tab, action="review-restore", at="2020-01-01T00:00")
    assert "before the oldest backup" in early.refusal("restore-at")[1]

    zone = datetime.timezone(datetime.timedelta(hours=2))
    picked = f"{datetime.datetime.fromtimestamp(second, zone):%Y-%m-%dT%H:%M:%S}"
    question = user.post(tab, action="review-restore", at=picked, zone="UTC+02:00")
    point = question.find(r'name="time" value="([^"]*)"')
    assert datetime.datetime.fromisoformat(point).timestamp() == second
    wrong = user.post(tab, action="restore", time=point, name="other")
    assert "nothing was restored" in wrong.refusal("confirm")[1]
    assert service.client().get("version") == b"new"
    started = user.post(tab, action="restore", time=point, name="shop")
    assert started.find(r'class="job running".*?<strong>([^<]*)').startswith("Restore to")
    wait_for("the old value", lambda: service.client().get("version") == b"old", 120)


def test_a_deleted_service_comes_back_with_its_last_write(new_console):
    console = new_console()
    service_id = console.create("hobbyist", HOSTILE)
    path, undelete = f"/services/{service_id}", f"/deleted-services/{service_id}/restore"
    added = console.api("POST", f"{path}/users", {"name": "app", "preset": "all"})[1]
    assert console.api("POST", undelete, {})[0] == 409
    console.service(service_id).client().set("last", "write")
    console.api("DELETE", path)
    (deleted,) = wait_for("the deletion", lambda: console.api("GET", "/deleted-services")[1])
    assert (deleted["id"], deleted["name"]) == (service_id, HOSTILE)

    other = console.api("POST", "/organizations", {"name": "Other", "admin": "eve"})[1]
    stranger, page = Session(console, "eve", other["password"]), f"/deleted/{service_id}"
    assert service_id not in stranger.get("/").source
    assert stranger.post(page).status == 404

    user = Session(console)
    for shown in (user.get("/"), user.get(page)):
        assert page in shown.source
        assert HOSTILE in shown.text
        assert "<img src=x" not in shown.source
    assert user.post(page, name=" ").refusal("name")[0] == " "
    assert "restored" in user.post(page).result
    (restored,) = wait_for("the service", lambda: console.api("GET", "/services")[1])
    restored = restored["service"]
    assert (restored["name"], restored["plan"]) == (HOSTILE, "hobbyist")
    console.wait_running(restored["id"])
    client = console.service(restored["id"]).client(username="app", password=added["password"])
    assert wait_for("the data", lambda: client.get("last")) == b"write"
    assert console.api("GET", "/deleted-services")[1] == []
    assert console.api("POST", undelete, {})[0] == 404
