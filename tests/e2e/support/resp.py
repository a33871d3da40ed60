"""A raw RESP connection over TLS, for tests that control how a connection is closed."""

import contextlib
import socket
import ssl
import struct

CLOSED = "connection closed"


def encode(*words):
    words = [word if isinstance(word, bytes) else str(word).encode() for word in words]
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(w), w) for w in words)


class Connection:
    """Replies are strings ("+OK", "-ERR ...", ":1", a bulk's text), lists, None or CLOSED.

    TLS runs on memory buffers, because a wrapped socket cannot read after a half-close.
    """

    def __init__(self, port, ca, source="127.0.0.1", certificate=None):
        self.socket = socket.create_connection(("127.0.0.1", port), 30, (source, 0))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.address = "{}:{}".format(*self.socket.getsockname())
        self.incoming, self.outgoing, self.buffer = ssl.MemoryBIO(), ssl.MemoryBIO(), bytearray()
        context = ssl.create_default_context(cafile=ca)
        if certificate:
            context.load_cert_chain(certificate)
        self.tls = context.wrap_bio(self.incoming, self.outgoing, server_hostname="localhost")
        self.pump(self.tls.do_handshake)
        self.flush()

    def flush(self):
        if self.outgoing.pending:
            self.socket.sendall(self.outgoing.read())

    def pump(self, step):
        while True:
            try:
                return step()
            except ssl.SSLWantReadError:
                self.flush()
                received = self.socket.recv(1 << 18)
                if not received:
                    raise ConnectionResetError from None
                self.incoming.write(received)

    def write(self, data):
        self.tls.write(data)
        self.flush()

    def send(self, *words):
        self.write(encode(*words))

    def call(self, *words):
        with contextlib.suppress(ConnectionError):
            self.send(*words)
        return self.reply()

    def fill(self):
        data = self.pump(lambda: self.tls.read(1 << 18))
        if not data:
            raise ConnectionResetError
        self.buffer += data

    def take(self, length):
        while len(self.buffer) < length + 2:
            self.fill()
        text = self.buffer[:length].decode()
        del self.buffer[: length + 2]
        return text

    def parse(self):
        while b"\r\n" not in self.buffer:
            self.fill()
        line = self.take(self.buffer.index(b"\r\n"))
        if line in ("$-1", "*-1", "_"):
            return None
        if line[0] in "*>%":
            return [self.parse() for _ in range(int(line[1:]) * (2 if line[0] == "%" else 1))]
        return self.take(int(line[1:])) if line[0] == "$" else line

    def reply(self):
        try:
            return self.parse()
        except (ConnectionError, ssl.SSLZeroReturnError):
            return CLOSED

    def remaining(self):
        """Every reply up to the end of the connection."""
        return list(iter(self.reply, CLOSED))

    def is_refusing_writes(self):
        """Whether the server has closed its socket. Finds out without reading."""
        try:
            self.write(b"\r\n")
        except ConnectionError:
            return True
        return False

    def half_close(self, close_notify):
        if close_notify:
            with contextlib.suppress(ssl.SSLWantReadError):
                self.tls.unwrap()
            self.flush()
        self.socket.shutdown(socket.SHUT_WR)

    def close(self):
        self.socket.close()

    def reset(self):
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.socket.close()


class Resp3(Connection, contextlib.AbstractContextManager):
    """A RESP3 session at a service's URI, or at a shard. Maps and pushed messages are lists."""

    def __init__(self, service):
        status = service.status()
        super().__init__(service.port(service.entrance()), status["ca"])
        assert "proto" in self.call("HELLO", 3, "AUTH", "default", status["password"])

    def __exit__(self, *_):
        self.close()


class Connections:
    """Opens connections to the nodes of a cluster, and closes them all at the end."""

    def __init__(self, cluster):
        self.cluster, self.opened = cluster, []

    def anonymous(self, node, source="127.0.0.1"):
        ca = self.cluster.status()["ca"]
        self.opened.append(Connection(self.cluster.port(node), ca, source))
        return self.opened[-1]

    def open(self, node, *credentials, source="127.0.0.1"):
        """A session that the primary already serves, with its client id in `id`."""
        connection = self.anonymous(node, source)
        credentials = credentials or [self.cluster.status()["password"]]
        assert connection.call("AUTH", *credentials) == "+OK"
        connection.id = int(connection.call("CLIENT", "ID")[1:])
        return connection

    def close(self):
        for connection in self.opened:
            connection.close()


def listed(observer, connection):
    """The fields of a connection in the observer's CLIENT LIST; empty if it is not there."""
    line = observer.call("CLIENT", "LIST", "ID", connection.id)
    return dict(field.split("=", 1) for field in line.split())
