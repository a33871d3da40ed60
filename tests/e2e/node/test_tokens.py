"""Logins with signed tokens: refusals, key rotation, expiry, and drivers that renew them."""

import contextlib
import hmac
import json
import socket
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event

import jwt
import pytest
import redis
from cryptography.hazmat.primitives.serialization import PublicFormat
from jwt.utils import base64url_encode
from redis.auth.token import JWToken
from redis.credentials import StreamingCredentialProvider

from chromium import node_modules
from disk_keys import replace_text
from harness import BIN, pontoon, wait_for
from http_clients import HttpClient
from logins import PEM, Ca, Issuer, new_key, open_connection
from regions import dev, start_standby
from resp import CLOSED, encode
from shards import KEYS, Sharded

WRONGPASS = "-WRONGPASS invalid username-password pair or user is disabled."


@pytest.fixture
def issuer(tmp_path):
    with contextlib.closing(Issuer(tmp_path)) as issuer:
        yield issuer


def set_rules(service, *rules):
    client = service.client()
    for rule in rules:
        client.execute_command("ACL", "SETUSER", rule["user"], "on", "~*", "&*", "+@all")
    client.config_set("token-rules", json.dumps(rules))


def sign_in(service, *credentials, node=None):
    """The user that AUTH signs in as, or its error."""
    with contextlib.closing(open_connection(service, node)) as connection:
        reply = connection.call("AUTH", *credentials)
        return connection.call("ACL", "WHOAMI") if reply == "+OK" else reply


def session(service, token, node=None):
    connection = open_connection(service, node)
    assert connection.call("AUTH", "app", token) == "+OK"
    return connection


def forged(issuer, algorithm):
    """A token without a signature, or with an HMAC whose secret is the issuer's public key."""
    parts = [{"alg": algorithm, "kid": issuer.kid}, issuer.claims()]
    signed = b".".join(base64url_encode(json.dumps(part).encode()) for part in parts)
    public = issuer.keys[issuer.kid][1].public_key()
    secret = public.public_bytes(PEM, PublicFormat.SubjectPublicKeyInfo)
    signature = hmac.digest(secret, signed, "sha256") if algorithm == "HS256" else b""
    return signed + b"." + base64url_encode(signature)


@pytest.mark.long_lease
def test_a_refusal_has_its_reason_in_the_log_and_never_tries_the_password(new_cluster, issuer):
    cluster = new_cluster("hobbyist", "--unrestricted")
    client = cluster.client()
    tokens = []
    for algorithm in ["ES256", "ES384", "EdDSA", "PS512", "RS256"]:
        issuer.add_key(algorithm)
        tokens.append(issuer.token())
    set_rules(cluster, issuer.rule("admin", sub="root"), issuer.rule())
    client.config_set("slowlog-log-slower-than", 0, "http", "yes")

    assert [sign_in(cluster, "app", token) for token in tokens] == ["app"] * 5
    assert sign_in(cluster, tokens[0] + "\n") == sign_in(cluster, "0-1-2", tokens[0]) == "app"
    assert sign_in(cluster, "app", issuer.token(groups=["g" * 36] * 280)) == "app"
    assert cluster.client(username="app", password=tokens[0], protocol=3).acl_whoami() == b"app"

    # The user accepts any password, so a fallback would succeed.
    client.execute_command("ACL", "SETUSER", "app", "nopass")
    other_key = jwt.encode(issuer.claims(), new_key("RS256"), "RS256", {"kid": issuer.kid})
    for token, reason in [
        (forged(issuer, "none"), "algorithm is not allowed"),
        (forged(issuer, "HS256"), "algorithm is not allowed"),
        (other_key, "signature is invalid"),
        (issuer.token(aud="other"), "audience matches no rule"),
        (issuer.token(iss="https://other"), "issuer matches no rule"),
        (issuer.token(sub="root"), "claims match no rule"),
        (tokens[0] + ".x", "malformed"),
    ]:
        assert sign_in(cluster, "app", token) == WRONGPASS
        assert reason in client.acl_log(1)[0]["object"]
    assert sign_in(cluster, "app", issuer.token(-1)) == "-WRONGPASS the token has expired"
    assert client.acl_log(1)[0]["object"] == "the token has expired"
    assert sign_in(cluster, tokens[0], "app") == WRONGPASS

    connection = session(cluster, tokens[0])
    requests = [["MULTI"], ["AUTH", "app", tokens[1]], ["EXEC"], ["AUTH", tokens[1]], ["PING"]]
    connection.write(b"".join(encode(*request) for request in requests))
    replies = [connection.reply().split()[0] for _ in requests]
    assert replies == ["+OK", "-ERR", "-EXECABORT", "+OK", "+PONG"]

    with HttpClient(cluster) as http:
        assert http.call("ACL", "WHOAMI", token=tokens[0]) == "app"
        assert http.call("ACL", "WHOAMI", token="admin:" + issuer.token(sub="root")) == "admin"
        expired = {"error": "WRONGPASS the token has expired"}
        assert http.post("/ping", token=issuer.token(-1)) == (401, expired)

    client.execute_command("ACL", "SETUSER", "app", "off")
    assert "is disabled" in sign_in(cluster, "app", tokens[0])
    logs = [path.read_text("latin-1") for path in cluster.dir.rglob("*.log") if path.is_file()]
    assert "eyJ" not in f"{client.acl_log(100)}{client.slowlog_get(200)}{logs}"


