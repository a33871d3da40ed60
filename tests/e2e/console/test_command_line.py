"""`pontoon service` and `pontoon console --check`, as people type them."""

import json
import os
import re
import select
import shutil
import socket
import subprocess

import pytest

from harness import BIN, Console, pontoon, wait_for
from ports import free_port


def service(console, verb, *args, **options):
    """Runs `pontoon service VERB`, which has to find the console's address in its directory."""
    return pontoon("service", verb, "--dir", console.dir, *args, **options)


def result(console, *args):
    return json.loads(service(console, *args, "--output", "json").stdout)


def error_of(done, exit_code=1):
    """The JSON error of a command, every line of whose standard error must be JSON."""
    assert (done.returncode, done.stdout) == (exit_code, ""), done.stderr
    error = [json.loads(line) for line in done.stderr.splitlines()][-1]
    assert set(error) == {"code", "message"}
    return error


def failure(console, *args):
    return error_of(service(console, *args, "--output", "json", check=False))


@pytest.fixture(scope="module")
def console(tmp_path_factory):
    """A console with one running service, Sessions."""
    console = Console(tmp_path_factory.mktemp("cli") / "console", ())
    try:
        console.start()
        create = ["--name", "Sessions", "--plan", "STARTUP", "--wait"]
        console.created = service(console, "create", *create)
        console.id = console.api("GET", "/services")[1][0]["service"]["id"]
        yield console
    finally:
        console.stop()


def test_create_has_defaults_and_shows_progress(console):
    assert console.created.stdout.startswith(f"Sessions ({console.id}): startup, running")
    assert re.search(rf"{console.id}\): starting.* \(\d+ s\)", console.created.stderr)
    row = service(console, "list").stdout.splitlines()[1].split()
    assert row[:5] == [console.id, "Sessions", "startup", "local", "-"]


def test_a_name_works_wherever_the_id_does(console):
    assert result(console, "show", "SESSIONS")["service"]["id"] == console.id
    assert {event["service"] for event in result(console, "events", "sessions")} == {console.id}
    assert result(console, "api", "get", "services/sessions/users")[0]["name"] == "default"
    message = "service Sesions was not found; did you mean Sessions?"
    assert failure(console, "users", "Sesions") == {"code": "no-service", "message": message}


def test_connect_runs_redis_cli(console):
    assert service(console, "connect", "sessions", "--", "SET", "k", " v ").stdout == "OK\n"
    assert service(console, "connect", "sessions", input="GET k\n").stdout == " v \n"


def test_connect_keeps_the_password_off_the_command_line_and_leaves_no_file(console, tmp_path):
    status = console.service(console.id).status()
    environment = {**os.environ, "PATH": str(tmp_path), "TMPDIR": str(tmp_path)}
    done = service(console, "connect", "sessions", check=False, env=environment)
    assert done.returncode == 1 and "neither redis-cli nor valkey-cli" in done.stderr

    (tmp_path / "valkey-cli").symlink_to(shutil.which("redis-cli"))
    command = [BIN, "service", "connect", "sessions", "--dir", console.dir]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, env=environment, text=True, **pipes) as client:

        def arguments():
            with open(f"/proc/{client.pid}/cmdline") as file:
                return file.read()

        wait_for("the client", lambda: arguments().startswith("valkey-cli"))
        assert status["password"] not in arguments()
        assert client.communicate("PING\n", timeout=60)[0] == "PONG\n"
    assert [path.name for path in tmp_path.iterdir()] == ["valkey-cli"]


def test_show_gives_the_ca_and_the_recovery_window(console):
    service(console, "backup", "sessions", "--full")
    assert result(console, "show", "sessions")["recovery_window"]["from_ms"]
    shown = service(console, "show", "sessions").stdout
    assert re.search(r"^Recovery window  20\S+Z to 20\S+Z$", shown, re.MULTILINE)
    assert f"CA  pontoon service ca {console.id} > " in shown
    ca = (console.service(console.id).dir / "ca.pem").read_text()
    assert service(console, "ca", "sessions").stdout == ca


