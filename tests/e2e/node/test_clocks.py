"""Wrong wall clocks change no TTL, are reported, and an operator can correct cluster time."""

import json
import os
import signal
import time

import pytest
import redis

from clocks import DAY, HOUR, Clocks
from harness import REPOSITORY, metrics, pontoon, wait_for


@pytest.fixture
def clocks(tmp_path):
    clocks = Clocks(tmp_path / "clocks")
    yield clocks
    clocks.remove_shared_memory()


def time_ms(client):
    seconds, micros = client.time()
    return seconds * 1000 + micros // 1000


def assert_ahead(client, ahead_s):
    """Checks TIME against the true time."""
    before = time.time()
    ahead = time_ms(client) / 1000 - ahead_s
    assert before - 0.5 < ahead < time.time() + 0.5


class Lock:
    """A key with a TTL. Its checks allow for the time that requests take on a busy machine."""

    def __init__(self, client, name, ttl_ms):
        self.name, self.ttl_ms = name, ttl_ms
        self.sent = time.monotonic()
        assert client.set(name, "held", nx=True, px=ttl_ms)
        self.received = time.monotonic()

    def check(self, client, tolerance_ms=None):
        """Checks that the TTL has run at the true rate, and returns whether the key exists."""
        tolerance_ms = tolerance_ms or self.ttl_ms / 100
        shortest_ms = (time.monotonic() - self.received) * 1000
        left_ms = client.pttl(self.name)
        longest_ms = (time.monotonic() - self.sent) * 1000

        counted_ms = self.ttl_ms - max(left_ms, 0)
        assert counted_ms <= longest_ms + tolerance_ms, "the TTL runs fast"
        assert left_ms < 0 or counted_ms >= shortest_ms - tolerance_ms, "the TTL runs slow"
        return left_ms >= 0

    def follow(self, client):
        while self.check(client):
            time.sleep(0.02)


def metric(node, name):
    [line] = [line for line in metrics(node).splitlines() if line.startswith(name + " ")]
    return float(line.split()[1])


def node_log(service, node):
    return (service.dir / f"node-{node['id']}/log/node.log").read_text()


def doctor(service):
    done = pontoon("doctor", "--data-dir", service.dir, "--output", "json", check=False)
    return next(found for found in json.loads(done.stdout) if found["what"] == "cluster time")


def kill_all(service):
    old = {node["pid"] for node in service.status()["nodes"]}
    for pid in old:
        os.kill(pid, signal.SIGKILL)
    wait_for("new nodes", lambda: not old & {node["pid"] for node in service.status()["nodes"]})
    wait_for("a write", lambda: service.client().set("probe", 1))


@pytest.mark.parametrize("plan", ["business", pytest.param("premium", marks=pytest.mark.long)])
def test_one_wrong_clock_moves_nothing(clocks, new_cluster, plan):
    cluster = new_cluster(plan, "--program", clocks.program)
    primary, standby, client = cluster.primary(), cluster.standby(), cluster.client()
    clocks.step(cluster, HOUR, [primary["id"]])

    Lock(client, "lock", 3000).follow(client)
    assert_ahead(client, 0)
    assert abs(client.info("pontoon")["clock_skew_ms"] / 1000 - HOUR) < 1
    assert abs(metric(primary, "pontoon_clock_skew_seconds") - HOUR) < 1
    assert abs(metric(primary, "pontoon_cluster_time_error_seconds")) < 1
    notice = f"the clock of node {primary['id']} is 3600 s ahead of cluster time"
    assert cluster.admin("status")["notices"] == [notice]
    assert "wall clock disagrees with cluster time" in node_log(cluster, primary)

    # The time continues at a right clock, at the wrong one, and after every process was killed.
    lock = Lock(client, "long lock", 600_000)
    for change in (
        lambda: cluster.switch_over(standby),
        lambda: cluster.switch_over(primary),
        lambda: kill_all(cluster),
    ):
        change()
        wait_for("a write", lambda: cluster.client().set("probe", 1))
        assert lock.check(cluster.client(), tolerance_ms=100)

    # Two nodes suffice for a write, but a correction needs both of those with a right clock.
    correction = wait_for("a majority of the clocks", lambda: cluster.admin("correct-clock"))
    assert abs(correction["step_ms"]) < 500
    assert_ahead(cluster.client(), 0)