@pytest.mark.long_lease
def test_keys_rotate_and_outlast_an_outage_and_a_restart(new_cluster, issuer):
    cluster = new_cluster("hobbyist", "--unrestricted")
    set_rules(cluster, issuer.rule())
    old = issuer.token()
    assert sign_in(cluster, "app", old) == "app"

    issuer.keys.clear()
    issuer.add_key("ES256")
    assert wait_for("the new key", lambda: sign_in(cluster, "app", issuer.token()) == "app", 10)

    # Tokens with an unknown key share a fetch.
    fetches = issuer.fetches
    connections = [open_connection(cluster) for _ in range(20)]
    for connection in connections:
        connection.send("AUTH", "app", old)
    assert {connection.reply() for connection in connections} == {WRONGPASS}
    assert issuer.fetches - fetches < 5

    issuer.is_down = True
    cluster.kill_primary()
    cluster.wait_healthy()
    wait_for("a failed fetch", lambda: cluster.client().info("stats")["token_key_fetch_errors"])
    assert sign_in(cluster, "app", issuer.token()) == "app"


@pytest.mark.long_lease
def test_a_set_without_a_usable_key_withdraws_the_old_ones(new_cluster, issuer):
    cluster = new_cluster("hobbyist", "--unrestricted")
    token, published = issuer.token(), issuer.key_set()

    for number, keys in enumerate([[], [{"kty": "EC", "crv": "P-521", "x": "AA", "y": "AA"}]]):
        issuer.key_set = lambda: published
        set_rules(cluster, issuer.rule())
        wait_for("a login", lambda: sign_in(cluster, "app", token) == "app")

        # A change of the rules makes the node fetch the keys.
        issuer.key_set = lambda keys=keys: {"keys": keys}
        set_rules(cluster, issuer.rule(), issuer.rule(sub=str(number)))
        wait_for("the withdrawal", lambda: sign_in(cluster, "app", token) == WRONGPASS, 20)


@pytest.mark.long_lease
def test_each_rule_fetches_keys_with_its_own_ca(new_cluster, issuer, tmp_path):
    cluster = new_cluster("hobbyist", "--unrestricted")
    wrong = {**issuer.rule("first"), "ca": Ca(tmp_path, "wrong").pem}
    set_rules(cluster, wrong, issuer.rule("second"))
    wait_for("a login", lambda: sign_in(cluster, "second", issuer.token()) == "second", 20)
    assert sign_in(cluster, "first", issuer.token()) == WRONGPASS


@pytest.mark.long_lease
def test_a_rule_requires_one_scope_among_several(new_cluster, issuer):
    cluster = new_cluster("hobbyist", "--unrestricted")
    set_rules(cluster, {**issuer.rule(scope="cache"), "keys": issuer.key_set()})
    assert sign_in(cluster, "app", issuer.token(scope="openid cache mail")) == "app"
    assert sign_in(cluster, "app", issuer.token(scope="openid cache.read")) == WRONGPASS


@pytest.mark.long_lease
def test_keys_come_from_a_spiffe_bundle(new_cluster, issuer):
    cluster = new_cluster("hobbyist", "--unrestricted")
    subject = "spiffe://example.org/web"

    def token():
        algorithm, key = issuer.keys[issuer.kid]
        claims = {"sub": subject, "aud": ["pontoon"], "exp": int(time.time()) + 600}
        return jwt.encode(claims, key, algorithm, {"kid": issuer.kid})

    by_ca_key = token()
    issuer.add_key("ES256")
    for_certificates, for_tokens = issuer.key_set()["keys"]
    keys = [{**for_certificates, "use": "x509-svid"}, {**for_tokens, "use": "jwt-svid"}]
    issuer.key_set = lambda: {"keys": keys, "spiffe_sequence": 1}

    source = {"issuer": "spiffe://example.org", "keys_url": f"{issuer.url}/keys"}
    set_rules(cluster, {**issuer.rule(sub=subject), **source})
    wait_for("a login", lambda: sign_in(cluster, "app", token()) == "app", 20)
    assert sign_in(cluster, "app", by_ca_key) == WRONGPASS


