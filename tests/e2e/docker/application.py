"""Programs that test_server_image.py runs in containers, and that know only the URL of `redis`.

usage: application.py write keys|visits    writes until it is stopped, and prints what succeeded
       application.py check keys|visits    reads those lines, and fails if a write is missing

A visit is a session of Django and a job of RQ. Both libraries have their default settings.
"""

import sys
import time
import uuid

import redis
import rq
from django.conf import settings
from django.contrib.sessions.backends.cache import SessionStore

URL = "redis://redis:6379"
# The pause after each write leaves the servers most of the machine.
WRITE_INTERVALS = {"keys": 0.002, "visits": 0.05}

settings.configure(
    SECRET_KEY="test",
    CACHES={"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": URL}},
)
connection = redis.Redis.from_url(URL)
queue = rq.Queue(connection=connection)


def write_key(name):
    connection.set(name, name)
    return [name]


def has_key(name):
    return connection.get(name) == name.encode()


def write_visit(name):
    session = SessionStore()
    session["user"] = name
    session.save()
    job = queue.enqueue(len, name, result_ttl=-1)
    return [name, session.session_key, job.id]


def has_visit(name, session_key, job_id):
    job = queue.fetch_job(job_id)
    if not job or job.args != (name,) or (job.is_finished and job.return_value() != len(name)):
        return False
    return SessionStore(session_key).get("user") == name


def write(kind):
    write_one = {"keys": write_key, "visits": write_visit}[kind]
    while True:
        try:
            print(*write_one(uuid.uuid4().hex), flush=True)
        except Exception as error:
            # The write may or may not have happened, so nothing is claimed about it.
            print(repr(error), file=sys.stderr)
        time.sleep(WRITE_INTERVALS[kind])


def check(kind):
    is_present = {"keys": has_key, "visits": has_visit}[kind]
    lines = sys.stdin.read().splitlines()
    lost = [line for line in lines if not is_present(*line.split())]
    assert lines and not lost, f"{len(lost)} of {len(lines)} writes are lost: {lost[:5]}"


if __name__ == "__main__":
    {"write": write, "check": check}[sys.argv[1]](sys.argv[2])