def test_a_start_a_day_ahead_is_reported_and_corrected(clocks, new_cluster):
    clocks.set(DAY)
    cluster = new_cluster("hobbyist", "--program", clocks.program)
    node, client = cluster.primary(), cluster.client()
    clocks.step(cluster, 0)

    client.set("absolute", 1, exat=client.time()[0] + 600)
    assert 570 < client.ttl("absolute") <= 600
    Lock(client, "lock", 3000).follow(client)

    assert abs(client.info("pontoon")["cluster_time_error_ms"] / 1000 - DAY) < 1
    assert abs(metric(node, "pontoon_cluster_time_error_seconds") - DAY) < 1
    assert "pontoon admin correct-clock" in cluster.admin("status")["notices"][-1]
    assert "pontoon admin correct-clock" in node_log(cluster, node)
    finding = doctor(cluster)
    assert finding["grade"] == "bad" and "86400 s behind" in finding["found"]
    with pytest.raises(redis.ResponseError):
        client.execute_command("DEBUG", "CORRECT-CLOCK")

    lock = Lock(client, "long lock", 600_000)
    assert abs(cluster.admin("correct-clock")["step_ms"] / 1000 + DAY) < 1
    kill_all(cluster)
    client = cluster.client()
    assert_ahead(client, 0)
    assert lock.check(client, tolerance_ms=100)
    assert cluster.admin("status")["notices"] == []
    wait_for("doctor to agree", lambda: doctor(cluster)["grade"] == "good")

    # After a reboot, only the wall clock and the stored correction are left.
    cluster.stop()
    (cluster.dir / "node-1/data/course.json").unlink()
    cluster.start()
    assert_ahead(cluster.client(), 0)
    assert lock.check(cluster.client(), tolerance_ms=100)


def write_absolute_times(client, prefix, at):
    """Sets every kind of stored time: expiry times to `at`, and a delivery to a day earlier."""
    run = client.execute_command
    run("SET", f"{prefix}set", 1, "PXAT", at)
    for name in "expire", "getex":
        client.set(prefix + name, 1)
    client.pexpireat(f"{prefix}expire", at)
    client.getex(f"{prefix}getex", pxat=at)
    client.restore(f"{prefix}restore", at, client.dump(f"{prefix}set"), absttl=True)

    run("HSETEX", f"{prefix}hash", "PXAT", at, "FIELDS", 1, "a", 1)
    client.hset(f"{prefix}hash", "b", 1)
    run("HPEXPIREAT", f"{prefix}hash", at, "FIELDS", 1, "b")

    entry = client.xadd(f"{prefix}stream", {"f": 1})
    client.xgroup_create(f"{prefix}stream", "group", 0)
    client.xreadgroup("group", "reader", {f"{prefix}stream": ">"})
    client.xclaim(f"{prefix}stream", "group", "reader", 0, [entry], time=at - DAY * 1000)


def absolute_times(client, prefix):
    """The set of times that `write_absolute_times` has stored, each as its `at`."""
    times = {client.pexpiretime(prefix + name) for name in ("set", "expire", "getex", "restore")}
    times.update(client.execute_command("HPEXPIRETIME", f"{prefix}hash", "FIELDS", 2, "a", "b"))
    [group] = client.xinfo_stream(f"{prefix}stream", full=True)["groups"]
    return times | {group["pending"][0][2] + DAY * 1000}


