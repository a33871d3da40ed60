"""What a plain client observes covers the whole service, at whichever shard it enters."""

import contextlib
import subprocess
import urllib.request

import pytest
import redis

from harness import wait_for
from ports import free_port
from resp import CLOSED, Resp3
from shards import KEYS, Sharded, suspended


@pytest.fixture(scope="module")
def service(tmp_path_factory):
    directory = tmp_path_factory.mktemp("one-server") / "service"
    sharded = Sharded(directory, "hobbyist", 3, ["--unrestricted"])
    try:
        sharded.start()
        yield sharded
    finally:
        sharded.stop()


def complete_info(client, *sections):
    """INFO leaves out a shard that is slow to answer, so this asks until it has all."""

    def ask():
        info = client.info(*sections)
        return "cluster_missing_shards" not in info and info

    return wait_for("the figures of all shards", ask)


@pytest.fixture
def clients(service, request):
    """One connection at each shard of an empty service."""
    clients = [
        shard.client(single_connection_client=True, client_name=request.node.name)
        for shard in service.shards
    ]
    for client in clients:
        complete_info(client)
    wait_for("an empty service", clients[0].flushall)
    yield clients
    for client in clients:
        client.close()


def wait_for_blocked(client, count):
    wait_for("the blocked clients", lambda: complete_info(client)["blocked_clients"] == count)


def test_info_counts_each_key_and_request_once(clients):
    first, second, third = clients
    third.config_resetstat()
    first.mset(dict.fromkeys(KEYS, 1))
    for key in KEYS:
        second.get(key)
    second.dbsize()
    second.pipeline().incr(KEYS[2]).execute()

    stats = complete_info(third, "commandstats")
    expected = {"mset": 1, "get": 3, "dbsize": 1, "multi": 1, "exec": 1, "config|resetstat": 1}
    assert {name: stats[f"cmdstat_{name}"]["calls"] for name in expected} == expected
    assert not stats.keys() & {"cmdstat_debug", "cmdstat_unwatch"}

    infos = [complete_info(client) for client in clients]
    assert [(info["db0"]["keys"], info["keyspace_hits"]) for info in infos] == [(3, 3)] * 3
    assert len({(info["run_id"], info["master_replid"]) for info in infos}) == 1
    assert [info["cluster_shard"] for info in infos] == [0, 1, 2]

    third.execute_command("CLIENT", "CAPA", "SHARDS")
    own = third.info()
    assert (own["db0"]["keys"], 3 * own["maxmemory"]) == (1, infos[0]["maxmemory"])


def test_a_client_is_listed_unblocked_and_killed_from_any_shard(service, clients, request):
    for client in clients:
        client.mget(KEYS)
    listed = [entry for entry in clients[1].client_list() if entry["name"] == request.node.name]
    assert [int(entry["id"]) for entry in listed] == [client.client_id() for client in clients]

    with Resp3(service.shards[1]) as worker:
        worker_id = worker.call("CLIENT", "ID")[1:]
        worker.send("BLPOP", KEYS[2], 0)
        wait_for_blocked(clients[0], 1)
        wait_for(
            "the flag", lambda: clients[0].client_list(client_id=[worker_id])[0]["flags"] == "b"
        )
        assert clients[0].client_unblock(worker_id, error=True)
        assert worker.reply().startswith("-UNBLOCKED")

        worker.send("BLPOP", KEYS[2], 0)
        wait_for_blocked(clients[0], 1)
        assert clients[2].client_kill_filter(_id=worker_id) == 1
        assert clients[2].rpush(KEYS[2], "job") == clients[2].llen(KEYS[2]) == 1
        assert worker.reply() == CLOSED


def test_a_pause_holds_the_writes_of_all_shards(service, clients):
    with contextlib.ExitStack() as stack:
        writers = [stack.enter_context(Resp3(service.shards[1])) for _ in KEYS]
        clients[0].client_pause(60_000, all=False)
        try:
            for writer, key in zip(writers, KEYS, strict=True):
                writer.send("SET", key, 1)
            wait_for_blocked(clients[2], 3)
            assert clients[2].exists(*KEYS) == 0
        finally:
            clients[2].client_unpause()
        assert [writer.reply() for writer in writers] == ["+OK"] * 3


