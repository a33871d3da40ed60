"""A service of release 0.3.0 is upgraded under load and given shards, and can still be restored to
a time before that.
"""

from datetime import UTC, datetime, timedelta

import pytest

from harness import BIN, pontoon, wait_for
from inputs import needs_third_release
from ports import free_port
from shards import Sharded
from test_rolling import Writer, old_service, restart_with, use_program


@pytest.mark.alone
@needs_third_release
@pytest.mark.long
def test_an_upgraded_service_is_converted(tmp_path, backup, launch):
    directory = tmp_path / "cluster"
    with old_service(directory, "premium") as service:
        backup("create", "--dir", directory)
        writer = Writer(service.client())
        writer.start()

        use_program(service, "premium", BIN)
        for node in service.status()["nodes"]:
            refused = pontoon("dev", "reshard", 3, "--dir", directory, check=False)
            assert "upgrade" in refused.stderr
            service.switch_over(restart_with(service, node["id"], BIN))
            writer.wait_for_writes()
        writer.stop()
        archive = ["--service", service.status()["cluster_id"]]

    # The supervisor of the old release knows no shards.
    service = launch(Sharded, "premium", 1, directory=directory)
    before, count = datetime.now(UTC), service.client().dbsize()
    wait_for("a later time", lambda: datetime.now(UTC) > before + timedelta(seconds=1))
    service.reshard(3)
    service.client().set("later", 1)
    backup("create", "--dir", directory)
    backup("archive", "--dir", directory)

    assert all(service.own_keys()) and count >= len(writer.acknowledged)
    target = ["--to", tmp_path / "restored", "--port", free_port()]
    backup("restore", *archive, *target, "--time", before.isoformat(timespec="milliseconds"))
    restored = launch(Sharded, "hobbyist", 1, directory=tmp_path / "restored")
    assert restored.own_keys() == [count]
    for client in (service.client(), restored.client()):
        assert all(client.hget(f"key:{n}", "field") == b"%d" % n for n in writer.acknowledged)
