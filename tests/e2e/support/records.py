"""Clients that use no MULTI, and check that they never see what one server could not show.

A record is one key of each shard, which commands always set or delete together. A chain is a list
of keys on alternating shards, which one client sets in order.
"""

import contextlib
import itertools
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from bank import Aborted, Teller
from harness import wait_for
from shards import KEYS

RECORD = [f"{{{tag}}}record" for tag in KEYS]
# A pipeline of the first length waits at each change of shard, and one of the second is a batch.
CHAINS = [[f"{{{KEYS[n % 3]}}}chain:{length}:{n}" for n in range(length)] for length in (3, 12)]


def set_record(teller, number):
    teller.ask(["MSET", *(word for key in RECORD for word in (key, f"{id(teller)}:{number}"))])


def delete_record(teller, _):
    assert teller.ask(["DEL", *RECORD]) in (":0", f":{len(RECORD)}")


def read_record(teller, _):
    values = teller.ask(["MGET", *RECORD])
    assert len(set(values)) == 1, values
    assert teller.ask(["EXISTS", *RECORD]) in (":0", f":{len(RECORD)}")


def chain_clients(chain):
    def write(teller, number):
        teller.ask(*(["SET", key, number] for key in chain))

    def read(teller, _):
        backwards = [int(teller.ask(["GET", key]) or 0) for key in reversed(chain[-3:])]
        assert backwards == sorted(backwards), backwards
        replies = teller.ask_all(*(["GET", key] for key in reversed(chain)))
        pipelined = [int(reply or 0) for reply in replies]
        assert pipelined == sorted(pipelined), pipelined
        together = [int(value or 0) for value in teller.ask(["MGET", *chain])]
        assert together == sorted(together, reverse=True), together

    return [write, read]


RECORD_CLIENTS = [set_record, set_record, delete_record, read_record]
# A write that an outage rejects leaves a gap in a chain, so these need a healthy service.
CHAIN_CLIENTS = [client for chain in CHAINS for client in chain_clients(chain)]


class Records(contextlib.AbstractContextManager):
    """Runs each of the `clients` within its `with` block, and raises what one of them finds."""

    def __init__(self, service, clients, pause=0):
        self.status, self.pause = service.status(), pause
        self.rounds, self.refusals, self.stopping = Counter(), set(), threading.Event()
        self.pool = ThreadPoolExecutor(len(clients))
        self.clients = [self.pool.submit(self.run, *each) for each in enumerate(clients)]

    def __exit__(self, *_):
        self.stopping.set()
        self.pool.shutdown()
        for client in self.clients:
            client.result()
        assert not self.refusals

    def run(self, index, client):
        numbers = itertools.count(1)
        while not self.stopping.wait(0.05):
            with (
                contextlib.suppress(OSError, Aborted),
                contextlib.closing(Teller(self.status, self.refusals)) as teller,
            ):
                teller.ask(["AUTH", self.status["password"]])
                while not self.stopping.wait(self.pause):
                    client(teller, next(numbers))
                    self.rounds[index] += 1

    def wait_for_rounds(self, count):
        """Waits for further rounds of each client, or until one has failed."""
        goals = [self.rounds[index] + count for index in range(len(self.clients))]

        def is_over():
            is_done = all(self.rounds[index] >= goal for index, goal in enumerate(goals))
            return is_done or any(client.done() for client in self.clients)

        wait_for("the rounds", is_over)
