"""The celery application under test, as an unmodified celery worker loads it.

Always: broker and result backend are the service's URI, TLS verified; a task's effects are counted in the service itself,
so that a task that ran twice shows.
"""

import ssl
import time

import celery
import redis
from redis.backoff import ExponentialBackoff
from redis.retry import Retry

from cases import service

ABOUT = service()
TLS = {"ssl_cert_reqs": ssl.CERT_REQUIRED, "ssl_ca_certs": ABOUT["ca"]}
# Is passed on to redis-py as it is: without it the count of a chord's part is not tried again, and the chord fails with the
# connection. Not for the broker, whose event loop would wait for an answer on the new connection.
PATIENT = TLS | {"retry": Retry(ExponentialBackoff(cap=0.5, base=0.05), 100)}
# Late acknowledgement, messages that come back after 20 s (looked for each second, not each hundred), and retries of all that
# is sent are what celery has for a broker that fails over. A task is longer away than its countdown.
app = celery.Celery("tasks", broker=ABOUT["uri"], backend=ABOUT["uri"])
app.conf.update(
    broker_use_ssl=TLS,
    redis_backend_use_ssl=PATIENT,
    broker_connection_retry_on_startup=True,
    broker_transport_options={"visibility_timeout": 20, "unacked_restore_interval": 1, "unacked_restore_throttle": 1},
    task_publish_retry_policy={"max_retries": 100, "interval_start": 0.1, "interval_step": 0.1, "interval_max": 0.5},
    task_acks_late=True,
    task_reject_on_worker_lost=True,
    worker_prefetch_multiplier=4,
    result_backend_always_retry=True,
    result_backend_max_retries=100,
    result_backend_transport_options={"retry_policy": {"max_retries": 50, "interval_start": 0.1, "interval_max": 0.5}},
    result_expires=600,
)


def counter():
    return redis.Redis.from_url(ABOUT["uri"], ssl_ca_certs=ABOUT["ca"], socket_timeout=5)


COUNTER = counter()


def ran(kind, number):
    """Counts a run; tried again while the service fails over."""
    end = time.monotonic() + 20
    while True:
        try:
            return COUNTER.hincrby(f"ran:{kind}", number, 1)
        except redis.RedisError:
            if time.monotonic() > end:
                raise
            time.sleep(0.1)


@app.task
def double(number):
    ran("double", number)
    return 2 * number


@app.task(bind=True, max_retries=5)
def stubborn(self, number):
    """Fails at its first two tries."""
    ran("stubborn", number)
    if self.request.retries < 2:
        raise self.retry(countdown=0.2)
    return number


@app.task
def total(numbers):
    return sum(numbers)


@app.task
def unwanted(number):
    ran("unwanted", number)
