"""A DNS server for A records that can be slow, stale or absent.

Its faults affect only the members. A client that waited for DNS would show nothing about the group.
"""

import contextlib
import socket
import struct
import threading
from enum import Enum

from .network import OWN_ADDRESS

HEADER_BYTES = 12
TYPE_A = 1
NO_ERROR, SERVER_FAILURE, NO_SUCH_NAME = 0, 2, 3
# The flags of an authoritative response from a server that offers recursion.
RESPONSE = 0x8580
# A pointer to the name in the question.
QUESTION_NAME = 0xC000 | HEADER_BYTES


class Outage(Enum):
    SILENT = "answers nothing"
    FAILING = "answers SERVFAIL"
    FORGETFUL = "answers NXDOMAIN"


def parse_question(query: bytes) -> tuple[str, int, bytes]:
    """Returns the name, the type and the bytes of a query's question."""
    labels, offset = [], HEADER_BYTES
    while length := query[offset]:
        labels.append(query[offset + 1 : offset + 1 + length].decode().lower())
        offset += 1 + length
    (kind,) = struct.unpack_from("!H", query, offset + 1)
    return ".".join(labels), kind, query[HEADER_BYTES : offset + 5]


def respond(query: bytes, records: dict[str, list[str]], outage: Outage | None) -> bytes:
    name, kind, question = parse_question(query)
    if outage is Outage.FAILING:
        code = SERVER_FAILURE
    else:
        code = NO_ERROR if name in records and not outage else NO_SUCH_NAME

    addresses = records[name] if code == NO_ERROR and kind == TYPE_A else []
    header = query[:2] + struct.pack("!5H", RESPONSE | code, 1, len(addresses), 0, 0)
    record = struct.pack("!HHHIH", QUESTION_NAME, TYPE_A, 1, 0, 4)
    return header + question + b"".join(record + socket.inet_aton(a) for a in addresses)


class DnsServer:
    def __init__(self) -> None:
        self.for_clients: dict[str, list[str]] = {}
        self.for_members: dict[str, list[str]] = {}
        # The records for the machines of a second group, by the sender's address.
        self.for_senders: dict[str, dict[str, list[str]]] = {}
        self.delay = 0.0
        self.outage: Outage | None = None
        self.socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self.socket.bind((OWN_ADDRESS, 53))
        self.socket.settimeout(0.2)

    def serve_one(self) -> float:
        with contextlib.suppress(TimeoutError):
            query, sender = self.socket.recvfrom(512)
            if sender[0] == OWN_ADDRESS:
                self.send(respond(query, self.for_clients, None), sender)
            elif self.outage is not Outage.SILENT:
                records = self.for_senders.get(sender[0], self.for_members)
                response = respond(query, records, self.outage)
                if self.delay:
                    threading.Timer(self.delay, self.send, (response, sender)).start()
                else:
                    self.send(response, sender)
        return 0

    def send(self, response: bytes, receiver: tuple[str, int]) -> None:
        # The receiver's machine may be off, and a delayed response may outlive the round.
        with contextlib.suppress(OSError):
            self.socket.sendto(response, receiver)
