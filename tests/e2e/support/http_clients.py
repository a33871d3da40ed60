"""A client for Redis over HTTP that never retries, so that tests see every broken connection."""

import contextlib
import http.client
import json
import ssl


class HttpClient(contextlib.AbstractContextManager):
    """Keeps one connection, and opens the next only after a response has said so."""

    def __init__(self, service, node=None):
        status = service.status()
        self.token = status["password"]
        context = ssl.create_default_context(cafile=status["ca"])
        self.connection = http.client.HTTPSConnection(
            "localhost", service.port(node), timeout=120, context=context
        )

    def __exit__(self, *_):
        self.connection.close()

    def send(self, path, body=None, token=None):
        headers = {"Authorization": f"Bearer {token or self.token}"}
        data = json.dumps(body).encode() if isinstance(body, list) else body
        self.connection.request("POST", path, data, headers)

    def receive(self):
        """The status and the parsed body."""
        response = self.connection.getresponse()
        return response.status, json.load(response)

    def post(self, path, body=None, token=None):
        self.send(path, body, token)
        return self.receive()

    def call(self, *words, token=None):
        status, body = self.post("/", list(words), token)
        assert status == 200, body
        return body["result"]


def read_status(sock):
    """The status of the response on a raw socket, which is closed afterwards."""
    with sock, sock.makefile("rb") as response:
        return int(response.readline().split()[1])


def check_refusals(service):
    """Sends slow, huge and malformed requests side by side. None may run."""
    token = service.status()["password"]
    start = f"POST /set/refused?_token={token} HTTP/1.1\r\n"
    cases = [
        (400, start + "no colon\r\n\r\n"),
        (400, start + "Content-Length: 1\r\nContent-Length: 2\r\n\r\nab"),
        (400, start + "Transfer-Encoding: chunked\r\n\r\n1\r\na\r\nnot a size\r\n"),
        (400, f"POST /?_token={token} HTTP/1.1\r\nContent-Length: 9000\r\n\r\n" + "[" * 9000),
        (401, "POST /set/refused HTTP/1.1\r\nContent-Length: 1000000\r\n\r\n"),
        (405, start.replace("POST", "DELETE") + "\r\n"),
        (413, start + "Content-Length: 10000000000\r\n\r\n"),
        (431, start + "Long: " + "a" * 17_000),
        (431, start + "Many: a\r\n" * 101 + "\r\n"),
        (408, "GET /pi"),
        (408, start + "Slow: "),
        (408, start + "Content-Length: 2\r\n\r\na"),
    ]

    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(service.socket()) for _ in cases]
        for sock, (_, request) in zip(sockets, cases, strict=True):
            sock.sendall(request.encode())
        assert [read_status(sock) for sock in sockets] == [status for status, _ in cases]

    with HttpClient(service) as client:
        assert client.call("EXISTS", "refused") == 0
