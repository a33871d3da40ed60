"""A reverse proxy in front of a console, which lets a test hold back or lose chosen replies."""

import http.server
import json
import ssl
import threading
from pathlib import Path

from nginx import issue_certificate
from ports import free_port


class Handler(http.server.BaseHTTPRequestHandler):
    def forward(self):
        proxy = self.server.proxy
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"] or 0)) or "null")
        names = "Authorization", "Idempotency-Key"
        headers = {name: self.headers[name] for name in names if name in self.headers}
        status, text = proxy.console.request(self.command, self.path, body, headers)

        if proxy.delivers(f"{self.command} {self.path}"):
            self.send_response_only(status)
            self.send_header("Content-Length", len(text.encode()))
            self.end_headers()
            self.wfile.write(text.encode())

    do_GET = do_POST = do_PATCH = do_DELETE = forward


class LossyProxy:
    """Once the console has answered, `delivers("METHOD PATH")` decides if the reply arrives."""

    def __init__(self, directory, console, delivers):
        self.dir = Path(directory)
        self.log = self.dir.with_suffix(".log")
        self.console = console
        self.delivers = delivers

        port = free_port()
        self.env = {
            "PONTOON_CONSOLE": f"https://localhost:{port}",
            "PONTOON_CONSOLE_CA": str(self.dir / "ca.pem"),
        }

        issue_certificate(self.dir)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.dir / "service.pem", self.dir / "service.key")
        self.server = http.server.ThreadingHTTPServer(("127.0.0.1", port), Handler)
        self.server.socket = context.wrap_socket(self.server.socket, server_side=True)
        self.server.proxy = self

    def start(self):
        threading.Thread(target=self.server.serve_forever, daemon=True).start()

    def stop(self):
        self.server.shutdown()
        self.server.server_close()
