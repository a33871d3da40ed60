"""A pair refuses a second standby, reports a small one, and gives no false advice in a resync."""

import contextlib
import subprocess

import pytest

from harness import BIN, pontoon, wait_for
from ports import free_port
from regions import dev, region, start_standby, wait_equal

pytestmark = pytest.mark.long


@pytest.fixture
def stack(launch):
    with contextlib.ExitStack() as opened:
        yield opened


def test_an_invitation_stays_used_while_its_standby_is_down(new_cluster, tmp_path):
    east = new_cluster()
    file = tmp_path / "west.json"
    dev("invite", east, "--out", file)
    west = new_cluster("hobbyist", "--standby-of", file)
    wait_equal(east, west)
    west.stop()
    wait_for("the link to be down", lambda: not region(east)["link_up"])

    twin = tmp_path / "twin"
    flags = ["--dir", twin, "--port", free_port(), "--standby-of", file]
    try:
        done = pontoon("dev", *flags, check=False, timeout=60)
    finally:
        pontoon("dev", "stop", "--dir", twin, check=False)
    assert done.returncode != 0 and "an invitation serves only one" in done.stderr

    west.start()
    wait_equal(east, west)


def test_both_services_report_a_source_that_has_outgrown_its_standby(new_cluster, stack):
    east = new_cluster("hobbyist", "--memory", 256)
    west, _ = start_standby(stack, east, "hobbyist")

    def set_memory(service, mib, is_smaller):
        service.stop()
        if "--memory" in service.args:
            service.args[service.args.index("--memory") + 1] = mib
        else:
            service.args += ["--memory", mib]
        service.start()
        wait_equal(east, west)
        for side in east, west:
            text = pontoon("dev", "status", "--dir", side.dir).stdout
            assert ("the standby has less memory" in text) == is_smaller

    set_memory(east, 512, is_smaller=True)
    set_memory(west, 512, is_smaller=False)


def test_a_resync_does_not_suggest_that_disks_are_lost(new_cluster, stack):
    east = new_cluster()
    west, _ = start_standby(stack, east, "startup")

    command = [BIN, "dev", "resync", "--yes", "--dir", west.dir]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as resync:
        shown = set()
        while resync.poll() is None:
            status = pontoon("dev", "status", "--dir", west.dir, check=False)
            shown.update(status.stdout.splitlines())

    assert resync.returncode == 0
    assert [line for line in shown if "are lost" in line] == []
    assert any("without a primary" in line for line in shown)
