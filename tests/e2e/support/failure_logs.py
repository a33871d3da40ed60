"""A pytest plugin that keeps the logs of a failed test's nodes, gateways and consoles.

They are copied to failures/TEST in the cache directory, where the next failure of the same test
replaces them. The report has their last warnings, because CI keeps only the output.
"""

import contextlib
import os
import re
import shutil
import threading
import time
from pathlib import Path

import pytest

from harness import CACHE

# These hold no text logs, and some are mount points that a search would keep busy.
DATA_DIRECTORIES = {"archive", "data"}
SEARCH_INTERVAL = 0.5
WARNINGS_MAX = 20

SEARCH = pytest.StashKey()


def find_logs(top):
    for directory, children, names in os.walk(top):
        children[:] = [
            child
            for child in children
            if child not in DATA_DIRECTORIES and not os.path.ismount(Path(directory, child))
        ]
        yield from (Path(directory, name) for name in names if name.endswith((".log", ".log.1")))


@contextlib.contextmanager
def linked_logs(source, target):
    """Links each log that appears below `source` into `target`, so that it survives a cleanup."""
    done = threading.Event()
    linked = set()

    def link_new_logs():
        for log in find_logs(source):
            # The program may delete a log at any moment.
            with contextlib.suppress(OSError):
                inode = log.stat().st_ino
                if inode in linked or not log.is_file():
                    continue

                link = target / log.relative_to(source)
                link.parent.mkdir(parents=True, exist_ok=True)
                os.link(log, link.with_name(f"{inode}-{link.name}") if link.exists() else link)
                linked.add(inode)

    def watch():
        while not done.wait(SEARCH_INTERVAL):
            link_new_logs()

    watcher = threading.Thread(target=watch, daemon=True)
    watcher.start()
    try:
        yield
    finally:
        done.set()
        watcher.join()
        link_new_logs()


def copy_logs(source, target, since):
    """Copies the logs that were written since a time, and returns their last warnings."""
    warnings = []
    for log in find_logs(source):
        with contextlib.suppress(OSError):
            if not log.is_file() or log.stat().st_mtime < since:
                continue

            name = log.relative_to(source)
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(log, target / name)

            with log.open(errors="replace") as lines:
                found = (line for line in lines if re.search(r" (WARN|ERROR|panicked) ", line))
                warnings += (f"{line.strip()[:300]} ({name})" for line in found)

    # Each line starts with its time.
    return sorted(warnings)[-WARNINGS_MAX:]


@pytest.fixture(scope="module", autouse=True)
def logs_of_the_module(request, tmp_path_factory):
    """The tests of a module may share a cluster, whose logs are older than the failed test."""
    # File times come from a coarser clock.
    request.config.stash[SEARCH] = (tmp_path_factory.getbasetemp(), time.time() - 1)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item):
    report = yield
    if report.failed and SEARCH in item.config.stash:
        source, since = item.config.stash[SEARCH]
        name = re.sub(r"\W+", "-", f"{item.path.stem} {item.name[:150]} {report.when}")
        target = CACHE / "failures" / name

        shutil.rmtree(target, ignore_errors=True)
        warnings = copy_logs(source, target, since)
        if target.exists():
            report.sections.append(("logs", "\n".join([*warnings, f"kept in {target}"])))
    return report
