"""A pytest plugin that fails a test if one of its nodes logs a panic or an unlisted ERROR.

A test lists its errors with the marker of its fault (FAULTS), or with `node_errors(PATTERN, ...)`.
A panic cannot be listed. The logs below pytest's temporary directory are read after each test, and
again when its nodes have stopped. test_scripts.py links the logs of scripts into that directory.
"""

import contextlib
import re
from collections import defaultdict

import pytest

from failure_logs import find_logs

# printed.log has a node's standard error. A linked log may have a number before its name.
NODE_LOG = re.compile(r"(/(\d+-)?node(-\d+)?|/log/(\d+-)?printed)\.log(\.1)?$")
ERROR = re.compile(r'\S+Z ERROR |\{.*"level":"ERROR"')
PANIC = re.compile(r"panicked at|has overflowed its stack")
REPORTED_MAX = 20

# These races can occur in any test, and the next attempt succeeds.
ALWAYS_EXPECTED = [
    # A node starts before the kernel has released the ports and locks of its killed predecessor.
    r"node failed: .*(is in use|already in use|is open in another process)",
    # A node reads its key and its certificate between their two replacements.
    r"cannot load the new certificate; keeping the previous one",
]
CAPPED_LOG = [r"log reached its cap", r"a witness cannot send a snapshot"]
FAULTS = {
    "broken_disk": [
        r"node failed: ",
        r" (openraft|rocksdb|pontoon_wal|pontoon_store):",
        r"corrupt|cannot read (the snapshot|a value from the store)",
    ],
    "capped_log": CAPPED_LOG,
    "full_disk": [
        r"disk (nearly )?full|No space left|out of disk space|Compaction too large",
        r"cannot create or delete a log segment| rocksdb: ",
        *CAPPED_LOG,
    ],
    "wrong_disk_key": [r"node failed: (the disk key is wrong|cannot read the disk key)"],
    "lost_slots": [r"some of its slots, which are now empty"],
    # Up to 0.4.0, a clean stop could log an error for each operation that it interrupted.
    "old_release": [r" openraft::(raft|replication|storage::callback|core::(heartbeat|sm))\b"],
}


def expected_by(node):
    """The patterns that the markers of a test or a module list."""
    patterns = set(ALWAYS_EXPECTED)
    for marker in node.iter_markers():
        patterns.update(
            marker.args if marker.name == "node_errors" else FAULTS.get(marker.name, [])
        )
    return patterns


def errors_in(log):
    # A running node may rotate its log, and a console may delete it.
    with contextlib.suppress(OSError), log.open(errors="replace") as lines:
        for line in lines:
            if line.endswith("\n") and (ERROR.match(line) or PANIC.search(line)):
                yield line.strip()


class NodeLogs:
    def __init__(self, top):
        self.top = top
        # Each error has its time, so it is judged once, even if its log is copied or rotated.
        self.judged = set()
        # A node that several tests share may log the effect of one test's fault during the next.
        self.still_expected = defaultdict(set)

    def check(self, node, own_directory=None):
        listed = expected_by(node)
        unlisted = []
        for log in find_logs(self.top):
            if not (NODE_LOG.search(str(log)) and log.is_file()):
                continue

            expected = listed | self.still_expected[log.parent]
            if own_directory not in log.parents:
                self.still_expected[log.parent] = expected

            for line in set(errors_in(log)) - self.judged:
                self.judged.add(line)
                if PANIC.search(line) or not any(re.search(text, line) for text in expected):
                    unlisted.append(f"{line[:600]} ({log.relative_to(self.top)})")

        if unlisted:
            lines = "\n".join(sorted(unlisted)[:REPORTED_MAX])
            advice = "If the test causes this error, list it; see support/node_errors.py."
            pytest.fail(f"a node logged: {lines}\n{advice}", pytrace=False)


@pytest.fixture(scope="session")
def node_logs(tmp_path_factory):
    return NodeLogs(tmp_path_factory.getbasetemp())


@pytest.fixture(scope="module", autouse=True)
def shared_nodes_stop_without_errors(request, node_logs):
    yield
    node_logs.check(request.node)


@pytest.fixture(autouse=True)
def nodes_stop_without_errors(request, node_logs, tmp_path):
    """Ends after the test's own fixtures, and before pytest deletes `tmp_path`."""
    yield
    node_logs.check(request.node, tmp_path)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item):
    """Only a failure of the test itself makes pytest keep its directory."""
    result = yield
    item.funcargs["node_logs"].check(item, item.funcargs["tmp_path"])
    return result
