"""Sends, fetches and acknowledges one Dramatiq job after another, and prints the jobs per second.

usage: with_dramatiq.py QUEUE SECONDS
"""

import os
import sys
import time

from dramatiq import Message
from dramatiq.brokers.redis import RedisBroker

queue, seconds = sys.argv[1], float(sys.argv[2])
broker = RedisBroker(url=os.environ["REDIS_URL"])
consumer = broker.consume(queue, prefetch=1)

jobs, started = 0, time.monotonic()
while (elapsed := time.monotonic() - started) < seconds:
    broker.enqueue(Message(queue, "job", (), {}, {}))
    consumer.ack(next(consumer))
    jobs += 1
print(jobs / elapsed)
