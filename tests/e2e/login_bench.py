"""Measures how logins by token delay another client, and how soon invalid sessions are closed.

    tests/e2e/run --login-bench

PONTOON_BIN should be a release build. Passwords and tokens take turns, and a ratio is the median of
the turns' ratios, with the lowest and the highest.
"""

import contextlib
import json
import multiprocessing
import resource
import tempfile
import time
from pathlib import Path
from statistics import median

from harness import Cluster, wait_for
from logins import Ca, Issuer, open_connection
from resp import CLOSED

TURNS = 5
CLIENTS = 2000


def measure_gets(cluster, is_ready, is_done, longest):
    connection = open_connection(cluster)
    connection.call("AUTH", cluster.status()["password"])
    is_ready.set()
    while not is_done.is_set():
        started = time.perf_counter()
        connection.call("GET", "key")
        longest.value = max(longest.value, time.perf_counter() - started)


def longest_get(cluster, secrets):
    """The longest GET while a client connects and signs in for each secret."""
    is_ready, is_done = multiprocessing.Event(), multiprocessing.Event()
    longest = multiprocessing.Value("d", 0)
    args = (cluster, is_ready, is_done, longest)
    process = multiprocessing.Process(target=measure_gets, args=args, daemon=True)
    process.start()
    is_ready.wait()

    # All AUTHs arrive together, so that the handshakes do not spread them out.
    connections = [open_connection(cluster) for _ in secrets]
    for connection, secret in zip(connections, secrets, strict=True):
        connection.send("AUTH", "app", secret)
    replies = {connection.reply() for connection in connections}
    assert replies == {"+OK"}, replies

    is_done.set()
    process.join()
    for connection in connections:
        connection.close()
    wait_for("the clients to leave", lambda: cluster.client().info()["connected_clients"] < 10)
    return longest.value


def time_to_close(cluster, connections, setting, value):
    """The seconds from sending a CONFIG SET until the last connection is closed."""
    assert {connection.call("SET", "key", "value") for connection in connections} == {"+OK"}
    client = cluster.client()
    client.ping()

    started = time.perf_counter()
    client.config_set(setting, value)
    assert {connection.reply() for connection in connections} == {CLOSED}
    elapsed = time.perf_counter() - started
    for connection in connections:
        connection.close()
    return elapsed


def report(name, values):
    print(f"{name}: {median(values):.3f} ({min(values):.3f} to {max(values):.3f})", flush=True)


def compare_logins(cluster, issuer):
    tokens = [issuer.token(jti=str(number)) for number in range(CLIENTS)]
    turns = [
        (longest_get(cluster, tokens), longest_get(cluster, ["secret"] * CLIENTS))
        for _ in range(TURNS)
    ]
    report("longest GET by token, ms", [1000 * token for token, _ in turns])
    report("longest GET by password, ms", [1000 * password for _, password in turns])
    report("longest GET, token / password", [token / password for token, password in turns])


def measure_closing(cluster, issuer, ca):
    """Half of the clients are forwarded by a standby."""
    nodes = [cluster.primary(), cluster.standby()] * (CLIENTS // 2)
    client = cluster.client()
    client.config_set("tls-client-ca", ca.pem, "tls-auth-clients", "optional")
    client.config_set("tls-auth-clients-user", "CN")

    removals, revocations = [], []
    for _ in range(TURNS):
        client.config_set("token-rules", json.dumps([issuer.rule()]))
        token = issuer.token()
        connections = [open_connection(cluster, node) for node in nodes]
        assert {connection.call("AUTH", "app", token) for connection in connections} == {"+OK"}
        removals.append(time_to_close(cluster, connections, "token-rules", ""))

        certificates = [ca.issue("app") for _ in nodes]
        pairs = zip(nodes, certificates, strict=True)
        connections = [open_connection(cluster, *pair) for pair in pairs]
        revoked = ca.revoke(*certificates)
        revocations.append(time_to_close(cluster, connections, "tls-client-crl", revoked))
    report("closed after removing a rule, s", removals)
    report("closed after revoking, s", revocations)


def main():
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))

    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        issuer = stack.enter_context(contextlib.closing(Issuer(directory)))
        cluster = Cluster(directory / "cluster", "premium", ["--unrestricted"])
        stack.callback(cluster.stop)
        cluster.start()

        client = cluster.client()
        client.execute_command("ACL", "SETUSER", "app", "on", ">secret", "~*", "+@all")
        client.config_set("token-rules", json.dumps([issuer.rule()]))
        compare_logins(cluster, issuer)
        measure_closing(cluster, issuer, Ca(directory))


if __name__ == "__main__":
    main()
