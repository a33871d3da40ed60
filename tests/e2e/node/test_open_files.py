"""A large plan on a host whose open file limit is too low for all of its clients."""

import os
import shlex
import subprocess

from harness import BIN
from ports import free_port


def limited_binary(directory, files):
    """Writes a program that runs Pontoon under an open file limit that it cannot raise."""
    unprivileged = "setpriv --bounding-set=-sys_resource" if os.geteuid() == 0 else ""
    path = directory / f"pontoon-{files}"
    path.write_text(
        f'#!/bin/sh -e\nulimit -n {files}\nexec {unprivileged} {shlex.quote(BIN)} "$@"\n'
    )
    path.chmod(0o755)
    return path


def test_maxclients_is_reduced_but_not_below_the_smallest_plans(new_cluster, tmp_path):
    enough, too_few = (limited_binary(tmp_path, files) for files in (12_056, 11_055))
    cluster = new_cluster("hobbyist", "--memory=4096", "--program", enough)
    warning = "maxclients is reduced to 11000"

    assert cluster.client().info("clients")["maxclients"] == 11_000
    assert warning in (cluster.dir / "node-1/log/node.log").read_text()

    check = ["node", "--check", "--config", cluster.dir / "node-1/node.toml"]
    reduced = subprocess.run([enough, *check], capture_output=True, text=True)
    assert reduced.returncode == 0 and warning in reduced.stderr

    refused = subprocess.run([too_few, *check], capture_output=True, text=True)
    assert refused.returncode == 1 and "open file limit is too low" in refused.stderr


def test_a_new_cluster_reports_the_limit_before_it_starts_a_node(tmp_path):
    def dev(files, *flags):
        command = [limited_binary(tmp_path, files), "dev", "--dir", tmp_path / "cluster"]
        command += ["--memory=4096", f"--port={free_port()}", *flags]
        return subprocess.run(command, capture_output=True, text=True, timeout=60)

    reduced = dev(12_056, "--check")
    assert reduced.returncode == 0 and "maxclients is reduced to 11000" in reduced.stderr

    for refused in (dev(11_055, "--check"), dev(11_055)):
        assert refused.returncode == 1 and "ulimit -n 11056" in refused.stderr
