"""The setting `sentinel` allows ROLE, and lets a standby answer reads at the replica URI."""

import contextlib

import pytest
from redis.exceptions import NoPermissionError
from redis.sentinel import Sentinel

from harness import wait_for
from resp import Connection

pytestmark = pytest.mark.long_lease


def sentinel_of(service):
    status = service.status()
    options = {"ssl": True, "ssl_ca_certs": status["ca"], "password": status["password"]}
    options["socket_timeout"] = 60
    return Sentinel([("localhost", status["port"])], sentinel_kwargs=options, **options)


def test_the_setting_allows_role_and_moves_reads_to_the_standby(new_cluster):
    service = new_cluster("business")
    sentinel = sentinel_of(service)
    primary = sentinel.master_for("mymaster")
    primary.set("key", "value")

    def reads_at_primary():
        hits = primary.info("stats")["keyspace_hits"]
        with sentinel.slave_for("mymaster") as replica:
            assert replica.get("key") == b"value"
        return primary.info("stats")["keyspace_hits"] > hits

    assert reads_at_primary()
    with pytest.raises(NoPermissionError, match=r"'role' command; .* setting 'sentinel'"):
        primary.role()

    service.command("CONFIG", "SET", "sentinel", "yes")
    wait_for("a read at the standby", lambda: not reads_at_primary())
    assert primary.role()[0] == b"master"

    # A write moves the session to the primary, where it keeps its role.
    replica = sentinel.slave_for("mymaster")
    assert replica.role()[0] == b"slave"
    assert replica.set("key", "value")
    assert replica.role()[0] == b"slave"

    # Other clients of a standby must not get stale reads.
    assert "r" not in service.client(service.standby()).client_info()["flags"]

    service.command("CONFIG", "SET", "sentinel", "no")
    wait_for("a read at the primary", reads_at_primary)
    with pytest.raises(NoPermissionError):
        primary.role()


def test_a_single_node_has_both_roles_and_applies_acl_rules(new_cluster):
    service = new_cluster("hobbyist", "--set=sentinel=true")
    sentinel = sentinel_of(service)
    for redirect in "yes", "no":
        service.command("CONFIG", "SET", "redirect", redirect)
        assert sentinel.master_for("mymaster").role()[0] == b"master"
        assert sentinel.slave_for("mymaster").role()[0] == b"slave"

    service.command("ACL", "SETUSER", "app", "on", ">secret", "+@all", "-role")
    with pytest.raises(NoPermissionError, match=r"'role' command$"):
        service.client(username="app", password="secret").role()

    status = service.status()
    with contextlib.closing(Connection(status["replica_port"], status["ca"])) as connection:
        for command, flags in ("PING", "r"), ("READWRITE", "N"), ("RESET", "r"):
            connection.call(command)
            assert connection.call("AUTH", status["password"]) == "+OK"
            assert f" flags={flags} " in connection.call("CLIENT", "INFO")
