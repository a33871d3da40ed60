"""Hash fields expire on every node, for every kind of client, and on Redis replicas."""

import subprocess

import pytest
import redis

from harness import metrics, wait_for

pytestmark = pytest.mark.long_lease

DISTANT = 4_102_444_800_000


def fill(client, key, count, **expiry):
    client.hsetex(key, mapping={f"f{n}": n for n in range(count)}, **expiry)


def test_expiry_is_announced_counted_and_survives_a_switchover(new_cluster):
    cluster = new_cluster("premium", "--unrestricted")
    client = cluster.client(decode_responses=True)
    client.config_set("notify-keyspace-events", "Kgh")
    events = client.pubsub()
    events.subscribe("__keyspace@0__:small")
    assert events.get_message(timeout=60)["type"] == "subscribe"

    client.hset("large", "kept", 1)
    fill(client, "large", 5000, px=1)
    fill(client, "small", 3, px=1)
    fill(client, "lasting", 3, pxat=DISTANT)
    announced = [events.get_message(timeout=60)["data"] for _ in range(4)]
    assert announced == ["hset", "hexpire", "hexpired", "del"]
    wait_for("background expiry", lambda: client.info("stats")["expired_fields"] == 5003)
    assert client.info("keyspace")["db0"]["keys_with_volatile_items"] == 1
    assert "pontoon_hash_fields_expired_total 5003" in metrics(cluster.primary())
    client.config_resetstat()
    assert client.info("stats")["expired_fields"] == 0

    # These fields stay stored, so each node has to hide them itself.
    client.execute_command("DEBUG", "SET-ACTIVE-EXPIRE", 0)
    fill(client, "large", 5000, px=1)
    wait_for("the fields to expire", lambda: client.hlen("large") == 1)
    assert client.eval("return redis.call('HKEYS', KEYS[1])", 1, "large") == ["kept"]
    standby = cluster.standby()
    reader = cluster.client(standby, decode_responses=True, single_connection_client=True)
    reader.readonly()
    wait_for("the standby to hide them", lambda: reader.hgetall("large") == {"kept": "1"})
    client.restore("restored", 0, cluster.client().dump("large"))
    assert client.hgetall("restored") == {"kept": "1"}

    cluster.switch_over(standby)
    client = cluster.client(standby, decode_responses=True)
    assert client.hlen("large") == 1
    assert client.hpexpiretime("lasting", "f0") == [DISTANT]


def test_an_expiring_field_aborts_a_watch_and_invalidates_a_cache(new_cluster):
    cluster = new_cluster("hobbyist", "--unrestricted")
    client = cluster.client(decode_responses=True)
    client.execute_command("DEBUG", "SET-ACTIVE-EXPIRE", 0)

    def cluster_time_passes(key):
        wait_for("the time to pass", lambda: not client.exists(key))

    def watch_a_field_that_is_about_to_expire(pipe):
        client.hset("h", "kept", 1)
        client.pipeline().hsetex("h", "f", 1, px=300).set("timer", 1, px=300).execute()
        pipe.watch("h")
        return pipe.hexists("h", "f")

    with client.pipeline() as pipe:
        wait_for("a watch", lambda: pipe.reset() or watch_a_field_that_is_about_to_expire(pipe))
        cluster_time_passes("timer")
        pipe.multi()
        with pytest.raises(redis.WatchError):
            pipe.hlen("h").execute()

        # Deleting a field that had expired before the watch is no change.
        pipe.watch("h")
        assert pipe.hlen("h") == 1
        pipe.multi()
        assert pipe.hlen("h").execute() == [1]

    listener = cluster.client(decode_responses=True).pubsub()
    listener.execute_command("CLIENT", "ID")
    listener_id = listener.parse_response()
    listener.subscribe("__redis__:invalidate")
    assert listener.get_message(timeout=60)["type"] == "subscribe"
    client.hsetex("h", "f", 1, px=1)
    tracked = cluster.client(single_connection_client=True)
    tracked.client_tracking_on(listener_id, bcast=True)
    client.execute_command("DEBUG", "SET-ACTIVE-EXPIRE", 1)
    assert listener.get_message(timeout=60)["data"] == ["h"]


@pytest.mark.long
@pytest.mark.parametrize("name", ["redis-7.4", "redis-8.8", "valkey-9.1"])
def test_a_replica_gets_the_same_fields_and_times(new_cluster, new_peer, name):
    cluster = new_cluster()
    status, client = cluster.status(), cluster.client()
    own = cluster.dir.parent / "replica.pem"
    certificate = ["-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=replica"]
    subprocess.run(["openssl", "req", *certificate, "-keyout", own, "-out", own], check=True)
    flags = ["--tls-replication", "yes", "--tls-ca-cert-file", status["ca"]]
    flags += ["--tls-cert-file", own, "--tls-key-file", own, "--masterauth", status["password"]]
    replica = new_peer(name, *flags, "--replicaof", "localhost", status["port"]).client()
    wait_for("the link", lambda: replica.info("replication")["master_link_status"] == "up")

    fill(client, "h", 10, ex=1000)
    client.hexpire("h", 2000, "f0", "f1", gt=True)
    client.hpersist("h", "f2")
    client.hgetex("h", "f3", ex=3000)
    client.hgetdel("h", "f4")
    client.hincrby("h", "f5", 1)
    client.hincrbyfloat("h", "f6", 0.5)
    client.hsetex("h", "f7", "new", keepttl=True)
    client.hexpire("h", 0, "f8")
    client.hpexpire("h", 1, "f9")
    fill(client, "emptied", 2000, px=1)
    wait_for("expiry", lambda: client.info("stats")["expired_fields"] == 2002)
    client.set("last", 1)
    wait_for("the replica", lambda: replica.exists("last"))

    fields = [f"f{n}" for n in range(10)]
    assert replica.hgetall("h") == client.hgetall("h")
    assert replica.hpexpiretime("h", *fields) == client.hpexpiretime("h", *fields)
    assert (replica.hlen("h"), replica.dbsize()) == (7, 2)
    assert replica.info("stats")["unexpected_error_replies"] == 0
