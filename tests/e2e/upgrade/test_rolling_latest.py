"""A rolling upgrade from the latest release, under its supervisor, loses no acknowledged write."""

import contextlib

import pytest

from harness import BIN
from inputs import LATEST_RELEASE, needs_release, release_binary
from release_data import read_data, write_data, write_documents, write_expiring_fields
from test_rolling import Writer, old_service, restart_with, use_program

pytestmark = [pytest.mark.old_release, needs_release(LATEST_RELEASE)]


@pytest.mark.ci
@pytest.mark.quiet
@pytest.mark.parametrize("plan", ["premium", pytest.param("business", marks=pytest.mark.long)])
def test_an_upgrade_from_the_latest_release_loses_nothing(plan, tmp_path):
    with contextlib.ExitStack() as stack:
        old = release_binary(LATEST_RELEASE)
        service = stack.enter_context(old_service(old, tmp_path / "cluster", plan))
        assert service.client().info("server")["pontoon_version"] == LATEST_RELEASE
        writer = Writer(service.client(db=1))
        writer.start()
        stack.callback(writer.stop)

        def write_under(primary, tag):
            service.switch_over(primary)
            writer.wait_for_writes(20)
            for write in (write_data, write_expiring_fields, write_documents):
                write(service, tag)

            # Each standby forwards a session, and `digest` fails if the nodes' data differs.
            for standby in service.nodes("standby"):
                assert service.client(standby).set(f"{tag}:forwarded", standby["id"])
            service.admin("digest")

        # Each release is the primary of the other. Node 3 is the witness of a business plan.
        first, second, third = service.status()["nodes"]
        use_program(service, plan, BIN)
        restart_with(service, first["id"], BIN)
        write_under(second, "old")
        write_under(first, "new")

        # The two survivors of this crash run different releases, and need each other's vote.
        restart_with(service, third["id"], BIN)
        service.switch_over(first)
        writer.wait_for_writes(20)
        service.kill_primary()
        writer.wait_for_writes(20)
        service.wait_healthy()

        restart_with(service, second["id"], BIN)
        writer.wait_for_writes(20)
        writer.stop()

        # The last node has loaded what the old release stored.
        data = read_data(service)
        service.switch_over(second)
        service.wait_healthy()
        assert read_data(service) == data
        service.admin("digest")

        assert all(error.startswith(("CLUSTERDOWN", "UNKNOWNOUTCOME")) for error in writer.errors)
        reads = service.client(db=1).pipeline(transaction=False)
        for number in writer.acknowledged:
            reads.hget(f"key:{number}", "field")
        assert reads.execute() == [b"%d" % number for number in writer.acknowledged]