def test_logs(console):
    log = (console.service(console.id).dir / "node-1/log/node.log").read_text
    lines = service(console, "logs", "sessions", "-n", 2).stdout.splitlines()
    assert len(lines) == 2 and all(line.removeprefix("node 1 | ") in log() for line in lines)
    assert "has no node 9" in failure(console, "logs", "sessions", "--node", 9)["message"]

    command = [BIN, "service", "logs", "sessions", "-f", "--dir", console.dir, "--output", "json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as follower:
        try:
            assert select.select([follower.stdout], [], [], 60)[0]
            assert json.loads(follower.stdout.readline())["line"] in log()
        finally:
            follower.kill()


def test_sizes_are_listed_without_prices(console):
    plans = service(console, "plans").stdout
    assert re.search(r"^startup-4 \*? +4 GiB .* 16384 ", plans, re.MULTILINE)
    assert "$" not in plans and "price" not in plans
    assert "only a label" in service(console, "regions").stdout


def test_input_as_people_type_it(console, tmp_path):
    changed = service(console, "window", "sessions", "--day", "Sunday", "--hour", "3pm").stdout
    assert changed.endswith("is now sunday 15:00 UTC\n")
    service(console, "password", "sessions", "--overlap", "1h")
    assert any("expires in 3600 s" in event["text"] for event in console.events(console.id))

    done = service(console, "restore", "sessions", "--time", "2020-01-02 14:03", check=False)
    assert "assuming UTC" in done.stderr and "as of 2020-01-02T14:03:00Z; pass --yes" in done.stderr

    token = (console.dir / "token").read_text().strip()
    for encoding in "utf-8-sig", "utf-16":
        (tmp_path / "token").write_bytes(f"{token} \r\n".encode(encoding))
        assert len(result(console, "list", "--token-file", tmp_path / "token")) == 1


@pytest.mark.parametrize(
    ("args", "exit_code", "code"),
    [
        ("service show --dir .", 2, "usage"),
        ("service nonsense", 2, "usage"),
        ("version --unknown", 2, "usage"),
        ("service list --dir .", 1, "failed"),
        ("cluster stop --dir .", 1, "failed"),
        ("admin status --dir .", 1, "failed"),
        ("export dump.rdb --dir .", 1, "failed"),
    ],
)
def test_errors_are_json(tmp_path, args, exit_code, code):
    done = pontoon(*args.split(), "--output", "JSON", check=False, cwd=tmp_path)
    assert error_of(done, exit_code)["code"] == code
    assert pontoon(*args.split(), check=False, cwd=tmp_path).returncode == exit_code


def test_a_json_usage_error_masks_credentials():
    url = "http://admin:hunter2@127.0.0.1:1"
    done = pontoon("service", "list", "--dir", ".", "--url", url, "--output=json", check=False)
    assert "--url" in error_of(done, 2)["message"] and "hunter2" not in done.stderr


def test_check_changes_nothing_and_finds_what_a_start_would(console, tmp_path):
    def check(*flags, directory=tmp_path / "new", port=None):
        listen = f"127.0.0.1:{port or free_port()}"
        args = ["console", "--dir", directory, "--listen", listen, *flags]
        return pontoon(*args, check=False, timeout=60)

    assert check("--check").returncode == 0
    assert check("--check", directory=console.dir, port=console.port).returncode == 0
    assert "another process listens" in check("--check", port=console.port).stderr

    garbage = tmp_path / "garbage"
    garbage.write_text("\nthis is not valid\n")
    foreign = ["--service-cert", console.dir / "console.pem", "--service-host", "localhost"]
    foreign += ["--service-key", console.dir / "ca.key", "--service-ca", console.dir / "ca.pem"]
    for flags, expected in (
        (["--engines", garbage], f"{garbage}, line 2"),
        (["--catalog", garbage], f"{garbage}, line 2"),
        (["--master-key", garbage], "64 hexadecimal digits"),
        (["--scratch", garbage], "is not a directory"),
        (["--webhook", "htps://127.0.0.1:1"], "webhook 1"),
        (foreign, "console.pem"),
    ):
        for done in check("--check", *flags), check(*flags):
            assert done.returncode == 1 and expected in done.stderr, flags
    assert not (tmp_path / "new").exists()


@pytest.mark.long
def test_ambiguous_names_power_delete_and_undelete(new_console):
    console = new_console()
    first, second = console.create("startup", "twin"), console.create("hobbyist", "twin")
    error = failure(console, "delete", "twin", "--yes")
    assert error["code"] == "ambiguous" and first in error["message"] and second in error["message"]
    service(console, "rename", second, "--name", first)
    assert result(console, "show", first)["service"]["id"] == first

    assert "is powered off" in service(console, "power", second, "OFF", "--wait").stdout
    assert "is powered off" in failure(console, "connect", second)["message"]
    assert failure(console, "plan", second, "--to", "startup", "--wait")["code"] == "conflict"

    service(console, "connect", "twin", "--", "SET", "key", "kept")
    service(console, "backup", "twin", "--full")
    assert service(console, "delete", "twin", "--yes", "--wait").stdout.endswith("was deleted\n")
    assert first in service(console, "deleted").stdout
    assert "deleted twin" in service(console, "events", "twin").stdout
    service(console, "undelete", "Twin", "--wait")
    assert service(console, "connect", "twin", "--", "GET", "key").stdout == "kept\n"


@pytest.mark.long
def test_wait_fails_with_the_cause(new_console):
    console = new_console()
    service_id = console.create("startup")
    port = console.service(service_id).port()
    service(console, "power", "test", "off", "--wait")
    with socket.create_server(("127.0.0.1", port)):
        error = failure(console, "power", "test", "on", "--wait")
    assert error["code"] == "stuck" and str(port) in error["message"]
    service(console, "power", "test", "on", "--wait")

    service(console, "backup", "test", "--full")
    assert any(part["kind"] == "base" for part in result(console, "backups", "test"))
    for path in (console.dir / "archive").glob("**/part/*-base-*"):
        path.write_bytes(bytes(path.stat().st_size))
    error = failure(console, "restore", "test", "--yes", "--wait")
    assert f"({service_id}) is not restored: " in error["message"]
    [failed] = [e for e in console.events(service_id) if e["reason"] == "restore-failed"]
    assert failed["text"] in error["message"]


def test_webhooks_that_fail_give_a_negative_result(new_console):
    console = new_console("--webhook", f"http://127.0.0.1:{free_port()}/secret")
    done = service(console, "test-webhooks", check=False)
    assert done.returncode == 3 and "FAILED" in done.stdout and "secret" not in done.stdout
