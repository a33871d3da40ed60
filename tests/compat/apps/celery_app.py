"""celery: 1,000 tasks with retry, chord and revoke, while the primary is killed.

Always: every result is as computed here; a task ran at least once (celery promises no more with late acknowledgements),
and how many ran more often is printed.

What celery loses on any server is kept out by what its users do: retries (`tasks.py`), a worker that is begun again, and a
sender that sends again, under the same id, what is nowhere. Seen on redis-server with appendfsync always, killed with kill -9 and
begun again (`tests/compat/apps/run --redis celery`): without all that three of eight runs failed. In two the worker had ended itself,
since kombu looks for the host of a connection that it has closed; in one a chord had failed, since celery does not try again to
count its part. With all of it eight of eight were right; in two the worker had ended, and in three one message was nowhere:
kombu takes it by BRPOP and notes that it has it by a second request. More messages than it can lose so fail the test.
"""

import os
import signal
import subprocess
import sys
import threading
import time
import uuid

import celery

import tasks
from cases import Cases, can_fail_over, eventually, settled, strike_primary

DOUBLES, STUBBORN, REVOKED, CHORDS, CHORD_SIZE = 700, 100, 50, 5, 30
LOG = os.environ["APPS_DIR"] + "/celery.log"
LOST = "Connection to broker lost"


def worker():
    """A worker that begins again when it ended, as systemd or a container engine has it; what was revoked is in a file."""
    command = [sys.executable, "-m", "celery", "-A", "tasks", "worker", "--pool=threads", "--concurrency=8"]
    command += ["--without-gossip", "--without-mingle", "--loglevel=WARNING", f"--statedb={os.environ['APPS_DIR']}/revoked"]
    return subprocess.Popen(
        ["sh", "-c", 'while true; do "$@"; echo "the worker ended: $?"; sleep 0.5; done', "sh", *command],
        stdout=open(LOG, "ab"),
        stderr=subprocess.STDOUT,
        start_new_session=True,
    )


def patiently(attempt):
    return eventually("a call of celery", 30, lambda: (attempt(),))[0]


class Wanted:
    """A task, or a chord, whose sender insists on its result: it is sent again when the broker has no message of it."""

    gone = 0

    def __init__(self, send):
        self.send, self.id = send, str(uuid.uuid4())
        self.task = patiently(lambda: send(self.id))

    def known(self):
        """Whether the broker has a message of it: waiting, or taken and not acknowledged."""
        parts = self.task.parent.results if self.task.parent else []
        ids = [one.id.encode() for one in (self.task, *parts)]
        messages = tasks.COUNTER.lrange("celery", 0, -1) + tasks.COUNTER.hvals("unacked")
        return any(one in message for message in messages for one in ids)

    def result(self, end):
        missed, look = 0, time.monotonic() + 2

        def attempt():
            nonlocal missed, look
            if self.task.ready():
                return (self.task.result,)
            if time.monotonic() > look:
                # A message on its way from one place to the other is in neither for a moment.
                missed = 0 if self.known() else missed + 1
                look = time.monotonic() + 1
                if missed >= 3:
                    self.task = self.send(self.id)
                    missed = 0
                    Wanted.gone += 1

        return eventually(f"the result of {self.task.id}", max(1, end - time.monotonic()), attempt)[0]


def check():
    process = worker()
    try:
        patiently(lambda: tasks.app.control.ping(timeout=1) or 1 / 0)
        late = [Wanted(lambda name, n=n: tasks.unwanted.apply_async((n,), countdown=15, task_id=name)) for n in range(REVOKED)]
        patiently(lambda: tasks.app.control.revoke([one.id for one in late]))
        chords = [
            Wanted(lambda _, c=c: celery.chord(tasks.double.s(10000 + c * 100 + n) for n in range(CHORD_SIZE))(tasks.total.s()))
            for c in range(CHORDS)
        ]
        stubborn = [Wanted(lambda name, n=n: tasks.stubborn.apply_async((n,), task_id=name)) for n in range(STUBBORN)]
        striker = threading.Timer(1.0, strike_primary)
        if can_fail_over():
            striker.start()
        doubles = [Wanted(lambda name, n=n: tasks.double.apply_async((n,), task_id=name)) for n in range(DOUBLES)]
        if can_fail_over():
            striker.join()
        end = time.monotonic() + 110

        def results(wanted):
            return [one.result(end) for one in wanted]

        assert results(doubles) == [2 * n for n in range(DOUBLES)]
        assert results(stubborn) == list(range(STUBBORN))
        summed = results(chords)
        assert summed == [sum(2 * (10000 + c * 100 + n) for n in range(CHORD_SIZE)) for c in range(CHORDS)], summed
        assert results(late) and all(one.task.state == "REVOKED" for one in late)
        runs = patiently(lambda: tasks.COUNTER.hgetall("ran:double"))
        assert all(runs.get(b"%d" % n) for n in range(DOUBLES))
        more = sum(int(count) > 1 for count in runs.values())
        tries = patiently(lambda: tasks.COUNTER.hgetall("ran:stubborn"))
        assert len(tries) == STUBBORN and all(int(count) >= 3 for count in tries.values()), tries
        assert patiently(lambda: tasks.COUNTER.exists("ran:unwanted")) == 0, "a revoked task ran"
        print(f"   {len(runs)} tasks ran, {more} of them more than once; "
              f"{sum(int(c) > 3 for c in tries.values())} of {STUBBORN} retried tasks more than thrice")
        with open(LOG, encoding="utf-8") as log:
            said = log.read()
        print(f"   the worker lost its connection {said.count(LOST)} times and ended {said.count('the worker ended')} times; "
              f"{Wanted.gone} messages were nowhere")
        # A connection takes one message at a time.
        assert Wanted.gone <= said.count(LOST), "messages are gone that celery did not lose"
    finally:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


# Whoever ends this ends the worker too.
signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
cases = Cases()
settled()
cases.run("celery: 1,000 tasks, retries, chords, revoked", check)
settled()
cases.finish()
