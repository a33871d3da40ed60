"""A driver that probes for a Sentinel finds none, and one that is configured for it does."""

import contextlib

from redis.sentinel import Sentinel

from resp import Connection


def detected_type(status, user, introduction, sends_info=True):
    """Makes the handshake of StackExchange.Redis, in which each successful reply sets the type."""
    with contextlib.closing(Connection(status["port"], status["ca"])) as connection:
        assert connection.call("AUTH", user, "secret") == "+OK"
        connection.call("CLIENT", *introduction)
        is_sentinel = isinstance(connection.call("SENTINEL", "MASTERS"), list)
        if sends_info and "redis_mode:standalone" in connection.call("INFO", "server"):
            is_sentinel = False
    return "sentinel" if is_sentinel else "standalone"


def test_stackexchange_redis_sees_a_standalone_server_with_any_permissions(new_cluster):
    cluster = new_cluster("hobbyist")
    status = cluster.status()
    cluster.command("ACL", "SETUSER", "admin", "on", ">secret", "~*", "+@all")
    cluster.command("ACL", "SETUSER", "app", "on", ">secret", "~*", "+@all", "-@dangerous")

    named = [["SETINFO", "lib-name", "SE.Redis"], ["SETNAME", "web(SE.Redis-v2.6.122)"]]
    for user in "app", "admin":
        assert detected_type(status, user, ["SETNAME", "web"]) == "standalone"
        for introduction in named:
            assert detected_type(status, user, introduction, sends_info=False) == "standalone"

    options = {"ssl": True, "ssl_ca_certs": status["ca"], "username": "app", "password": "secret"}
    sentinel = Sentinel([("localhost", status["port"])], sentinel_kwargs=options, **options)
    assert sentinel.master_for("mymaster").set("key", "value")
