"""The next start finishes a restore of shards that was killed after it recorded its verdict."""

import subprocess

import pytest

from harness import BIN, wait_for
from interrupted_restores import DATA, StoppedService, stored_values
from stages import RESTORE_OF_FEWER_SHARDS, RESTORE_OF_MORE_SHARDS, RESTORE_OF_SHARDS
from stepping import Stepper

pytestmark = [pytest.mark.long_lease, pytest.mark.separate]

# The number of shards in the backup and in the service, and the stages of that restore.
CASES = {
    "same": (2, 2, RESTORE_OF_SHARDS),
    "fewer": (1, 2, RESTORE_OF_FEWER_SHARDS),
    "more": (2, 1, RESTORE_OF_MORE_SHARDS),
}


def stages_after_the_verdict():
    for case, (_, _, table) in CASES.items():
        names = list(table)
        for stage in names[names.index("accepted") :]:
            is_short = (case, stage) == ("same", "one-switched")
            yield pytest.param(case, stage, marks=[] if is_short else [pytest.mark.long])


@pytest.mark.parametrize(("case", "stage"), list(stages_after_the_verdict()))
def test_the_next_start_finishes_the_restore(case, stage, launch, backup, tmp_path):
    archived_count, latest_count, table = CASES[case]
    stopped = StoppedService(launch, backup, archived_count, latest_count)
    service, records = stopped.service, stopped.records
    with Stepper(tmp_path) as stepper:
        stopped.kill_restore_at(stepper, stage, table)
    verdict = service.dir / "restoring"
    assert verdict.read_text()

    # The start needs neither the backups nor the number of shards.
    away = (tmp_path / "archive").rename(tmp_path / "away")
    with service.log.open("ab") as log:
        command = [BIN, "cluster", "start", "--dir", service.dir]
        service.process = subprocess.Popen(command, stdout=log, stderr=log)
    wait_for("the end of the restore", lambda: not verdict.exists())
    service.set_count(archived_count)
    service.wait_healthy()

    assert "finishing the restore that was interrupted" in service.log.read_text()
    assert stored_values(service) == {"archived"}
    assert sum(service.own_keys()) == len(DATA)
    assert records.layout() == (archived_count, None)
    assert not records.dir(archived_count).exists()

    away.rename(tmp_path / "archive")
    stopped.assert_latest_writes_are_restorable()
