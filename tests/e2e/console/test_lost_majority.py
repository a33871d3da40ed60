"""A console recovers a service that has lost its majority, or offers the choices."""

import json
import os
import shutil
import signal

import pytest

from harness import pontoon, stop_process, wait_for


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


@pytest.mark.broken_disk
def test_the_survivor_of_two_voters_is_recovered_without_a_decision(new_console):
    console = new_console()
    service_id = console.create("hobbyist")
    service, path = console.service(service_id), f"/services/{service_id}"
    wait_for("a backup", lambda: console.api("POST", path + "/backups", {"base": True})[0] == 200)

    # The console is down in the middle of a replacement of the only node.
    stop_process(console.process)
    old = service.primary()
    added = pontoon("cluster", "add-node", "--dir", service.dir, "--output", "json")
    new = json.loads(added.stdout)
    addresses = "--peer-addr", new["peer_addr"], "--client-addr", new["client_addr"]
    wait_for("the learner", lambda: service.admin("add", "--id", new["id"], *addresses))
    wait_for("the voter", lambda: service.admin("promote", "--id", new["id"]))
    service.client().set("key", "not archived")

    os.rename(old["dir"], old["dir"] + "-gone")
    os.kill(old["pid"], signal.SIGKILL)
    shutil.rmtree(old["dir"] + "-gone")
    console.start()

    def recoveries():
        return [event for event in console.events(service_id) if event["kind"] == "restore"]

    [recovery] = wait_for("the recovery", recoveries)
    assert f"recovered from the disk of node {new['id']}" in recovery["text"]
    console.wait_running(service_id)
    assert service.client().get("key") == b"not archived"