@pytest.mark.parametrize("ahead_s", [HOUR, -HOUR // 2], ids=["forward", "back"])
def test_absolute_times_agree_after_a_correction(clocks, new_cluster, new_peer, tmp_path, ahead_s):
    if ahead_s < 0:
        # Certificates are not valid before they are issued, so start ahead and step back.
        clocks.set(-ahead_s)
    cluster = new_cluster("business", "--unrestricted", "--program", clocks.program)
    client = cluster.client()
    files = {"ca-cert": "ca.pem", "cert": "server.pem", "key": "server.key"}
    tls = [word for n, file in files.items() for word in (f"--tls-{n}-file", cluster.dir / file)]
    password = cluster.status()["password"]
    replica = new_peer("redis-8.8", *tls, "--tls-replication", "yes", "--masterauth", password)
    replica.client().execute_command("REPLICAOF", "127.0.0.1", cluster.port())

    old_at = time_ms(client) + 600_000
    write_absolute_times(client, "old:", old_at)
    wait_for("the replica", lambda: absolute_times(replica.client(), "old:") == {old_at})
    clocks.step(cluster, max(ahead_s, 0))
    wait_for("the error", lambda: abs(client.info("pontoon")["cluster_time_error_ms"]) > 60_000)
    step_ms = cluster.admin("correct-clock")["step_ms"]
    assert abs(step_ms / 1000 - ahead_s) < 1
    assert_ahead(client, max(ahead_s, 0))
    wait_for("a copy", lambda: absolute_times(replica.client(), "old:") == {old_at + step_ms})

    at = time_ms(client) + 600_000
    write_absolute_times(client, "new:", at)
    assert 570 < client.ttl("old:set") <= client.ttl("new:set") <= 600
    [pending] = client.xpending_range("old:stream", "group", "-", "+", 1)
    assert 0 <= pending["time_since_delivered"] - (DAY - 600) * 1000 < 60_000
    client.set("past", 1, pxat=time_ms(client) - 1)
    assert not client.exists("past")
    for now_ms in (
        int(client.xadd("ids", {"f": 1}).split(b"-")[0]),
        client.eval("return redis.call('TIME')[1] * 1000", 0),
        client.info("server")["server_time_usec"] // 1000,
        time_ms(cluster.client(cluster.standby())),
    ):
        assert -1500 < now_ms - (at - 600_000) < 30_000

    def agrees(other):
        old, new = absolute_times(other, "old:"), absolute_times(other, "new:")
        return (old, new) == ({old_at + step_ms}, {at})

    standby = cluster.client(cluster.standby(), single_connection_client=True)
    standby.execute_command("READONLY")
    for other in client, standby, replica.client():
        wait_for("the same times", lambda other=other: agrees(other))

    # Payloads and files hold cluster time in both directions.
    for name in "new:hash", "new:stream":
        client.restore(name, 0, client.dump(name), replace=True)
    assert agrees(client)
    pontoon("export", tmp_path / "dump.rdb", "--dir", cluster.dir, "--dialect", "redis-8.8")
    loaded = new_peer("redis-8.8", "--dir", tmp_path)
    wait_for("the export to load", lambda: agrees(loaded.client()))
    pontoon("import", tmp_path / "dump.rdb", "--dir", cluster.dir, "--flush")
    assert agrees(client)

    client.flushall()
    client.execute_command("REPLICAOF", "127.0.0.1", loaded.port)
    wait_for("the source's times", lambda: agrees(client))
    client.execute_command("REPLICAOF", "NO", "ONE")
    cluster.kill_primary()
    wait_for("the same times after a failover", lambda: agrees(cluster.client()))
    assert_ahead(cluster.client(), max(ahead_s, 0))


def test_an_import_goes_by_the_time_of_the_service(clocks, new_cluster, new_peer, monkeypatch):
    cluster, source = new_cluster(), new_peer()
    source.client().set("key", 1, ex=600)
    source.client().save()

    monkeypatch.setattr("harness.BIN", clocks.program)
    clocks.set(HOUR, [""])
    pontoon("import", source.dir / "dump.rdb", "--dir", cluster.dir)
    clocks.set(0, [""])
    assert 500 < cluster.client().ttl("key") <= 600


def test_no_copy_loses_keys_to_a_cluster_time_that_is_ahead(clocks, new_cluster, new_peer):
    source = new_peer()
    source.client().set("plain", 1)
    source.client().set("expiring", 1, ex=1000)
    source.client().save()
    clocks.set(HOUR)
    cluster = new_cluster("hobbyist", "--unrestricted", "--program", clocks.program)
    client = cluster.client()

    # While all clocks are ahead, the service cannot know that its copy is wrong.
    client.execute_command("REPLICAOF", "127.0.0.1", source.port)
    wait_for("the first copy", lambda: client.keys() == [b"plain"])
    clocks.step(cluster, 0)
    wait_for("the pause", lambda: "correct-clock" in cluster.command("INFO", "pontoon"))
    cluster.admin("correct-clock")
    wait_for("the second copy", lambda: 900 < client.ttl("expiring") <= 1000)

    client.execute_command("REPLICAOF", "NO", "ONE")
    clocks.step(cluster, -HOUR)
    wait_for("the error", lambda: client.info("pontoon")["cluster_time_error_ms"] > 60_000)
    refused = pontoon(
        "import", source.dir / "dump.rdb", "--flush", "--dir", cluster.dir, check=False
    )
    assert refused.returncode == 1 and "correct-clock" in refused.stderr
    assert client.dbsize() == 2


def test_the_console_raises_an_alert_and_corrects(clocks, new_console, tmp_path):
    catalog = (REPOSITORY / "src/console/catalog.toml").read_text()
    release = f'\n[[release]]\nid = "test"\nname = "test"\nprogram = "{clocks.program}"\n'
    (tmp_path / "catalog.toml").write_text(catalog + release)
    clocks.set(HOUR)
    console = new_console("--catalog", tmp_path / "catalog.toml")
    service_id = console.create()
    service = console.service(service_id)
    clocks.step(service, 0)

    def has_event(text):
        return any(event["text"].startswith(text) for event in console.events(service_id))

    wait_for("the alert", lambda: has_event("cluster time is 3600 s ahead of a majority"), 30)
    said = pontoon("service", "correct-clock", service_id, "--dir", console.dir).stdout
    assert said.startswith("cluster time was set back by 3") and has_event(said.strip())
    assert_ahead(service.client(), 0)
    wait_for("the end of the alert", lambda: has_event("resolved: cluster time is"))
