"""Celery, with the service as its broker and its result backend."""

import celery
from produce import URL, queue_of, report

VERIFIED_URL = f"{URL}&ssl_cert_reqs=required"
app = celery.Celery("with_celery", broker=VERIFIED_URL, backend=VERIFIED_URL)


@app.task
def echo(number):
    return number


@app.task
def finish(numbers):
    report("done", sum(numbers))


def send(number):
    """A chord passes its results through the backend."""
    parts = [echo.s(part).set(queue=queue_of(part)) for part in (number - 1, 1)]
    celery.chord(parts)(finish.s().set(queue=queue_of(number)))
