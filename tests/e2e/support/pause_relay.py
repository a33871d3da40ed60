"""A relay between an import and its source, which lets a test act at the start of a cut-over.

Polling the source for the pause would be a race: a fast import can finish first.
"""

import contextlib
import socket
import threading

from ports import free_port

PAUSE = b"CLIENT\r\n$5\r\nPAUSE\r\n"


class PauseRelay:
    """Calls `before_pause` before the import's first CLIENT PAUSE reaches the source."""

    def __init__(self, source_port, before_pause):
        self.source_port = source_port
        self.before_pause = before_pause
        self.has_seen_pause = False

        port = free_port()
        self.uri = f"redis://127.0.0.1:{port}"
        self.listener = socket.create_server(("127.0.0.1", port))
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        with contextlib.suppress(OSError):
            while True:
                client, _ = self.listener.accept()
                source = socket.create_connection(("127.0.0.1", self.source_port))
                for ends in (client, source), (source, client):
                    threading.Thread(target=self.copy, args=ends, daemon=True).start()

    def copy(self, sender, receiver):
        with contextlib.suppress(OSError):
            receiver.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := sender.recv(1 << 16):
                if PAUSE in data and not self.has_seen_pause:
                    self.has_seen_pause = True
                    self.before_pause()
                receiver.sendall(data)

        with contextlib.suppress(OSError):
            receiver.shutdown(socket.SHUT_RDWR)

    def close(self):
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()
