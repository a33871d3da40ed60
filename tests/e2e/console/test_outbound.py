"""--allow-outbound limits the servers that imports, MIGRATE and REPLICAOF connect to.

Every address here is that of a server which the test has started. The refusal of cloud metadata
addresses is tested without a network, in `src/base/net/outbound.rs`.
"""

from harness import pontoon, wait_for


def connections(client):
    return client.info("stats")["total_connections_received"]


def test_only_allowed_servers_are_contacted(new_console, new_peer):
    allowed, other = new_peer(), new_peer()
    watcher = other.client()
    before = connections(watcher)

    # An entry for a name does not allow the loopback address that the name resolves to.
    console = new_console("--allow-outbound", f"127.0.0.1:{allowed.port}, localhost")
    service_id = console.create()
    service, path = console.service(service_id), f"/services/{service_id}/import"
    service.client().set("key", "value")

    def migrate(host, peer):
        words = ["MIGRATE", host, peer.port, "key", 0, 5000]
        done = pontoon("admin", "command", "--dir", service.dir, *words, check=False)
        return done.stdout + done.stderr

    assert "--allow-outbound" in migrate("127.0.0.1", other)
    assert "private address" in migrate("localhost", other)
    assert migrate("localhost", allowed).strip() == "OK"
    assert allowed.client().get("key") == b"value"

    console.api("POST", path, {"source": other.uri})
    wait_for(
        "the refusal",
        lambda: any("must allow this address" in e["text"] for e in console.events(service_id)),
    )
    wait_for("the import", lambda: console.api("POST", path, {"source": allowed.uri})[0] < 300)
    wait_for("the key", lambda: service.client().get("key") == b"value")
    console.api("DELETE", path)
    wait_for("the import's end", lambda: console.api("GET", path)[0] == 404)

    service.command("REPLICAOF", "127.0.0.1", other.port)
    wait_for("the refusal", lambda: "--allow-outbound" in str(service.command("INFO", "pontoon")))
    service.command("REPLICAOF", "127.0.0.1", allowed.port)
    wait_for("the link", lambda: service.client().info()["master_link_status"] == "up")

    assert connections(watcher) == before


def test_a_node_reads_the_list_from_its_environment(new_cluster, new_peer, monkeypatch):
    peer = new_peer()
    monkeypatch.setenv("PONTOON_ALLOW_OUTBOUND", "127.0.0.2")
    cluster = new_cluster()
    cluster.client().set("key", "value")

    words = ["MIGRATE", "127.0.0.1", peer.port, "key", 0, 5000]
    done = pontoon("admin", "command", "--dir", cluster.dir, *words, check=False)
    assert peer.client().dbsize() == 0
    assert "--allow-outbound" in done.stdout + done.stderr
