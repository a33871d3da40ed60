"""Runs the nodes of a service with a delay on every link between them, all on loopback."""

import contextlib
import queue
import socket
import subprocess
import threading
import time
from pathlib import Path

from harness import stop_process
from ports import free_port


def in_background(function, *args):
    threading.Thread(target=function, args=args, daemon=True).start()


def receive(source, chunks, delay):
    with contextlib.suppress(OSError):
        while data := source.recv(1 << 16):
            chunks.put((time.monotonic() + delay, data))
    chunks.put(None)


def deliver(chunks, target):
    with contextlib.suppress(OSError):
        for due, data in iter(chunks.get, None):
            time.sleep(max(0, due - time.monotonic()))
            target.sendall(data)
        target.shutdown(socket.SHUT_WR)


def relay(listener, port, delay):
    """Connects the clients of `listener` to `port`, with `delay` seconds in each direction."""
    with contextlib.suppress(OSError):
        while True:
            near, _ = listener.accept()
            try:
                far = socket.create_connection(("127.0.0.1", port))
            except ConnectionRefusedError:
                near.close()
                continue

            for source, target in (near, far), (far, near):
                target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                chunks = queue.Queue(256)
                in_background(receive, source, chunks, delay)
                in_background(deliver, chunks, target)


@contextlib.contextmanager
def delayed(service, round_trip):
    """Restarts the nodes of a `Sharded` service behind relays, without supervisors or gateways.

    Each relay takes over its node's peer port. Yields the nodes' client ports for each shard.
    """
    shards = [shard.status()["nodes"] for shard in service.shards]
    nodes = [node for shard in shards for node in shard]
    commands = [Path(f"/proc/{node['pid']}/cmdline").read_text().split("\0")[:-1] for node in nodes]
    programs = [Path(f"/proc/{node['pid']}/exe").resolve() for node in nodes]
    service.stop()

    with contextlib.ExitStack() as stack:
        log = stack.enter_context(service.log.open("ab"))
        for node, program, command in zip(nodes, programs, commands, strict=True):
            peer_port = int(node["peer_addr"].rsplit(":", 1)[1])
            listener = stack.enter_context(socket.create_server(("127.0.0.1", peer_port)))
            stack.callback(listener.shutdown, socket.SHUT_RDWR)
            port = free_port()
            in_background(relay, listener, port, round_trip / 2)

            args = [program, *command[1:], f"--peer-addr=127.0.0.1:{port}"]
            stack.callback(stop_process, subprocess.Popen(args, stdout=log, stderr=log))
        yield [[service.port(node) for node in shard] for shard in shards]
