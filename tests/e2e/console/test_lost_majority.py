"""A primary that outlives both of its standbys' disks is offered for recovery."""

import os
import shutil
import signal

import pytest

from harness import wait_for


@pytest.mark.quiet
@pytest.mark.long
@pytest.mark.broken_disk
def test_a_primary_without_a_majority_is_offered_for_recovery(new_console):
    console = new_console()
    service_id = console.create("premium")
    service, path = console.service(service_id), f"/services/{service_id}"
    wait_for("a backup", lambda: console.api("POST", path + "/backups", {"base": True})[0] == 200)
    service.client().set("key", "not archived")
    primary, standbys = service.primary(), service.nodes("standby")
    for standby in standbys:
        os.rename(standby["dir"], standby["dir"] + "-gone")
    for standby in standbys:
        os.kill(standby["pid"], signal.SIGKILL)
        shutil.rmtree(standby["dir"] + "-gone")

    options = wait_for("recovery options", lambda: console.api("GET", path)[1]["left"], 30)
    assert [option["node"] for option in options] == [primary["id"], None]
    assert console.api("GET", path)[1]["health"] == "down"
    assert console.api("POST", path + "/recover", {"confirm": options[0]["confirm"]})[0] == 202
    wait_for(
        "the recovery", lambda: any(e["kind"] == "restore" for e in console.events(service_id))
    )
    console.wait_running(service_id)
    assert service.client().get("key") == b"not archived"
