"""A live import loses no write, keeps the service's own data, and leaves nothing behind."""

import pytest
import redis
from test_import import is_paused
from test_import_interrupted import is_copied
from test_import_live import (
    CHECKPOINT,
    following,
    import_once,
    start_cluster,
    synchronize,
    without,
)

from harness import pontoon, wait_for

pytestmark = pytest.mark.long

YEAR = 365 * 86400


@pytest.fixture
def service(new_cluster):
    return new_cluster("hobbyist", "--unrestricted")


@pytest.fixture
def follow(service):
    with following(service) as start:
        yield start


def assert_refuses_writes(peer):
    client = peer.client(socket_timeout=5)
    for write in (["SET", "{b}late", 1], ["EVAL", "return redis.call('SET', '{b}late', 1)", 0]):
        with pytest.raises(redis.ResponseError, match="NOREPLICAS"):
            client.execute_command(*write)


def test_the_source_refuses_writes_after_a_cut_over_and_a_restart(
    service, new_peer, follow, tmp_path
):
    peer = new_peer()
    peer.stop()
    config = tmp_path / "redis.conf"
    config.touch()
    peer.start(config)
    running = follow(peer.uri)
    synchronize(peer, service)

    state = running.cut_over().get("source_state")
    assert_refuses_writes(peer)
    peer.stop()
    peer.start(config)
    assert_refuses_writes(peer)

    assert "CONFIG SET min-replicas-to-write 0 and CONFIG REWRITE" in state
    peer.client().config_set("min-replicas-to-write", 0)
    assert peer.client().set("undone", 1)


def test_a_source_that_refuses_config_stays_paused(service, new_cluster, follow):
    source = new_cluster("hobbyist")
    status = source.status()
    running = follow(status["uri"], "--source-ca", status["ca"])
    synchronize(source, service)
    report = running.cut_over()

    assert source.client().info("pontoon")["client_pause_remaining_ms"] > YEAR * 1000
    assert is_paused(source) and "CLIENT UNPAUSE" in report["source_state"]
    source.client().client_unpause()


def test_a_limited_pause_ends(service, new_peer, follow):
    peer = new_peer()
    running = follow(peer.uri, "--pause", 1)
    synchronize(peer, service)
    assert running.cut_over()["source_paused_seconds"] == 1
    assert peer.client().set("late", 1)


def test_a_source_that_cannot_be_paused_needs_a_confirmation(service, new_peer, follow):
    peer = new_peer("redis-7.2", *without("PSYNC", "CLIENT"))
    peer.client().set("key", 1)
    [problem] = follow(peer.uri).cut_over(3)["problems"]
    assert "may still accept writes" in problem
    follow(peer.uri, "--flush", "--writers-stopped").cut_over()


@pytest.mark.parametrize("command", ["FLUSHALL", "SWAPDB 0 1", "FUNCTION FLUSH", "cluster"])
def test_a_merge_keeps_the_services_data_when_the_source_flushes(
    service, new_peer, follow, command
):
    peer = start_cluster(new_peer, "redis-7.2")[0] if command == "cluster" else new_peer()
    client = service.client()
    client.set("{b}own", 1)
    client.function_load("#!lua name=own\nredis.register_function('f', function() return 1 end)")
    running = follow(peer.uri, "--merge")
    synchronize(peer, service, "{b}")

    peer.client().execute_command(*command.replace("cluster", "FLUSHDB").split())
    error = running.cut_over(1)
    assert "would also affect the service's own data" in error and "--flush" not in error
    assert client.get("{b}own") == b"1" and client.fcall("f", 0) == 1

    for _ in range(2):
        assert "flushed or moved" in import_once(peer.uri, service, "--merge", code=1)
    client.delete(CHECKPOINT)
    notes = import_once(peer.uri, service, "--merge")["notes"]
    assert any("keys that the source does not have" in note for note in notes)


