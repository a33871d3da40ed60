"""A pytest plugin that runs tests side by side under `-n`, the longest first.

The tests of one file form a job, so that they can share a cluster; so do all tests that use the
Kubernetes cluster. A stand-alone script is a job of its own. Each job runs in a worker process
(workers.py), and the jobs run in three phases:

1. Ordinary and `heavy` jobs, with at most one heavy job for each core.
2. `quiet` jobs. One starts beside another only while most of a core is idle.
3. `alone` jobs, one at a time.

Most tests wait about as much as they compute, so the first phase has two workers for each core.
Beyond one more than there are cores, they start only while there is idle time. More workers would
finish no sooner, but would lengthen every round trip and starve low-priority work. A job that
keeps many servers running counts as heavy, because they use CPU time for as long as it lasts.
"""

import argparse
import multiprocessing.connection
import os
import signal
import time
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from installs import install_for
from workers import Worker, can_isolate

WORKERS_PER_CORE = 2
# More would need too much memory and disk bandwidth, however many cores there are.
WORKERS_MAX = 24
LOAD_INTERVAL = 1
# The number of cores that must have been idle for an additional worker of the first phase.
IDLE_CORES_MIN = 0.2
# The same for an additional quiet job. Most of them need a little more than one core.
QUIET_IDLE_CORES_MIN = 0.6

DURATIONS = Path(__file__).resolve().parents[1] / "durations.txt"
DURATIONS_HEADER = """\
# The seconds and the CPU seconds of each job, by which support/scheduler.py starts the longest
# first. `tests/e2e/run -n auto --record-durations` updates this file.
"""
# An unlisted job may be long, and does the least harm if it starts early.
UNKNOWN_SECONDS = 120

PHASES = {"ordinary": 1, "heavy": 1, "quiet": 2, "alone": 3}


@dataclass
class Job:
    name: str
    kind: str
    items: list = field(default_factory=list)


def cores():
    return len(os.sched_getaffinity(0))


def worker_count(text):
    if text == "auto":
        return min(WORKERS_PER_CORE * cores(), WORKERS_MAX)
    if not text.isdigit():
        raise argparse.ArgumentTypeError(f"expected a number or `auto`, not {text!r}")
    return int(text)


def job_of(item):
    """The name and the kind of the job that a test belongs to."""
    kinds = (kind for kind in ("alone", "quiet", "heavy") if item.get_closest_marker(kind))
    kind = next(kinds, "ordinary")
    if item.get_closest_marker("separate"):
        return item.nodeid, kind

    name = "kubernetes" if "kube" in item.fixturenames else item.nodeid.partition("::")[0]
    if name == "kubernetes" and kind == "ordinary":
        return name, "heavy"
    return name if kind == "ordinary" else f"{name} ({kind})", kind


def plan(items, durations):
    """Groups tests into jobs, in the order in which they should start."""
    jobs = {}
    for item in items:
        name, kind = job_of(item)
        jobs.setdefault(name, Job(name, kind)).items.append(item)

    def order(job):
        seconds, _ = durations.get(job.name, (UNKNOWN_SECONDS, 0))
        return PHASES[job.kind], -seconds

    return sorted(jobs.values(), key=order)


def next_job(pending, running, workers, cores, idle_cores):
    """The first of the pending jobs that may start beside the running ones, if any."""
    phase = min(PHASES[job.kind] for job in [*pending, *running])
    limits = {
        1: workers if idle_cores >= IDLE_CORES_MIN else min(cores + 1, workers),
        2: min(cores, workers) if idle_cores >= QUIET_IDLE_CORES_MIN else 1,
        3: 1,
    }
    if len(running) >= limits[phase]:
        return None

    may_be_heavy = sum(job.kind == "heavy" for job in running) < cores
    allowed = (job for job in pending if job.kind != "heavy" or may_be_heavy)
    return next((job for job in allowed if PHASES[job.kind] == phase), None)


def read_durations():
    lines = DURATIONS.read_text().splitlines()
    rows = (line.split(maxsplit=2) for line in lines if not line.startswith("#"))
    return {name: (int(seconds), int(cpu)) for seconds, cpu, name in rows}


def write_durations(durations):
    rows = (f"{seconds:5} {cpu:5} {name}\n" for name, (seconds, cpu) in sorted(durations.items()))
    DURATIONS.write_text(DURATIONS_HEADER + "".join(rows))


