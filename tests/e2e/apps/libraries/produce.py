"""Calls `send` of the named module with ever higher numbers, and reports each outcome."""

import importlib
import itertools
import os
import sys
import time
from pathlib import Path

URL = os.environ["REDIS_URL"]
QUEUES = ["high", "default", "low", "mail"]
# On a busy machine, a worker can be slower than its producer.
BACKLOG_MAX = 6


def report(event, detail):
    with open(os.environ["EVENTS"], "a") as events:
        events.write(f"{event} {detail}\n")


def backlog():
    events = [line.split(" ")[0] for line in Path(os.environ["EVENTS"]).read_text().splitlines()]
    return events.count("sent") - events.count("done")


def queue_of(number):
    return QUEUES[number % len(QUEUES)]


if __name__ == "__main__":
    send = importlib.import_module(sys.argv[1]).send
    for number in itertools.count():
        try:
            send(number)
            report("sent", number)
        except Exception as error:
            report("wrong" if isinstance(error, AssertionError) else "error", repr(error))

        time.sleep(0.4)
        while backlog() >= BACKLOG_MAX:
            time.sleep(0.1)
