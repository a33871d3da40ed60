"""`pontoon dev delete` archives the last writes, or keeps the disks until the loss is accepted."""

import os

from harness import pontoon


def delete(cluster, *args, **options):
    return pontoon("dev", "delete", "--dir", cluster.dir, *args, **options)


def refusal(cluster, *args):
    done = delete(cluster, *args, check=False)
    assert done.returncode != 0, done.stdout
    return done.stderr


def test_a_blocked_deletion_resumes_and_loses_nothing(new_cluster, backup, tmp_path):
    cluster = new_cluster("hobbyist")
    port = cluster.port()
    assert "--yes" in refusal(cluster)
    assert "no backup store is known" in refusal(cluster, "--yes")
    inside = ["--store", cluster.dir / "store", "--master-key", tmp_path / "key"]
    assert "would be deleted" in refusal(cluster, "--yes", *inside)
    env = {**os.environ, "PONTOON_BACKUP_STORE": inside[1], "PONTOON_MASTER_KEY": inside[3]}
    assert "would be deleted" in delete(cluster, "--yes", env=env, check=False).stderr
    (cluster.dir / "photos").mkdir()
    assert "photos would be deleted" in refusal(cluster, "--yes", "--accept-loss")
    (cluster.dir / "photos").rmdir()

    backup("create", "--dir", cluster.dir)
    cluster.client().set("late", 1)
    marker = cluster.dir / "node-1/data/damaged"
    marker.write_text("")
    assert "the deletion is blocked" in refusal(cluster, "--yes")
    assert "is being deleted" in pontoon("dev", "--dir", cluster.dir, check=False).stderr

    marker.unlink()
    delete(cluster, "--yes")
    assert not cluster.dir.exists()
    backup("restore", "--to", tmp_path / "restored", "--port", port)
    restored = new_cluster("hobbyist", directory=tmp_path / "restored")
    assert restored.client().get("late") == b"1"

    assert "as was accepted" in delete(restored, "--yes", "--accept-loss").stderr
    assert not restored.dir.exists()