class Load:
    """Measures how much of their time the cores that this process may use are idle."""

    def __init__(self):
        self.measured_at = time.monotonic()
        self.idle_seconds = self.read_idle_seconds()

    def read_idle_seconds(self):
        names = {f"cpu{number}" for number in os.sched_getaffinity(0)}
        rows = map(str.split, Path("/proc/stat").read_text().splitlines())
        return sum(int(row[4]) for row in rows if row[0] in names) / os.sysconf("SC_CLK_TCK")

    def take_idle_cores(self):
        """Zero except once in an interval, so that the next answer includes a new job's load."""
        elapsed = time.monotonic() - self.measured_at
        if elapsed < LOAD_INTERVAL:
            return 0

        before = self.idle_seconds
        self.measured_at += elapsed
        self.idle_seconds = self.read_idle_seconds()
        return (self.idle_seconds - before) / elapsed


class Scheduler:
    """Replaces pytest's loop over the tests, and prints a line for each finished job."""

    def __init__(self, config):
        self.config = config
        self.durations = read_durations()
        self.running = []
        self.started = time.monotonic()
        self.finished_tests = 0
        self.is_interrupted = False

    def print(self, line):
        reporter = self.config.pluginmanager.get_plugin("terminalreporter")
        reporter.write_line(line)
        reporter.flush()

    @pytest.hookimpl(wrapper=True)
    def pytest_report_teststatus(self):
        category, _letter, word = yield
        return category, "", word

    def pytest_runtestloop(self, session):
        if session.testsfailed or self.config.option.collectonly:
            return None

        # Workers have no route out, and a download would stall the disk under their nodes.
        install_for(session.items)

        # An exception in the middle of a message would lose the outcome of a finished test.
        previous_handler = signal.signal(signal.SIGINT, self.note_interruption)
        try:
            self.run_jobs(session)
        finally:
            signal.signal(signal.SIGINT, previous_handler)
            self.interrupt_workers()
        if self.is_interrupted:
            raise KeyboardInterrupt

        if self.config.option.record_durations:
            write_durations(self.durations)
        if session.shouldfail:
            raise session.Failed(session.shouldfail)
        return True

    def note_interruption(self, *_):
        self.is_interrupted = True

    def run_jobs(self, session):
        # A stopped node expects its ports to be free when it starts again.
        is_isolated = can_isolate()
        workers = self.config.option.workers if is_isolated else 1
        pending = plan(session.items, self.durations)
        load = Load()
        self.print(f"{len(pending)} jobs, at most {workers} at a time on {cores()} cores")

        while (pending or self.running) and not self.is_interrupted:
            jobs = [worker.job for worker in self.running]
            if job := next_job(pending, jobs, workers, cores(), load.take_idle_cores()):
                pending.remove(job)
                self.running.append(Worker(session, job, is_isolated))
                continue

            for worker in multiprocessing.connection.wait(self.running, LOAD_INTERVAL):
                if not worker.receive():
                    self.finish(worker, session.testscollected)
            if session.shouldfail:
                pending.clear()

    def finish(self, worker, total):
        self.running.remove(worker)
        seconds, cpu_seconds, written_bytes = worker.wait()
        worker.fail_unfinished_tests()
        # The long tests of a file would replace the time that it takes in CI.
        is_long = any(item.get_closest_marker("long") for item in worker.job.items)
        is_separate = worker.job.items[0].get_closest_marker("separate")
        if not worker.has_failed and (is_separate or not is_long):
            self.durations[worker.job.name] = round(seconds), round(cpu_seconds)

        self.finished_tests += len(worker.job.items)
        elapsed = time.monotonic() - self.started
        progress = f"[{self.finished_tests}/{total} after {elapsed:.0f} s]"
        outcome = "FAILED" if worker.has_failed else "ok"
        costs = f"{seconds:.0f} s, {cpu_seconds:.0f} s of CPU, {written_bytes >> 20} MiB written"
        self.print(f"{progress} {worker.job.name}: {outcome}, {costs}")

    def interrupt_workers(self):
        """Waits until they have stopped their servers."""
        for worker in self.running:
            worker.interrupt()
        for worker in self.running:
            while worker.receive():
                pass
            worker.wait()


def pytest_addoption(parser):
    group = parser.getgroup("scheduler")
    # The public method refuses lower-case short options.
    group._addoption(
        "-n",
        "--numprocesses",
        dest="workers",
        type=worker_count,
        default=0,
        help="run at most this many jobs at a time; `auto` follows the number of cores",
    )
    group.addoption("--record-durations", action="store_true", help="update the lists of times")


def pytest_configure(config):
    if config.option.workers:
        config.pluginmanager.register(Scheduler(config))
