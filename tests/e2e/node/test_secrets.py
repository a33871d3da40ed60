"""No error, log line or event shows a password."""

import contextlib
import os

import pytest
import redis

from harness import pontoon, wait_for
from ports import free_port

SECRET = "hunter2"


@pytest.fixture
def failure(tmp_path):
    """Runs the binary, expects it to fail, and returns everything that it printed."""

    def run(*args, **variables):
        done = pontoon(*args, check=False, cwd=tmp_path, env={**os.environ, **variables})
        assert done.returncode in (1, 2) and done.stderr
        return done.stdout + done.stderr

    return run


@pytest.mark.parametrize(
    "source",
    [
        f"valkeys://default:{SECRET}@127.0.0.1:1",
        f"REDIS://default:{SECRET}@127.0.0.1:1",
        f"redis:/default:{SECRET}@127.0.0.1:1",
        f"default:a b {SECRET}@127.0.0.1:1",
        f"{SECRET}@127.0.0.1:1",
        f"redis://default:{SECRET}:127.0.0.1:1",
        f"unix:///redis.sock?password={SECRET}",
        f"127.0.0.1:1,password={SECRET},ssl=True",
    ],
)
def test_import_source(failure, new_peer, source):
    service = ["--service", new_peer().uri]
    assert SECRET not in failure("import", source, *service)
    assert SECRET not in failure("import", *service, PONTOON_IMPORT_SOURCE=source)


@pytest.mark.parametrize(
    "args",
    [
        ["import", "dump.rdb", f"rediss://default:{SECRET}@127.0.0.1:1"],
        ["import", "dump.rdb", f"--output=redis://:a {SECRET}@127.0.0.1:1"],
        [f"redis://:{SECRET}@127.0.0.1:1"],
        ["export", "dump.rdb", "--dir", f"rediss://default:{SECRET}@127.0.0.1:1"],
        ["admin", "status", "--addr", f"rediss://default:{SECRET}@127.0.0.1:1"],
        ["service", "list", "--dir", ".", "--url", f"http://admin:{SECRET}@127.0.0.1:1"],
        ["console", "--dir", "console", "--backup-store", f"s4://key:{SECRET}@bucket/path"],
    ],
    ids=lambda args: " ".join(args[:-1]) or "subcommand",
)
def test_command_line(failure, args):
    assert SECRET not in failure(*args)


def test_invalid_webhook(failure):
    listen = ["--listen", f"127.0.0.1:{free_port()}"]
    shown = failure("console", "--dir", "console", *listen, "--webhook", f"htps://host/{SECRET}")
    assert "webhook" in shown and SECRET not in shown


def test_help_does_not_show_the_environment():
    variables = {
        "PONTOON_WEBHOOK": f"https://127.0.0.1:1/{SECRET}",
        "PONTOON_BACKUP_STORE": f"s3://key:{SECRET}@bucket/{'long-' * 30}path",
    }
    shown = pontoon("console", "--help", env={**os.environ, **variables}).stdout
    assert "PONTOON_BACKUP_STORE" in shown and SECRET not in shown


def test_a_server_that_quotes_auth(failure, new_cluster, new_peer):
    peer = new_peer("redis-7.2", "--rename-command", "AUTH", "")
    cluster = new_cluster("hobbyist", "--unrestricted")
    client = cluster.client()
    shown = [failure("import", f"redis://:{SECRET}@127.0.0.1:{peer.port}", "--dir", cluster.dir)]

    client.config_set("slowlog-log-slower-than", 0)
    client.set("key", 1)
    migrate = ["MIGRATE", "127.0.0.1", peer.port, "key", 0, 5000, "AUTH", SECRET]
    with pytest.raises(redis.ResponseError) as refused:
        client.execute_command(*migrate)
    shown.append(str(refused.value))
    cluster.command("COMMAND", "GETKEYS", *map(str, migrate))
    # Refused or not, the attempt is in the slow log.
    with contextlib.suppress(redis.ResponseError):
        client.config_set("tls-client-key-file-pass", SECRET)

    client.config_set("masterauth", SECRET)
    client.execute_command("REPLICAOF", "127.0.0.1", peer.port)
    shown.append(wait_for("the link's error", lambda: client.info("pontoon")["source_error"]))
    shown.append(cluster.command("SLOWLOG", "GET", "128"))

    def logs():
        text = (cluster.dir / "node-1/log/node.log").read_text()
        return [line for line in text.splitlines() if "unknown command" in line]

    shown.append(wait_for("the log line", logs))
    assert [text for text in shown if SECRET in str(text)] == []


def test_the_journal_gets_no_connection_details(new_cluster, monkeypatch):
    # A variable that was only inherited names another file than standard output.
    monkeypatch.setenv("JOURNAL_STREAM", "1:1")
    cluster = new_cluster("hobbyist")
    password = cluster.status()["password"]
    wait_for("the URI", lambda: password in cluster.log.read_text())
    cluster.stop()

    cluster.log.write_text("")
    journal = cluster.log.stat()
    monkeypatch.setenv("JOURNAL_STREAM", f"{journal.st_dev}:{journal.st_ino}")
    cluster.start()
    wait_for("the announcement", lambda: "is running;" in cluster.log.read_text())
    cluster.stop()
    assert password not in cluster.log.read_text()
