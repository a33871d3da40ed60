"""A service of release 0.4.0 is upgraded and encrypted under load, and then restored to a time
before that.
"""

import time
from datetime import UTC, datetime

import pytest

import harness
from disk_keys import MarkedWriter, disk_key, marked_files, missing, new_key
from harness import BIN, REPOSITORY, wait_for
from inputs import needs_release, release_binary

RELEASE = "0.4.0"
pytestmark = [pytest.mark.old_release, pytest.mark.long, needs_release(RELEASE)]


@pytest.mark.parametrize("upgrades_first", [True, False])
def test_an_old_service_is_encrypted_and_restored(upgrades_first, new_console, tmp_path):
    """Without an upgrade of the nodes, the new ones get the console's own binary."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(harness, "BIN", release_binary(RELEASE))
        console = new_console()
    service_id = console.create("business")
    service = console.service(service_id)
    path = f"/services/{service_id}"
    assert service.client().info("server")["pontoon_version"] == RELEASE

    def overview():
        return console.api("GET", path)[1]

    def is_encrypted():
        now = overview()
        assert (now["health"], now["encryption"]["state"]) == ("running", "encrypted"), now
        return now["service"]["restore"] == ""

    with MarkedWriter(service) as writer:
        assert console.api("POST", path + "/backups", {"base": True})[0] == 200
        writer.wait_for_writes()
        early = list(writer.acknowledged)
        # The primary writes the time to its log twice a second.
        time.sleep(1.5)
        moment = datetime.now(UTC).isoformat(timespec="milliseconds")
        time.sleep(1.5)
        assert marked_files(service.dir)

        console.process.terminate()
        console.process.wait()
        key = new_key(tmp_path / "disk.key")
        catalog = (REPOSITORY / "src/console/catalog.toml").read_text()
        for name, program in ("new", BIN), ("old", release_binary(RELEASE)):
            catalog += f'\n[[release]]\nid = "{name}"\nname = "{name}"\nprogram = "{program}"\n'
        (console.dir / "catalog.toml").write_text(catalog)
        console.flags = ["--disk-key", key]
        console.start()

        gateway = service.status()["gateways"]
        change = {"encrypted_disks": True}
        if upgrades_first:
            change["upgrade"] = {"release": "new", "now": True}
        assert console.api("PATCH", path, change)[0] == 200
        wait_for("encrypted disks", is_encrypted, 300)
        writer.wait_for_writes()

    writer.assert_nothing_lost()
    assert marked_files(console.dir) == []
    assert service.status()["gateways"] == gateway
    assert RELEASE not in {node["version"] for node in overview()["nodes"]}
    assert "outage" not in {event["event"] for event in console.events(service_id)}
    status, refusal = console.api("PATCH", path, {"upgrade": {"release": "old", "now": True}})
    assert (status, "does not support encrypted disks" in refusal["message"]) == (422, True)

    cluster_id = service.status()["cluster_id"]
    status, reply = console.api("POST", path + "/restore", {"time": moment})
    assert status == 202, reply
    wait_for("the restore", lambda: service.status()["cluster_id"] != cluster_id, 120)
    wait_for("the restored service", is_encrypted, 300)

    late = writer.acknowledged[-30:]
    assert missing(service.client(), early + late) == late
    assert overview()["encryption"]["key_id"] == disk_key("list", key)
    assert marked_files(console.dir) == []
