"""Compares a node with encrypted disks to one without: pipelined SET, GET from disk, a restart.

    tests/e2e/run --encryption-bench [MIB]

PONTOON_BIN should be a release build. The two take turns, and a ratio is the median of five pairs,
with the lowest and the highest. MIB is the nodes' memory, 256 by default. They are tiered, and
hold three times that in data. The files fit in the page cache, so no disk hides the decryption.
"""

import contextlib
import sys
import tempfile
import time
from pathlib import Path

from peer_bench import spread
from region_bench import commands, pipelined_sets

from disk_keys import new_key
from harness import Cluster, pontoon, wait_for
from tiered_data import batches, content, keys_for, wait_tiered

PAIRS = 5
TURN_SECONDS = 4


def name(number):
    """A key as valkey-benchmark writes its random numbers."""
    return f"cold:{number:012}"


def fill(client, count):
    for numbers in batches(count):
        client.mset({name(number): content(number) for number in numbers})


def rate(cluster, load):
    client = cluster.client()
    with load:
        before = commands(client)
        time.sleep(TURN_SECONDS)
        return (commands(client) - before) / TURN_SECONDS


def set_rate(cluster):
    return rate(cluster, pipelined_sets(cluster))


def get_rate(cluster, count):
    """Reads keys at random. Most of their values are only on disk."""
    return rate(cluster, pipelined_sets(cluster, "-r", count, "GET", "cold:__rand_int__"))


def restart_seconds(cluster):
    """The time from the start of the new process until it answers."""
    pontoon("cluster", "restart-node", "--dir", cluster.dir, "--node", 1)
    started = time.monotonic()
    wait_for("the restart", lambda: cluster.client().get(name(0)) == content(0), 600)
    return time.monotonic() - started


def compare(what, clusters, measure):
    ratios = []
    for pair in range(PAIRS):
        order = clusters if pair % 2 else clusters[::-1]
        figures = {cluster: measure(cluster) for cluster in order}
        ratios.append(figures[clusters[0]] / figures[clusters[1]])
        print(f"{what}:", *(f"{figures[cluster]:.2f}" for cluster in clusters), file=sys.stderr)
    print(f"{what}, encrypted ÷ unencrypted: {spread(ratios)}", flush=True)


def main():
    memory_mib = int(sys.argv[1]) if sys.argv[1:] else 256
    count = keys_for(3 * memory_mib)
    with contextlib.ExitStack() as stack:
        top = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp")))
        key = ["--disk-key", new_key(top / "disk.key")]
        flags = ["--memory", memory_mib, "--tiered"]
        clusters = []
        for label, own_flags in ("encrypted", key), ("unencrypted", []):
            clusters.append(Cluster(top / label, "hobbyist", flags + own_flags))
            stack.callback(clusters[-1].stop)
            clusters[-1].start()

        compare("Pipelined SET per second", clusters, set_rate)
        for cluster in clusters:
            wait_tiered(cluster)
            fill(cluster.client(), count)
        compare("GET from disk per second", clusters, lambda cluster: get_rate(cluster, count))
        compare("Time of a restart", clusters, restart_seconds)


if __name__ == "__main__":
    main()