def test_a_read_only_setting_accepts_the_value_that_it_shows(clients):
    path = clients[1].config_get("tls-cert-file")["tls-cert-file"]
    assert clients[1].config_set("tls-cert-file", path)
    with pytest.raises(redis.ResponseError, match="Unable to update TLS"):
        clients[1].config_set("tls-cert-file", "other.pem")


def test_maxclients_limits_the_service(service, clients):
    def is_refused():
        with contextlib.closing(service.shards[2].client()) as extra:
            try:
                return not extra.ping()
            except redis.ConnectionError:
                return True

    limit = clients[0].info("clients")["maxclients"]
    clients[0].config_set("maxclients", len(clients))
    try:
        wait_for("a refused connection", is_refused)
    finally:
        clients[0].config_set("maxclients", limit)
    wait_for("an accepted connection", lambda: not is_refused())


def test_the_slow_log_and_a_monitor_show_each_command_once(service, clients):
    with Resp3(service.shards[2]) as monitor:
        assert monitor.call("MONITOR") == "+OK"
        clients[0].config_set("slowlog-log-slower-than", 0)
        for key in KEYS:
            clients[1].set(key, "seen")
        clients[0].config_set("slowlog-log-slower-than", -1)

        # A shard that has stalled can add a notice.
        commands = (line for line in iter(monitor.reply, CLOSED) if "pontoon:0]" not in line)
        lines = [next(commands).split("] ")[1] for _ in KEYS]
        assert sorted(lines) == sorted(f'"SET" "{key}" "seen"' for key in KEYS)

    entries = clients[2].slowlog_get(3)[::-1]
    assert [entry["command"].decode() for entry in entries] == [f"SET {k} seen" for k in KEYS]
    assert [entry["id"] - entries[0]["id"] for entry in entries] == [0, 1, 2]


def test_a_script_is_noticed_and_killed_from_another_shard(service, clients):
    clients[0].config_set("busy-reply-threshold", 50)
    with Resp3(service.shards[1]) as looping, Resp3(service.shards[2]) as killer:
        looping.send("EVAL", "while true do end", 0)
        wait_for("the script", lambda: killer.call("PING").startswith("-BUSY"))
        assert killer.call("SET", KEYS[0], 1) == "+OK"

        assert killer.call("SCRIPT", "KILL") == "+OK"
        assert "killed" in looping.reply()
        assert killer.call("SCRIPT", "KILL").startswith("-NOTBUSY")
        assert "encoding:int" in killer.call("DEBUG", "OBJECT", KEYS[0])
        wait_for("the end of the script", lambda: killer.call("PING") == "+PONG")


@pytest.mark.long
@pytest.mark.not_in_ci("the packages of tests/run --all")
def test_redis_exporter_sees_all_shards(service, clients):
    clients[0].mset(dict.fromkeys(KEYS, 1))
    status = service.status()
    address = f"127.0.0.1:{free_port()}"
    command = ["prometheus-redis-exporter", "-redis.addr", status["uri"]]
    command += ["-tls-ca-cert-file", status["ca"], "-web.listen-address", address]
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    with subprocess.Popen(command, stderr=subprocess.DEVNULL) as exporter:
        try:
            scrape = wait_for("a scrape", lambda: direct.open(f"http://{address}/metrics").read())
        finally:
            exporter.terminate()
    assert {b"redis_up 1", b'redis_db_keys{db="db0"} 3'} <= set(scrape.splitlines())


@pytest.mark.long
def test_a_shard_that_does_not_answer_is_named(service, clients):
    with suspended(service.shards[2]):
        assert clients[1].info("keyspace")["cluster_missing_shards"] == 2
        with pytest.raises(redis.RedisError, match="shard 2 is unavailable"):
            clients[1].client_list()
