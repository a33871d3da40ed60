"""A service of release 0.3.0 is upgraded under load, made tiered and filled, and can still be
restored to a time before that.
"""

from datetime import UTC, datetime, timedelta

import pytest
import redis

from harness import BIN, wait_for
from inputs import needs_release, release_binary
from ports import free_port
from test_rolling import REFUSAL, Writer, old_service, restart_with, use_program
from tiered_data import assert_filled, assert_within_memory, fill, keys_for, local_client, tiering

MEMORY_MIB = 128


@pytest.mark.alone
@needs_release("0.3.0")
@pytest.mark.old_release
@pytest.mark.long
def test_an_upgraded_service_becomes_tiered(tmp_path, backup, new_cluster):
    flags = ["--memory", str(MEMORY_MIB), "--unrestricted"]
    few, many = keys_for(40), keys_for(3 * MEMORY_MIB)
    with old_service(release_binary("0.3.0"), tmp_path / "cluster", "premium", *flags) as service:
        fill(service.client(), few)
        backup("create", "--dir", service.dir)
        writer = Writer(service.client(db=1))
        writer.start()

        use_program(service, "premium", BIN, MEMORY_MIB)
        *first, last = service.status()["nodes"]
        for node in first:
            service.switch_over(restart_with(service, node["id"], BIN))
            writer.wait_for_writes()
            with pytest.raises(redis.ResponseError, match=REFUSAL):
                service.client().config_set("tiered", "yes")
        restart_with(service, last["id"], BIN)
        writer.wait_for_writes()

        before = datetime.now(UTC)
        written_before = list(writer.acknowledged[:-1])
        wait_for("a later time", lambda: datetime.now(UTC) > before + timedelta(seconds=1))
        wait_for("the setting", lambda: service.client().config_set("tiered", "yes"))
        fill(service.client(), many, version=1)
        writer.stop()

        service.switch_over(service.standby())
        assert_filled(service.client(), many, version=1)
        assert service.client(db=1).dbsize() >= len(writer.acknowledged)
        for node in service.status()["nodes"]:
            assert_within_memory(local_client(service, node))
        wait_for("equal digests", lambda: service.admin("digest"))
        backup("archive", "--dir", service.dir)
        archive = ["--service", service.status()["cluster_id"]]

    target = ["--to", tmp_path / "restored", "--port", free_port(), "--memory", MEMORY_MIB]
    backup("restore", *archive, *target, "--time", before.isoformat(timespec="milliseconds"))
    restored = new_cluster("hobbyist", directory=tmp_path / "restored")
    assert restored.client().dbsize() == few
    assert_filled(restored.client(), few)
    assert tiering(restored.client())["tiered"] == 0
    names = [f"key:{number}" for number in written_before]
    assert restored.client(db=1).exists(*names) == len(names)