def test_a_session_ends_with_its_token_or_rule_wherever_it_runs(new_cluster, issuer):
    cluster = new_cluster("premium", "--unrestricted")
    set_rules(cluster, issuer.rule(), issuer.rule(sub="job"))
    standby, other = cluster.nodes("standby")
    for node in [standby, other, cluster.primary()]:
        assert sign_in(cluster, "app", issuer.token(), node=node) == "app"

    def brief_sessions(node):
        token = issuer.token(4)
        idle, blocked, subscriber, reader, renewed, password = (
            session(cluster, token, node) for _ in range(6)
        )
        blocked.send("BLPOP", "empty", 0)
        assert subscriber.call("SUBSCRIBE", "news")[0] == "subscribe"
        assert reader.call("READONLY") == renewed.call("SET", "k", "v") == "+OK"
        assert renewed.call("AUTH", "app", issuer.token()) == "+OK"
        assert password.call("AUTH", cluster.status()["password"]) == "+OK"
        return [idle, blocked, subscriber, reader], [renewed, password]

    groups = [
        wait_for("logins before the expiry", lambda node=node: brief_sessions(node))
        for node in [standby, cluster.primary()]
    ]
    for ending, lasting in groups:
        assert [connection.reply() for connection in ending] == [CLOSED] * 4
        assert [connection.call("GET", "k") for connection in lasting] == ["v", "v"]

    # Only the primary has seen these tokens, so their limits must move with the sessions.
    shortened, job = session(cluster, issuer.token(), standby), session(cluster, issuer.token())
    assert shortened.call("GET", "k") == job.call("GET", "k") == "v"
    assert job.call("AUTH", "app", issuer.token(sub="job")) == "+OK"
    wait_for("a renewal", lambda: shortened.call("AUTH", "app", issuer.token(3)) == "+OK")
    cluster.switch_over(other)
    assert shortened.reply() == CLOSED

    assert job.call("GET", "k") == "v"
    set_rules(cluster, issuer.rule())
    assert job.reply() == CLOSED
    assert groups[0][1][0].call("GET", "k") == "v"


@pytest.mark.long_lease
def test_subscribers_that_cannot_renew_may_be_given_longer(new_cluster, issuer):
    cluster = new_cluster("hobbyist", "--unrestricted")
    set_rules(cluster, issuer.rule())
    cluster.client().config_set("token-subscriber-grace", 3600)
    assert sign_in(cluster, "app", issuer.token()) == "app"

    def open_sessions():
        token = issuer.token(2)
        subscriber, idle = session(cluster, token), session(cluster, token)
        return subscriber.call("SUBSCRIBE", "news") != CLOSED and (subscriber, idle)

    subscriber, idle = wait_for("logins before the expiry", open_sessions)
    assert idle.reply() == CLOSED
    assert cluster.client().publish("news", "late") == 1
    assert subscriber.reply() == ["message", "news", "late"]
    subscriber.write(
        encode("UNSUBSCRIBE") + encode("SET", "key", "late") + encode("SUBSCRIBE", "a")
    )
    assert [subscriber.reply(), subscriber.reply()] == [["unsubscribe", "news", ":0"], CLOSED]
    assert cluster.client().get("key") is None


@pytest.mark.long
def test_an_issuer_that_hangs_delays_no_other(new_cluster, issuer):
    cluster = new_cluster("hobbyist", "--unrestricted")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        hung = {**issuer.rule("other"), "issuer": f"https://127.0.0.1:{silent.getsockname()[1]}"}
        set_rules(cluster, issuer.rule(), hung)
        for _ in range(4):
            issuer.add_key("ES256")
            assert sign_in(cluster, "app", issuer.token()) == "app"


@pytest.mark.long_lease
@pytest.mark.parametrize("shards", [1, pytest.param(2, marks=pytest.mark.long)])
def test_an_import_outlasts_its_tokens(launch, new_peer, issuer, tmp_path, shards):
    service = launch(Sharded, "hobbyist", shards, ["--unrestricted"])
    set_rules(service, issuer.rule())
    source = new_peer("redis-7.2")
    token = tmp_path / "token"

    def renew():
        replace_text(token, issuer.token(6))
        return time.time() + 6

    expiry = renew()
    target = ["--service", f"rediss://app@localhost:{service.port()}", "--token-file", token]
    target += ["--ca", service.status()["ca"]]
    command = [BIN, "import", f"redis://127.0.0.1:{source.port}", "--follow", *target]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        try:
            # The import is busy with transactions for one token's life, and idle for another.
            count = 0
            for is_busy in (True, False):
                while time.time() < expiry + 2:
                    renew()
                    for _ in range(5 * is_busy):
                        count, _ = source.client().pipeline().incr("a").incr("b").execute()
                    time.sleep(0.2)
                expiry = renew()

            source.client().incr("a")
            expected = [b"%d" % (count + 1), b"%d" % count]
            wait_for("the writes", lambda: renew() and service.client().mget("a", "b") == expected)
            errors = process.communicate(timeout=60)[1]
            assert f"{token} must get a valid one before each expiry" in errors
        finally:
            process.kill()


