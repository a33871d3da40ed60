"""RQ, with a job that depends on one in another queue."""

import redis
import rq
from produce import URL, queue_of, report

connection = redis.Redis.from_url(URL)


def send(number):
    first = rq.Queue(queue_of(number), connection=connection).enqueue(abs, number)
    second = rq.Queue(queue_of(number + 1), connection=connection)
    second.enqueue(report, "done", number, depends_on=first)
