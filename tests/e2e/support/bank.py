"""Transfers between accounts on several shards, and a check that they are strictly serializable.

An account is a balance, and a list of the transfers that have changed it. The final lists give the
order of all transfers, as in tests/testkit/serializability.rs. No key has a hash tag.
"""

import contextlib
import graphlib
import itertools
import random
import threading
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

from harness import wait_for
from resp import CLOSED, Connection, encode

ACCOUNTS = range(6)
# The errors of an outage that promise that nothing has run.
REJECTIONS = (
    "-CLUSTERDOWN",
    "-EXECABORT Transaction discarded because of previous",
    "-LOADING",
    "-TRYAGAIN",
)
SCRIPT = """
local seen = redis.call('LLEN', KEYS[1])
redis.call('RPUSH', KEYS[2], ARGV[1]) redis.call('DECRBY', KEYS[3], ARGV[1])
redis.call('RPUSH', KEYS[4], ARGV[1]) redis.call('INCRBY', KEYS[5], ARGV[1])
return seen
"""


class Aborted(Exception):
    pass


@dataclass
class Transaction:
    id: int
    call: float = field(default_factory=time.monotonic)
    # The time of the acknowledgement.
    end: float | None = None
    is_aborted: bool = False
    # The length of each list that it has read, and the two accounts that it changes.
    reads: dict = field(default_factory=dict)
    writes: tuple = ()

    def commands(self):
        for account, change in zip(self.writes, ("DECRBY", "INCRBY"), strict=True):
            yield "RPUSH", f"list:{account}", self.id
            yield change, f"balance:{account}", self.id


class Teller(Connection):
    """One connection to the service URI, with a method for each kind of transaction."""

    def __init__(self, status, refusals):
        super().__init__(status["port"], status["ca"])
        self.refusals = refusals

    def ask(self, *commands):
        """Sends a pipeline, and returns its last reply."""
        return self.ask_all(*commands)[-1]

    def ask_all(self, *commands):
        self.write(b"".join(encode(*command) for command in commands))
        replies = []
        for _ in commands:
            reply = self.reply()
            replies.append(reply)
            if reply == CLOSED or str(reply).startswith("-UNKNOWNOUTCOME"):
                raise ConnectionError(reply)
            is_error = str(reply).startswith("-")
            if is_error and not reply.replace(
                "EXECABORT Transaction discarded because of: ", ""
            ).startswith(REJECTIONS):
                self.refusals.add(reply)
        if is_error:
            raise Aborted
        return replies

    def execute(self, commands):
        # If MULTI were rejected within the pipeline, the commands would run by themselves.
        self.ask(["MULTI"])
        return self.ask(*commands, ["EXEC"])

    def read(self, transaction):
        account = random.choice(ACCOUNTS)
        transaction.reads[account] = int(self.ask(["LLEN", f"list:{account}"])[1:])

    def transfer(self, transaction):
        transaction.writes = random.sample(ACCOUNTS, 2)
        transaction.is_aborted = self.execute(transaction.commands()) is None

    def watch(self, transaction):
        account = random.choice(ACCOUNTS)
        self.ask(["WATCH", f"list:{account}"])
        transaction.reads[account] = int(self.ask(["LLEN", f"list:{account}"])[1:])
        self.transfer(transaction)

    def script(self, transaction):
        account, *transaction.writes = random.sample(ACCOUNTS, 3)
        keys = [f"list:{account}", *(command[1] for command in transaction.commands())]
        seen = self.ask(["EVAL", SCRIPT, len(keys), *keys, transaction.id])
        transaction.reads[account] = int(seen[1:])

    def move_token(self, _):
        purses = [f"purse:{account}" for account in random.sample(ACCOUNTS, 2)]
        self.ask(["LMOVE", *purses, "LEFT", "RIGHT"])

    def audit(self, transaction):
        forms = ["LLEN list:{}", "GET balance:{}", "LRANGE purse:{} 0 -1"]
        replies = self.execute(form.format(n).split() for n in ACCOUNTS for form in forms)
        transaction.reads = {n: int(length[1:]) for n, length in enumerate(replies[0::3])}
        assert sum(int(balance or 0) for balance in replies[1::3]) == 0, replies
        assert sorted(map(int, itertools.chain(*replies[2::3]))) == list(ACCOUNTS), replies