class Provider(StreamingCredentialProvider):
    def __init__(self, token):
        self.token = token

    def get_credentials(self):
        return "app", self.token

    def on_next(self, callback):
        self.renew = callback

    def on_error(self, callback):
        pass

    def is_streaming(self):
        return True


@pytest.mark.ci
@pytest.mark.downloads(install=node_modules)
def test_drivers_renew_through_three_expiries_and_a_failover(new_cluster, issuer):
    cluster = new_cluster("premium", "--unrestricted")
    set_rules(cluster, issuer.rule())
    standby, other = cluster.nodes("standby")
    lifetime = 8

    # At a standby, a connection outlives the primary. Any reconnect is therefore a failure.
    provider = Provider(issuer.token(lifetime))
    client = cluster.client(standby, password=None, credential_provider=provider)
    first_id = client.client_id()
    script = Path(__file__).with_name("token_client.js")
    command = ["node", script, node_modules(), cluster.dir, str(cluster.port(standby))]

    with contextlib.ExitStack() as stack:
        js = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        stack.callback(js.kill)
        pool, stop = stack.enter_context(ThreadPoolExecutor()), Event()
        stack.callback(stop.set)
        expiries = []

        def renew():
            while not stop.wait(1):
                provider.token = issuer.token(lifetime)
                expiries.append(JWToken(provider.token).get_expires_at_ms() / 1000)
                print(provider.token, file=js.stdin, flush=True)
                provider.renew(JWToken(provider.token))

        renewals = pool.submit(renew)
        wait_for("node-redis to connect", lambda: client.exists("node-redis"))
        cluster.switch_over(other)
        # A session that had kept its third token would be closed within two seconds.
        wait_for("three expiries", lambda: client.ping() and time.time() > expiries[2] + 2)
        assert client.client_id() == first_id
        assert client.info("stats")["invalid_logins_closed"] == 0

        # A crash may close a connection whose write has an unknown outcome.
        cluster.kill_primary()
        count = int(wait_for("the new primary", lambda: client.get("node-redis")))
        wait_for("node-redis to continue", lambda: int(client.get("node-redis")) > count + 3)
        stop.set()
        renewals.result()
        results = json.loads(js.communicate()[0])

    assert results["connections"] <= 2, results
    assert not [error for error in results["errors"] if "WRONGPASS" in error or "NOAUTH" in error]


@pytest.mark.long_lease
def test_tokens_work_with_shards_and_imports(launch, issuer, tmp_path):
    service = launch(Sharded, "hobbyist", 3, ["--unrestricted"])
    set_rules(service, issuer.rule())
    connections = [session(shard, issuer.token()) for shard in service.shards]
    for connection in connections:
        assert [connection.call("SET", key, "v") for key in KEYS] == ["+OK"] * 3

    (token := tmp_path / "token").write_text(issuer.token() + "\n")
    target = ["--service", f"rediss://app@localhost:{service.port()}", "--token-file", token]
    target += ["--ca", service.status()["ca"]]
    pontoon("export", tmp_path / "dump.rdb", *target)
    service.client().flushall()
    pontoon("import", tmp_path / "dump.rdb", *target)
    assert service.client().dbsize() == 3

    with pytest.raises(redis.ResponseError, match="rule 1 is invalid: claims is empty"):
        set_rules(service, {**issuer.rule(), "claims": {}})
    for connection, key in zip(connections, KEYS[1:], strict=False):
        connection.send("BLPOP", f"{{{key}}}empty", 0)
    set_rules(service)
    assert [connection.reply() for connection in connections] == [CLOSED] * 3


@pytest.mark.long_lease
def test_a_promoted_region_has_the_keys_during_the_issuers_outage(new_cluster, issuer):
    east = new_cluster("hobbyist", "--unrestricted")
    set_rules(east, issuer.rule())
    assert sign_in(east, "app", issuer.token()) == "app"
    issuer.is_down = True

    with contextlib.ExitStack() as stack:
        west, _ = start_standby(stack, east, "hobbyist", "--unrestricted")
        connection = session(west, issuer.token())
        assert dev("promote", west)["promoted"]
        assert connection.call("SET", "k", "v") == "+OK"