def test_a_merge_resumes_only_as_a_merge_and_counts_its_keys(service, new_peer, follow):
    peer = new_peer()
    peer.client().mset({f"key:{n}": n for n in range(50)})
    service.client().set("own", 1)
    running = follow(peer.uri, "--merge")
    wait_for("a checkpoint", lambda: service.client().exists(CHECKPOINT))
    running.kill()

    assert "resume it with --merge" in import_once(peer.uri, service, code=1)
    report = import_once(peer.uri, service, "--merge")
    assert report["resumed_at"] is not None and report["keys"] == {"0": 50}


def test_a_resumed_import_counts_its_keys(service, new_peer, follow):
    peer = new_peer()
    peer.client().mset({f"key:{n}": n for n in range(50)})
    peer.client(db=3).set("key", 1)
    running = follow(peer.uri)
    wait_for("a checkpoint", lambda: b"/" in (service.client().get(CHECKPOINT) or b""))
    running.kill()

    report = import_once(peer.uri, service)
    assert report["resumed_at"] is not None and report["keys"] == {"0": 50, "3": 1}


def test_an_import_that_cannot_resume_leaves_no_checkpoint(service, new_peer, follow):
    peer = new_peer()
    peer.client().set("key", 1)
    running = follow(peer.uri, "--method", "scan")
    wait_for("the copy", lambda: is_copied(service, "scan"))
    running.process.terminate()
    running.wait(1)
    assert service.client().keys() == [b"key"]


def test_the_service_is_refused_as_a_source_that_hides_its_identity(service):
    service.client().set("key", 1)
    service.command("ACL", "SETUSER", "app", "on", ">secret", "~*", "&*", "+@all", "-@dangerous")
    uri = f"rediss://app:secret@localhost:{service.port()}"
    flags = ["--dir", service.dir, "--source-ca", service.status()["ca"], "--flush"]
    refused = pontoon("import", uri, *flags, check=False)
    assert service.client().keys() == [b"key"]
    assert refused.returncode == 1 and "is the service itself" in refused.stderr


def test_the_console_refuses_the_service_itself_and_cleans_up_after_a_stop(new_console, new_peer):
    console, peer = new_console(), new_peer()
    service_id = console.create("hobbyist")
    service, path = console.service(service_id), f"/services/{service_id}/import"
    service.client().set("own", 1)

    def wait_for_end(text):
        wait_for(text, lambda: any(text in event["text"] for event in console.events(service_id)))

    own = service.status()["uri"] + "?insecure=true"
    console.api("POST", path, {"source": own, "replace": True})
    wait_for_end("is the service itself")
    assert service.client().keys() == [b"own"]

    peer.client().set("key", 1)
    console.api("POST", path, {"source": peer.uri})
    wait_for_end("already holds data")
    peer.client().acl_setuser("app", enabled=True, passwords=["+secret"])
    console.api("POST", path, {"source": f"redis://app:wr%6Fng@127.0.0.1:{peer.port}"})
    wait_for_end("WRONGPASS")
    texts = " ".join(event["text"] for event in console.events(service_id))
    assert "--" not in texts and "“Delete existing data first”" in texts

    console.api("POST", path, {"source": peer.uri, "replace": True})
    wait_for("the copy", lambda: is_copied(service, "psync"))
    console.api("DELETE", path)
    wait_for_end("holds partial data")
    assert service.client().keys() == [b"key"]


def test_the_console_needs_the_confirmation_too(new_console, new_peer):
    console, peer = new_console(), new_peer("redis-7.2", *without("PSYNC", "CLIENT"))
    peer.client().set("key", 1)
    service_id = console.create("hobbyist")
    path = f"/services/{service_id}/import"

    def results():
        return [e["text"] for e in console.events(service_id) if "were imported" in e["text"]]

    for choices, verdict in (
        ({}, "may still accept writes"),
        ({"replace": True, "writers_stopped": True}, "the data is complete"),
    ):
        before = results()
        request = {"source": peer.uri, **choices}
        wait_for("the start", lambda body=request: console.api("POST", path, body)[0] == 202)
        wait_for("the copy", lambda: "following" in console.api("GET", path)[1]["said"])
        console.api("POST", path + "/cut-over")
        [text] = wait_for("the result", lambda known=before: set(results()) - set(known))
        assert verdict in text and "--" not in text
