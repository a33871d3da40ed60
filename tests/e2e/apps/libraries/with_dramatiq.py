"""Dramatiq, whose script declares none of the keys that it uses."""

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from produce import URL, report

dramatiq.set_broker(RedisBroker(url=URL))


@dramatiq.actor
def finish(number):
    report("done", number)


def send(number):
    finish.send_with_options(args=[number], delay=100 if number % 4 == 0 else None)