KINDS = [Teller.read, Teller.transfer, Teller.watch, Teller.script, Teller.move_token, Teller.audit]


class Bank(contextlib.AbstractContextManager):
    """Runs clients within its `with` block. `refusals` has the errors that no outage explains."""

    def __init__(self, service, clients=6, pause=0.005):
        self.service, self.status, self.pause = service, service.status(), pause
        self.history, self.commits, self.refusals = [], Counter(), set()
        self.ids, self.stopping = itertools.count(), threading.Event()
        for account in ACCOUNTS:
            service.client().rpush(f"purse:{account}", account)

        self.pool = ThreadPoolExecutor(clients)
        self.clients = [self.pool.submit(self.run_client) for _ in range(clients)]

    def __exit__(self, *_):
        self.stopping.set()
        self.pool.shutdown()
        for client in self.clients:
            client.result()

    def run_client(self):
        while not self.stopping.wait(0.05):
            with (
                contextlib.suppress(OSError, Aborted),
                contextlib.closing(Teller(self.status, self.refusals)) as teller,
            ):
                teller.ask(["AUTH", self.status["password"]])
                while not self.stopping.wait(self.pause):
                    self.perform(teller, random.choice(KINDS))

    def perform(self, teller, kind):
        transaction = Transaction(next(self.ids))
        self.history.append(transaction)
        try:
            kind(teller, transaction)
        except Aborted:
            transaction.is_aborted = True
            raise

        if not transaction.is_aborted:
            transaction.end = time.monotonic()
            self.commits[kind] += 1

    def wait_for_commits(self, count=3):
        """Waits for further commits of each kind."""
        goals = {kind: self.commits[kind] + count for kind in KINDS}
        wait_for("commits", lambda: all(self.commits[kind] >= goals[kind] for kind in KINDS))

    def check(self):
        """Checks the history after the clients have stopped, and returns a summary."""
        final = self.service.client().pipeline()
        for account in ACCOUNTS:
            final.lrange(f"list:{account}", 0, -1).get(f"balance:{account}")
        replies = final.execute()
        lists = [list(map(int, ids)) for ids in replies[0::2]]

        check_effects(self.history, lists, [int(balance or 0) for balance in replies[1::2]])
        check_order([each for each in self.history if not each.is_aborted], lists)
        unknown = [
            each for each in self.history if each.writes and not (each.end or each.is_aborted)
        ]
        return f"{self.commits.total()} commits, {len(unknown)} transfers without a reply"


def check_effects(history, lists, balances):
    found = defaultdict(list)
    for account, ids in enumerate(lists):
        for number in ids:
            found[number].append(account)

    expected = [0] * len(ACCOUNTS)
    for transaction in history:
        accounts = found.pop(transaction.id, [])
        if accounts or transaction.end:
            assert accounts == sorted(transaction.writes) and not transaction.is_aborted, (
                transaction
            )
        if accounts:
            expected[transaction.writes[0]] -= transaction.id
            expected[transaction.writes[1]] += transaction.id
    assert not found and balances == expected


def check_order(history, lists):
    """Raises CycleError unless one order agrees with the lists, the reads and real time."""
    order = graphlib.TopologicalSorter()
    for ids in lists:
        for earlier, later in itertools.pairwise(ids):
            order.add(later, earlier)

    moments = set()
    for transaction in history:
        moments.add(("time", transaction.call))
        order.add(transaction.id, ("time", transaction.call))
        if not transaction.end:
            continue

        moments.add(("time", transaction.end))
        order.add(("time", transaction.end), transaction.id)
        for account, length in transaction.reads.items():
            ids = lists[account]
            assert length <= len(ids), transaction
            if length > 0:
                order.add(transaction.id, ids[length - 1])
            if length < len(ids) and ids[length] != transaction.id:
                order.add(ids[length], transaction.id)

    for earlier, later in itertools.pairwise(sorted(moments)):
        order.add(later, earlier)
    order.prepare()
