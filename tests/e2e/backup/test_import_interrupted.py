"""An import that ends early names the partial data that it leaves, and the remedy."""

import contextlib
import signal
import subprocess

import pytest
from test_import_live import Import

from harness import BIN, pontoon, wait_for

# Enough keys for several batches, in a file that has no end yet.
KEYS = 2000
UNFINISHED = b"REDIS0011" + b"".join(b"\0\x08%08d\x44\0" % n + bytes(1024) for n in range(KEYS))


@contextlib.contextmanager
def piped_import(service, *flags):
    """An import that has written some keys, and waits for the rest of its input."""
    before = service.client().dbsize()
    command = [BIN, "import", "-", "--dir", service.dir, *flags]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        try:
            process.stdin.write(UNFINISHED)
            process.stdin.flush()
            wait_for("the first keys", lambda: service.client().dbsize() > before)
            yield process
        finally:
            process.kill()


def is_copied(service, method):
    client = service.client()
    return client.exists("key") and (method == "scan" or client.get("pontoon:import") != b"copying")


def last_line(process):
    assert process.wait(60) == 1
    return process.stderr.read().decode().splitlines()[-1]


@pytest.mark.parametrize("cause", ["SIGINT", "SIGTERM", "truncated source", "lost service"])
def test_an_import_of_a_file(new_cluster, cause):
    service = new_cluster()
    with piped_import(service) as process:
        if cause == "truncated source":
            process.stdin.close()
        elif cause == "lost service":
            service.stop()
            process.stdin.write(b"\xff" + bytes(8))
            process.stdin.close()
        else:
            process.send_signal(signal.Signals[cause])
        error = last_line(process)

    assert "holds partial data: up to" in error and "again with --flush" in error


def test_a_merge_is_not_told_to_delete_the_previous_data(new_cluster):
    service = new_cluster()
    service.client().set("own", "value")
    with piped_import(service, "--merge") as process:
        process.terminate()
        error = last_line(process)

    assert "mixed with its previous data" in error and "--flush" not in error


@pytest.mark.parametrize(("method", "remedy"), [("psync", "to resume"), ("scan", "with --flush")])
@pytest.mark.parametrize("cause", ["signal", "lost source"])
def test_a_live_import(new_cluster, new_peer, method, remedy, cause):
    service, source = new_cluster(), new_peer()
    source.client().set("key", "value")
    running = Import(source.uri, service, "--method", method)
    try:
        wait_for("the first copy", lambda: is_copied(service, method))
        if cause == "signal":
            running.process.terminate()
        else:
            source.stop()
            running.process.send_signal(signal.SIGUSR1)
        error = running.wait(1)
    finally:
        running.kill()

    assert "holds partial data" in error and remedy in error


def test_an_import_that_changed_nothing_reports_no_partial_data(new_cluster):
    done = pontoon("import", "-", "--dir", new_cluster().dir, input="REDIS0011", check=False)
    assert done.returncode == 1 and "partial" not in done.stderr


@pytest.mark.parametrize("cause", ["cancellation", "lost source"])
def test_an_import_of_the_console(new_console, new_peer, cause):
    console, source = new_console(), new_peer()
    source.client().set("key", "value")
    service_id = console.create()
    path = f"/services/{service_id}/import"
    console.api("POST", path, {"source": source.uri})
    wait_for("the copy", lambda: is_copied(console.service(service_id), "psync"))

    if cause == "cancellation":
        console.api("DELETE", path)
    else:
        source.stop()
    (text,) = wait_for(
        "the event",
        lambda: [e["text"] for e in console.events(service_id) if "import stopped" in e["text"]],
    )
    remedy = "with “Delete existing" if cause == "cancellation" else "without “Delete existing"
    assert "holds partial data" in text and remedy in text
    assert "--" not in text and "signal" not in text
