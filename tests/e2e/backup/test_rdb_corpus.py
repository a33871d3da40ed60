"""Every RDB file in a directory that a real server loads is imported with the same keys.

The directory is $PONTOON_RDB_CORPUS, searched recursively for *.rdb. It is meant for the test files
of RDB parser projects, which are not part of this repository.
"""

import shutil
import subprocess
from pathlib import Path

import pytest
import redis

from datasets import assert_same, snapshot
from harness import Peer, pontoon, wait_for
from inputs import RDB_CORPUS, needs_rdb_corpus

# The first of these that loads a file is its reference.
SERVERS = ["redis-8.8", "valkey-9.1", "redis-7.4", "redis-7.2", "redis-6.2"]

pytestmark = [pytest.mark.long, needs_rdb_corpus]


class Loader(Peer):
    """A server that exits if it cannot load its file."""

    def loads(self):
        args = ["--port", str(self.port), "--bind", "127.0.0.1", "--dir", self.dir, "--save", ""]
        with self.log.open("ab") as log:
            self.process = subprocess.Popen([self.binary, *args], stdout=log, stderr=log)
        wait_for("the server", lambda: self.process.poll() is not None or self.client().ping())
        return self.process.poll() is None


def libraries(server):
    try:
        listed = server.client().execute_command("FUNCTION", "LIST", "WITHCODE")
    except redis.ResponseError:
        return []
    return sorted(library[-1] for library in listed)


def reference(path, directory):
    """The keys and function libraries of a file, or None if no server loads it."""
    directory.mkdir(exist_ok=True)
    shutil.copyfile(path, directory / "dump.rdb")
    for name in SERVERS:
        server = Loader(directory, name, [])
        try:
            if server.loads():
                return snapshot(server), libraries(server)
        finally:
            server.stop()
    return None


@pytest.mark.timeout(1800)
def test_each_file_that_a_server_loads_is_imported_equal(new_cluster, tmp_path, record_property):
    files = sorted(Path(RDB_CORPUS).rglob("*.rdb"))
    distinct = {path.read_bytes(): path for path in files}.values()
    service = new_cluster("hobbyist", "--unrestricted")
    loaded, failures = 0, []
    for path in distinct:
        expected = reference(path, tmp_path / "server")
        if expected is None:
            continue
        loaded += 1
        service.client().function_flush()
        done = pontoon("import", path, "--dir", service.dir, "--flush", check=False)
        try:
            assert done.returncode == 0, done.stdout + done.stderr
            assert_same(expected[0], service)
            assert libraries(service) == expected[1]
        except AssertionError as error:
            failures.append(f"{path}: {error}")
    counts = f"{len(files)} files, {len(distinct)} distinct, {loaded} loaded by a real server"
    record_property("figure", f"{counts}, {loaded - len(failures)} equal")
    assert loaded and not failures, "\n".join(failures)
