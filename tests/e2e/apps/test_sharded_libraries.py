"""Unmodified job queues and caches, without hash tags, through a resharding and a failover.

The programs in libraries/ report each numbered job as `sent` and as `done`. Until the failover,
each must run exactly once, without any error. The failover may lose a job whose BRPOP is in flight,
and may end a worker, which is then restarted. Both happen with a single Redis too.
"""

import contextlib
import os
import shutil
import signal
import subprocess
from pathlib import Path

import pytest
from environments import node_modules, python, variables

from harness import wait_for
from shards import UNDER_LOAD, Sharded

pytestmark = [
    pytest.mark.compat,
    pytest.mark.heavy,
    pytest.mark.step(name="apps"),
    pytest.mark.downloads(install=lambda: python("libraries")),
    pytest.mark.downloads(install=lambda: node_modules("libraries")),
]

COMMANDS = {
    "celery": [
        "python produce.py with_celery",
        # After a reconnection, the default pool can hold the tasks that it receives forever.
        "python -m celery -A with_celery worker -P solo -c 1 -Q high,default,low,mail",
    ],
    "rq": [
        "python produce.py with_rq",
        # A resharding can fail a WATCH, after which RQ leaves a job to its next maintenance.
        "python -m rq.cli worker --maintenance-interval 10 -w rq.SimpleWorker -ds round_robin"
        " high default low mail",
    ],
    "sidekiq": [
        "ruby with_sidekiq.rb",
        "sidekiq -r ./with_sidekiq.rb -c 2 -q high -q default -q low -q mail",
    ],
    "django": ["python produce.py with_django"],
    "keyv": ["node with_node.js keyv"],
    "dramatiq": ["python produce.py with_dramatiq", "python -m dramatiq with_dramatiq -p 1 -t 2"],
    "bullmq": ["node with_node.js bullmq"],
}
# No worker holds more jobs at a time.
INTERRUPTED_JOBS_MAX = 4


class Library:
    """A producer, and its worker if that is another process."""

    def __init__(self, directory, service):
        self.name = directory.name
        self.log, self.events = directory.with_suffix(".log"), directory.with_suffix(".events")
        self.events.touch()
        self.processes, self.restarts = [], 0

        status = service.status()
        self.variables = variables(service) | {
            "EVENTS": str(self.events),
            "PATH": f"{python('libraries').parent}:{os.environ['PATH']}",
            "NODE_PATH": str(node_modules("libraries")),
            "NODE_EXTRA_CA_CERTS": status["ca"],
            "SSL_CERT_FILE": status["ca"],
        }
        if self.name in ("django", "rq"):
            # On a busy disk, a transaction across shards can exceed redis-py's five seconds.
            self.variables["REDIS_URL"] += "&socket_timeout=60"
        self.variables["RQ_REDIS_URL"] = self.variables["REDIS_URL"]
        if not COMMANDS[self.name][0].startswith("python"):
            self.variables["REDIS_URL"] = status["uri"]

    def spawn(self, command):
        with self.log.open("ab") as log:
            options = {"cwd": Path(__file__).with_name("libraries"), "env": self.variables}
            return subprocess.Popen(command, stdout=log, stderr=log, process_group=0, **options)

    def start(self):
        for command in COMMANDS[self.name]:
            self.processes.append(self.spawn(command.split()))

    def stop(self):
        for process in self.processes:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        print(self.name, "errors:", *sorted(set(self.reported("error")))[:5], sep="\n")

    def reported(self, event):
        lines = (line.partition(" ") for line in self.events.read_text().splitlines())
        return [detail for name, _, detail in lines if name == event]

    def unfinished(self, jobs):
        return set(jobs) - set(self.reported("done"))

    def has_finished(self, first, count):
        """Whether `count` of the jobs that were sent after the `first` ones have run."""
        if len(self.processes) > 1 and self.processes[-1].poll() is not None:
            self.processes.append(self.spawn(self.processes[-1].args))
            self.restarts += 1

        jobs = self.reported("sent")[first:]
        return len(jobs) - len(self.unfinished(jobs)) >= count


def wait_for_jobs(libraries, lost_max=0):
    """Waits until new jobs run, and the earlier ones have. Returns the number of lost jobs."""
    earlier = {library: library.reported("sent") for library in libraries}
    for library, jobs in earlier.items():

        def has_caught_up(library=library, jobs=jobs):
            return library.has_finished(len(jobs), 5) and len(library.unfinished(jobs)) <= lost_max

        wait_for(f"the jobs of {library.name}", has_caught_up, 240)
    return {library: len(library.unfinished(jobs)) for library, jobs in earlier.items()}


@pytest.mark.parametrize(
    "names",
    [
        pytest.param("celery-rq-sidekiq-django-keyv", marks=pytest.mark.ci),
        pytest.param("dramatiq-bullmq", marks=pytest.mark.long),
    ],
)
def test_libraries_run_unchanged(names, launch, tmp_path, record_property):
    if "sidekiq" in names and not shutil.which("sidekiq"):
        pytest.skip("install Debian's ruby-sidekiq")
    service = launch(Sharded, "business", 2, UNDER_LOAD)
    service.wait_spread()
    libraries = [launch(Library, service, directory=tmp_path / name) for name in names.split("-")]

    wait_for_jobs(libraries)
    service.reshard(3)
    wait_for_jobs(libraries)
    for library in libraries:
        done = library.reported("done")
        assert len(done) == len(set(done)), library.name
        assert not library.reported("error") and not library.restarts, library.name

    service.shards[1].kill_primary()
    service.wait_healthy()
    for library, lost in wait_for_jobs(libraries, INTERRUPTED_JOBS_MAX).items():
        assert not library.reported("wrong"), library.name
        assert "same slot" not in library.log.read_text() + library.events.read_text()

        done, errors = len(library.reported("done")), len(library.reported("error"))
        failover = f"{errors} errors, {lost} unfinished jobs, {library.restarts} restarts"
        record_property("figure", f"{library.name}: {done} jobs; in the failover, {failover}")


def test_dramatiq_runs_the_jobs_of_a_dead_worker(launch):
    service = launch(Sharded, "hobbyist", 3, ["--unrestricted"])
    wait_for("KEYS in scripts", lambda: service.client().eval("return {redis.call('dbsize')}", 0))

    program = Path(__file__).with_name("libraries") / "dead_dramatiq_worker.py"
    for namespace in ("{dramatiq}", "dramatiq"):
        subprocess.run(
            [python("libraries"), program, namespace], env=variables(service), check=True
        )
