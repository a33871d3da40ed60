"""Imports by SCAN of a source that changes more keys in one pass than the importer remembers."""

import contextlib
import itertools
import select
import signal
import socket
import socketserver
import subprocess
import threading

import pytest

from harness import BIN

pytestmark = pytest.mark.heavy

# Long names reach the importer's limit of 64 MiB with few keys.
NAME_LEN = 1 << 16


class Relay(socketserver.BaseRequestHandler):
    def handle(self):
        with socket.create_connection(("127.0.0.1", self.server.peer.port)) as source:
            other = {self.request: source, source: self.request}
            with contextlib.suppress(ConnectionError):
                while True:
                    ready = select.select(list(other), [], [])[0][0]
                    if not (data := ready.recv(1 << 20)):
                        return
                    if ready is self.request and b"\r\nSCAN\r\n" in data:
                        self.server.change_keys()
                    other[ready].sendall(data)


class BusySource(socketserver.ThreadingTCPServer):
    """A Redis that changes keys before each SCAN, so that the load follows the importer's pace."""

    daemon_threads = True

    def __init__(self, peer, mib_per_page):
        super().__init__(("127.0.0.1", 0), Relay)
        self.peer = peer
        self.mib_per_page = mib_per_page
        self.pages = itertools.count()

    def change_keys(self):
        script = """
            local padding = string.rep('x', ARGV[3])
            for i = 1, ARGV[2] do
                redis.call('SET', ARGV[1] .. ':' .. i .. padding, 1)
                redis.call('DEL', ARGV[1] .. ':' .. i .. padding)
                redis.call('INCR', redis.call('RANDOMKEY'))
            end
        """
        if count := (self.mib_per_page << 20) // NAME_LEN:
            self.peer.client().eval(script, 0, next(self.pages), count, NAME_LEN)


@pytest.fixture
def import_busy(new_cluster, new_peer):
    """Imports until a line contains `until`, cuts over, and returns the importer's messages."""

    def run(pages, mib_per_page, until):
        service = new_cluster()
        peer = new_peer("redis-7.2", "--notify-keyspace-events", "EA")
        peer.client().config_set("client-output-buffer-limit", "pubsub 0 0 0")
        keys = [f"key:{number}" for number in range(pages * 1024)]
        peer.client().mset(dict.fromkeys(keys, 0))

        source = stack.enter_context(BusySource(peer, mib_per_page))
        threading.Thread(target=source.serve_forever, args=[0.01]).start()
        stack.callback(source.shutdown)
        uri = f"redis://127.0.0.1:{source.server_address[1]}"
        command = [BIN, "import", uri, "--dir", service.dir, "--follow", "--method", "scan"]
        process = stack.enter_context(subprocess.Popen(command, stderr=subprocess.PIPE, text=True))
        stack.callback(process.kill)

        messages = ""
        for line in process.stderr:
            messages += line
            assert messages.count("reading every key") < 2, messages
            if until in line:
                source.mib_per_page = 0
                process.send_signal(signal.SIGUSR1)

        assert process.wait() == 0, messages
        assert service.client().dbsize() == len(keys)
        assert service.client().mget(keys) == peer.client().mget(keys)
        return messages

    with contextlib.ExitStack() as stack:
        yield run


def test_changed_keys_are_copied_during_the_pass(import_busy):
    messages = import_busy(pages=20, mib_per_page=4, until="the first pass is done")
    assert "reading every key" not in messages


@pytest.mark.long
def test_a_source_that_is_too_fast_is_left_to_the_cut_over(import_busy):
    import_busy(pages=3, mib_per_page=150, until="keys change faster than they can be copied")
