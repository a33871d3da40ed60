"""A Dramatiq worker fetches a job and dies. Another broker's maintenance must return that job.

usage: dead_dramatiq_worker.py NAMESPACE
"""

import os
import sys

from dramatiq import Message
from dramatiq.brokers.redis import MAINTENANCE_SCALE, RedisBroker

options = {"url": os.environ["REDIS_URL"], "namespace": sys.argv[1]}
dead = RedisBroker(maintenance_chance=0, **options)
lost = dead.enqueue(Message("default", "job", (), {}, {}))
assert next(dead.consume("default")).message_id == lost.message_id

# Every command of this broker starts its maintenance, to which all other workers are dead.
alive = RedisBroker(maintenance_chance=MAINTENANCE_SCALE, heartbeat_timeout=0, **options)
alive.enqueue(Message("default", "job", (), {}, {}))
assert next(alive.consume("default")).message_id == lost.message_id
assert alive.client.zscore(f"{sys.argv[1]}:__heartbeats__", dead.broker_id) is None
