"""A service and its standby region, joined by a link that can be slow or cut, all on loopback."""

import contextlib
import json
import queue
import shutil
import socket
import tempfile
import threading
from pathlib import Path

from delayed_links import deliver, in_background, receive
from harness import Cluster, pontoon, wait_for
from ports import free_port


class Relay:
    """One direction of calls between the regions."""

    def __init__(self, port, delay):
        self.target, self.delay, self.is_cut, self.sockets = port, delay, False, []
        # A cut must neither miss a new connection nor close it while it is being set up.
        self.lock = threading.Lock()
        self.listener = socket.create_server(("127.0.0.1", free_port()))
        self.endpoint = "{}:{}".format(*self.listener.getsockname())
        in_background(self.accept)

    def accept(self):
        with contextlib.suppress(OSError):
            while True:
                near, _ = self.listener.accept()
                with self.lock:
                    self.connect(near)

    def connect(self, near):
        try:
            if self.is_cut:
                raise ConnectionRefusedError
            far = socket.create_connection(("127.0.0.1", self.target))
        except OSError:
            return near.close()

        self.sockets += [near, far]
        for source, target in (near, far), (far, near):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            chunks = queue.Queue(256)
            in_background(receive, source, chunks, self.delay)
            in_background(deliver, chunks, target)

    def cut(self):
        with self.lock:
            self.is_cut = True
        while self.sockets:
            with contextlib.suppress(OSError), self.sockets.pop() as opened:
                opened.shutdown(socket.SHUT_RDWR)

    def close(self):
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()
        self.cut()


class Link:
    """Creates `west`, which is not started yet, as the standby of `east`, behind two relays."""

    def __init__(self, east, west, round_trip=0):
        west_port = west.args[west.args.index("--port") + 1]
        self.relays = [Relay(port, round_trip / 2) for port in (east.port(), west_port)]

        file = west.dir.with_suffix(".json")
        dev("invite", east, "--standby", self.relays[1].endpoint, "--out", file)
        invitation = json.loads(file.read_text())
        invitation["link"]["peer"] = self.relays[0].endpoint
        file.write_text(json.dumps(invitation))
        west.args += ["--standby-of", file]

    def cut(self):
        for relay in self.relays:
            relay.cut()

    def heal(self):
        for relay in self.relays:
            relay.is_cut = False

    def close(self):
        for relay in self.relays:
            relay.close()


def start_standby(stack, east, plan, *flags, round_trip=0):
    """Returns a standby of `east` that follows it, and their link. `stack` stops both."""
    west = Cluster(east.dir.with_name("west"), plan, flags)
    link = stack.enter_context(contextlib.closing(Link(east, west, round_trip)))
    stack.callback(west.stop)
    west.start()
    wait_equal(east, west)
    return west, link


def dev(verb, service, *args):
    """Runs `pontoon dev VERB` and returns its JSON output."""
    return json.loads(pontoon("dev", verb, "--dir", service.dir, "--output", "json", *args).stdout)


def refusal(verb, service, *args):
    """Runs a `pontoon dev VERB` that must fail, and returns its error."""
    done = pontoon("dev", verb, "--dir", service.dir, *args, check=False)
    assert done.returncode != 0, done.stdout
    return done.stderr


def region(service):
    return dev("status", service)["region"]


def cluster_id(service):
    """A new copy changes it."""
    return json.loads((service.dir / "cluster.json").read_text())["cluster_id"]


def digest(service):
    return service.command("DEBUG", "DIGEST")


def wait_equal(source, standby):
    def is_equal():
        assert region(standby)["role"] == "standby"
        assert (status := region(standby))["link_up"], status
        return digest(source) == digest(standby)

    wait_for("the standby to catch up", is_equal)


def wait_problem(service, text):
    """Waits until the status reports a problem with this text, and the log has it too."""

    def is_reported():
        assert text in (status := region(service))["problem"], status
        return not status["link_up"]

    wait_for(f"the problem {text!r}", is_reported)
    logs = [path.read_text() for path in service.dir.glob("node-*/log/node.log")]
    assert any(text in log for log in logs)


def wait_diverged(service):
    """Waits until the service reports that only a new copy or a forced promotion can help."""
    wait_problem(service, "resync the standby to take a new copy")


def applied(service):
    """The last log index that any node has applied."""
    return max(node["applied"] for node in service.admin("status")["nodes"])


def cut_at_rest(link, standby):
    """Cuts the link, and returns the index in the source's log at which the standby stays."""
    link.cut()
    wait_for("the link to be down", lambda: not region(standby)["link_up"])
    return region(standby)["source_index"]


def write_past(service, index):
    """Writes one key at a time, until the log has reached this index."""
    client = service.client()
    for number in range(index - applied(service)):
        client.set(f"new:{number}", number)


def save(service):
    """Restarts the service, and returns a copy of its directory from while it was stopped."""
    service.stop()
    copy = Path(tempfile.mkdtemp(dir=service.dir.parent)) / service.dir.name
    shutil.copytree(service.dir, copy, symlinks=True)
    service.start()
    return copy


def roll_back(service, copy):
    """Restarts the service from a copy that `save` has returned."""
    service.stop()
    shutil.rmtree(service.dir)
    shutil.move(copy, service.dir)
    service.start()

    # A source that cannot reach its standby waits for an operator.
    status = wait_for("the role", lambda: (own := region(service))["role"] != "unknown" and own)
    if status.get("suspended"):
        dev("promote", service, "--force")
