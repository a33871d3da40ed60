"""An application's connection, which knows one host name, and how long it has heard nothing.

A client never gives up on a machine that runs. Even Redis loses a job if it executes a BLPOP whose
sender has left, so the checks could not tell such a loss from a fault of the group.
"""

import socket
import time
from dataclasses import dataclass
from typing import Any

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from .findings import ANSWER_TIMEOUT, Promise, require
from .members import LOGIN, PORT, Member
from .stalls import Stalls

# These make the kernel close a connection to a machine that has been off for four seconds.
KEEPALIVE = {socket.TCP_KEEPIDLE: 1, socket.TCP_KEEPINTVL: 1, socket.TCP_USER_TIMEOUT: 4000}
CONNECT_TIMEOUT = 1
# How long a client stays at another member before it tries its own again.
VISIT_SECONDS = 1
RETRY_DELAY = 0.2


@dataclass
class Wait:
    """A request without a reply. `blocks_for` is the timeout of a blocking command."""

    command: str
    since: float
    blocks_for: float = 0


class Client(redis.Connection):
    """Each member is the `home` of some clients, which use the others while its port is closed."""

    def __init__(self, home: Member, members: list[Member], database: int) -> None:
        super().__init__(
            host=home.clients_host,
            port=PORT,
            db=database,
            retry=Retry(NoBackoff(), 0),
            socket_timeout=None,
            socket_connect_timeout=CONNECT_TIMEOUT,
            socket_keepalive=True,
            socket_keepalive_options=KEEPALIVE,
            protocol=2,
            decode_responses=True,
            **LOGIN,
        )
        self.home = home
        self.members = members
        self.member = home
        self.connected_at = 0.0
        self.wait: Wait | None = None
        # The error replies since the last fault.
        self.errors: list[str] = []

    def _connect(self) -> socket.socket:
        connection = super()._connect()
        address = connection.getpeername()[0]
        at_address = (member for member in self.members if member.machine.address == address)
        self.member = next(at_address, self.home)
        self.connected_at = time.monotonic()
        self.wait = Wait("AUTH", self.connected_at)
        return connection

    def call(self, *command: object, blocks_for: float = 0) -> Any:
        """Sends a command once, and connects first if necessary."""
        if self.member is not self.home and time.monotonic() > self.connected_at + VISIT_SECONDS:
            self.disconnect()
        try:
            self.connect()
            self.wait = Wait(str(command[0]), time.monotonic(), blocks_for)
            self.send_command(*command)
            return self.read_response()
        except (redis.ResponseError, redis.BusyLoadingError, redis.AuthenticationError) as error:
            self.errors.append(f"{self.member} answered {command[0]} with `{error}`")
            raise
        finally:
            self.wait = None

    def check_wait(self, stalls: Stalls) -> None:
        member, wait = self.member, self.wait
        if wait:
            seconds = stalls.elapsed(max(wait.since, member.responsive_since))
            detail = f"{wait.command} at {member} has had no reply for {seconds:.1f} s"
            require(seconds < ANSWER_TIMEOUT + wait.blocks_for, Promise.ANSWERS, detail)
