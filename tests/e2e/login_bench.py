"""Measures how logins by token delay another client, and how soon invalid sessions are closed.

    tests/e2e/run --login-bench

PONTOON_BIN should be a release build. Passwords and tokens take turns, and a ratio is the median of
the turns' ratios, with the lowest and the highest.
"""

import contextlib
import json
import multiprocessing
import resource
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

from harness import Cluster
from logins import Ca, Issuer, open_connection
from resp import CLOSED

TURNS = 5
TURN_SECONDS = 2
CLIENTS = 2000


def progress(text):
    print(text, file=sys.stderr, flush=True)


def measure_gets(cluster, is_ready, is_done, longest):
    connection = open_connection(cluster)
    connection.call("AUTH", cluster.status()["password"])
    is_ready.set()
    while not is_done.is_set():
        started = time.perf_counter()
        connection.call("GET", "key")
        longest.value = max(longest.value, time.perf_counter() - started)


def longest_get(cluster, connections, secrets):
    """The longest GET while each connection signs in with its secret."""
    assert {connection.call("RESET") for connection in connections} == {"+RESET"}
    is_ready, is_done = multiprocessing.Event(), multiprocessing.Event()
    longest = multiprocessing.Value("d", 0)
    args = (cluster, is_ready, is_done, longest)
    process = multiprocessing.Process(target=measure_gets, args=args, daemon=True)
    process.start()
    is_ready.wait()

    started = time.monotonic()
    for connection, secret in zip(connections, secrets, strict=True):
        connection.send("AUTH", "app", secret)
    replies = {connection.reply() for connection in connections}
    assert replies == {"+OK"}, replies
    elapsed = time.monotonic() - started

    # A longer turn would have a longer maximum by chance alone.
    time.sleep(max(0, TURN_SECONDS - elapsed))
    is_done.set()
    process.join()
    progress(f"signed in after {elapsed:.2f} s; longest GET {1000 * longest.value:.1f} ms")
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
    progress(f"closed {elapsed:.2f} s after a change of {setting}")
    return elapsed


def report(name, values):
    print(f"{name}: {median(values):.3f} ({min(values):.3f} to {max(values):.3f})", flush=True)


def compare_logins(cluster, issuer):
    tokens = [issuer.token(jti=str(number)) for number in range(CLIENTS)]

    # The clients connect first, because the handshakes would spread the logins out.
    progress(f"opening {CLIENTS} connections")
    connections = []
    for _ in range(CLIENTS):
        connections.append(open_connection(cluster))
        connections[-1].call("AUTH", "app", "secret")
    turns = [
        [longest_get(cluster, connections, secrets) for secrets in (tokens, ["secret"] * CLIENTS)]
        for _ in range(TURNS)
    ]
    for connection in connections:
        connection.close()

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
        connections = []
        for node in nodes:
            connections.append(open_connection(cluster, node))
            assert connections[-1].call("AUTH", "app", token) == "+OK"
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
