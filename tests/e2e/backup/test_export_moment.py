"""An export has the keys and search indexes of one moment, or else it fails."""

import contextlib
import itertools
import json
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from test_import_shards import load_into_redis

from harness import pontoon, wait_for
from shards import KEYS, Sharded

pytestmark = pytest.mark.long

RENAMED = 100
FILLER = 5000


@pytest.fixture(params=[1, 3], ids=["single", "shards"])
def service(request, launch, new_cluster):
    if request.param == 1:
        return new_cluster("hobbyist")
    return launch(Sharded, "hobbyist", request.param)


def fill(service):
    client = service.client()
    for start in range(0, FILLER, 500):
        client.mset({f"filler:{n}": n for n in range(start, start + 500)})
    client.mset({**{f"moving:{n}:0": n for n in range(RENAMED)}, **dict.fromkeys(KEYS, 0)})


@contextlib.contextmanager
def changing(service):
    """Keeps renaming keys, and increments a key of each shard in turn, without a transaction."""
    stop = threading.Event()

    def rename(numbers):
        client = service.client()
        for step in itertools.count():
            for n in numbers:
                if stop.is_set():
                    return
                client.rename(f"moving:{n}:{step}", f"moving:{n}:{step + 1}")

    def count():
        client = service.client()
        while not stop.is_set():
            for key in KEYS:
                client.incr(key)

    with ThreadPoolExecutor() as pool:
        workers = [pool.submit(rename, range(first, RENAMED, 2)) for first in range(2)]
        workers.append(pool.submit(count))
        try:
            wait_for("the writers", lambda: int(service.client().get(KEYS[2])))
            yield
        finally:
            stop.set()
        for worker in workers:
            worker.result()


def assert_one_moment(launch, file):
    peer = load_into_redis(launch, file)
    client = peer.client()
    assert sorted(map(int, client.mget(client.keys("moving:*")))) == list(range(RENAMED))
    first, second, third = map(int, client.mget(KEYS))
    assert first >= second >= third >= first - 1
    assert client.dbsize() == FILLER + RENAMED + len(KEYS)
    peer.stop()


def new_file(tmp_path, name):
    (tmp_path / name).mkdir()
    return tmp_path / name / "dump.rdb"


def test_an_export_under_writes_is_one_moment(service, launch, tmp_path):
    fill(service)
    with changing(service):
        for number in range(5):
            file = new_file(tmp_path, f"export{number}")
            pontoon("export", file, "--dir", service.dir)
            assert_one_moment(launch, file)


def test_a_download_under_writes_is_one_moment(new_console, launch, tmp_path):
    console = new_console()
    service = console.service(console.create("hobbyist", "wide", shards=3))
    fill(service)
    client = service.client()
    client.execute_command(*"FT.CREATE index PREFIX 1 doc: SCHEMA tag TAG".split())
    with changing(service):
        for number in range(10):
            file = new_file(tmp_path, f"download{number}")
            pontoon("service", "export", "wide", file, "--dir", console.dir)
            assert_one_moment(launch, file)

    client.xadd("stream", {"field": 1}, id="1-1")
    client.xgroup_create("stream", "group", 0)
    client.xreadgroup("group", "consumer", {"stream": ">"})
    client.execute_command(*"XNACK stream group FAIL IDS 1 1-1".split())
    pontoon("service", "export", "wide", file, "--force", "--dir", console.dir)
    pontoon("import", file, "--dir", service.dir, "--flush")
    assert client.execute_command("FT._LIST") == [b"index"]
    assert [each["name"] for each in client.xinfo_consumers("stream", "group")] == [b"consumer"]


def test_an_import_restores_the_indexes_of_an_export(service, tmp_path):
    def run(line, db=0):
        return service.client(db=db).execute_command(*line.split())

    run("FT.CREATE index PREFIX 1 doc: SCHEMA tag TAG SEPARATOR ;")
    run("FT.ALIASADD alias index")
    run("FT.CREATE other SCHEMA text TEXT", db=2)
    for key in KEYS:
        run(f"HSET doc:{{{key}}} tag x;y")
    file = tmp_path / "dump.rdb"
    exported = pontoon("export", file, "--dir", service.dir, "--output", "json")

    run("FT.DROPINDEX index DD")
    run("FT.DROPINDEX other", db=2)
    run("FT.CREATE index SCHEMA unrelated NUMERIC")
    for flag in ("--merge", "--merge", "--flush"):
        pontoon("import", file, "--dir", service.dir, flag)
        assert run("FT._LIST", db=2) == [b"other"]
        wait_for("the index", lambda: run("FT.SEARCH alias @tag:{y} NOCONTENT")[0] == len(KEYS))
    assert json.loads(exported.stdout)["indexes"] == 2
    assert file.stat().st_mode & 0o777 == 0o600


def test_without_a_snapshot_an_export_is_exact_or_fails(service, launch, tmp_path):
    fill(service)
    service.command("ACL", "SETUSER", "reader", "on", ">secret", "~*", "+@all", "-psync")
    uri = f"rediss://reader:secret@localhost:{service.port()}"
    file = new_file(tmp_path, "export")
    export = ["export", file, "--service", uri, "--ca", service.status()["ca"]]

    with changing(service):
        refused = pontoon(*export, check=False)
    assert refused.returncode == 1 and "the data changed" in refused.stderr
    assert not list(file.parent.iterdir())

    pontoon(*export)
    assert_one_moment(launch, file)

    service.client().execute_command(*"FT.CREATE index SCHEMA tag TAG".split())
    refused = pontoon(*export, "--force", check=False)
    assert refused.returncode == 1 and "search indexes" in refused.stderr
