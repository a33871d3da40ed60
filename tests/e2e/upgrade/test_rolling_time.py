"""During a rolling upgrade from release 0.3.0, no write is lost and TTLs keep their duration.
Cluster time can be corrected once the last node is upgraded.
"""

import contextlib
import time

import pytest

from harness import BIN, pontoon, wait_for
from inputs import needs_release, release_binary
from test_rolling import NEWEST_VERSION, REFUSAL, Writer, old_service, restart_with, use_program

TTL_S = 3600


@pytest.mark.alone
@needs_release("0.3.0")
@pytest.mark.old_release
@pytest.mark.long
def test_ttls_and_writes_survive_primaries_of_both_releases(tmp_path):
    with (
        old_service(release_binary("0.3.0"), tmp_path / "cluster", "premium") as service,
        contextlib.ExitStack() as stack,
    ):
        service.client().set("lock", 1, ex=TTL_S)
        deadline = time.monotonic() + TTL_S
        writer = Writer(service.client(db=1))
        writer.start()
        stack.callback(writer.stop)

        def check():
            writer.wait_for_writes()
            before = time.monotonic()
            left = service.client().pttl("lock") / 1000
            assert deadline - time.monotonic() - 1 < left < deadline - before + 1

        first, second = service.nodes("standby")
        last = service.primary()
        use_program(service, "premium", BIN)
        for standby in first, second:
            service.switch_over(last)
            upgraded = restart_with(service, standby["id"], BIN)
            check()
            service.switch_over(upgraded)
            check()
            refused = pontoon("admin", "correct-clock", "--dir", service.dir, check=False)
            assert refused.returncode == 1 and REFUSAL in refused.stderr

        # An election among nodes of both releases, and then the last upgrade.
        service.kill_primary()
        check()
        service.wait_healthy()
        restart_with(service, last["id"], BIN)
        wait_for("the new version", lambda: service.admin("status")["vocabulary"] == NEWEST_VERSION)
        service.admin("correct-clock")
        check()

        writer.stop()
        pipeline = service.client(db=1).pipeline(transaction=False)
        for number in writer.acknowledged:
            pipeline.hget(f"key:{number}", "field")
        assert list(map(int, pipeline.execute())) == writer.acknowledged
        wait_for("equal digests", lambda: service.admin("digest"))
