"""A restore to a point in time finds that point, although cluster time was once set back."""

import datetime
import time

import pytest

from clocks import DAY, Clocks
from ports import free_port


@pytest.mark.parametrize("files", ["one log file", "two log files"])
def test_a_restore_to_a_time_crosses_a_correction(files, new_cluster, backup, tmp_path, request):
    clocks = Clocks(tmp_path / "clocks")
    request.addfinalizer(clocks.remove_shared_memory)
    cluster = new_cluster("hobbyist", "--program", clocks.program)
    client = cluster.client()
    client.set("first", 1, ex=600)
    backup("take", "--dir", cluster.dir)

    clocks.step(cluster, DAY)
    cluster.admin("correct-clock")
    client.set("while ahead", 1)
    if files == "two log files":
        backup("archive", "--dir", cluster.dir)

    clocks.step(cluster, 0)
    cluster.admin("correct-clock")
    client.set("corrected", 1)
    time.sleep(0.2)
    moment = datetime.datetime.now(datetime.UTC).isoformat(timespec="milliseconds")
    time.sleep(0.2)
    client.set("too late", 1)
    backup("archive", "--dir", cluster.dir)

    backup("restore", "--to", tmp_path / "new", "--port", free_port(), "--time", moment)
    restored = new_cluster(directory=tmp_path / "new").client()
    assert sorted(restored.keys()) == [b"corrected", b"first", b"while ahead"]
    assert 500 < restored.ttl("first") < 600
    assert abs(restored.time()[0] - time.time()) < 30
