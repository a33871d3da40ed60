"""WAIT counts the standbys of both releases during a rolling upgrade, whichever is the primary."""

import pytest

from harness import BIN
from inputs import needs_release, release_binary
from test_rolling import old_service, restart_with, use_program


@needs_release("0.3.0")
@pytest.mark.old_release
@pytest.mark.long
def test_wait_counts_old_and_new_standbys(tmp_path):
    with old_service(release_binary("0.3.0"), tmp_path / "cluster", "premium") as service:
        use_program(service, "premium", BIN)
        first, second = (restart_with(service, n["id"], BIN) for n in service.nodes("standby"))
        writer = service.client()
        assert writer.set("key", "old primary") and writer.wait(2, 30_000) == 2

        service.switch_over(first)
        writer, reader = service.client(first), service.client(second)
        reader.readonly()
        for number in range(100):
            assert writer.set("key", number) and writer.wait(2, 30_000) == 2
            assert reader.get("key") == b"%d" % number
