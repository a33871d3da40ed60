"""Runs the rounds, prints each fault, and keeps the directory of a round that has failed.

Invariant: a run fails if a check fails, and also if a fault had no effect.
"""

import argparse
import collections
import contextlib
import itertools
import math
import os
import random
import shutil
import signal
import ssl
import sys
import tempfile
import time
import traceback
from pathlib import Path

from ports import STEADY

from . import setups
from .faults import FAULTS
from .findings import Finding, NoEffect
from .pair import Pair
from .secrecy import Thief

# Every new node fills a spare log segment with zeros, and each check reads all files.
SMALL_SEGMENTS = f"log_segment_bytes={8 << 20}"


def names_from(known):
    def parse(text):
        names = [name.strip().lower() for name in text.split(",")]
        for name in names:
            if name not in known:
                raise argparse.ArgumentTypeError(f"{name!r} is not one of {', '.join(known)}")
        return names

    return parse


def positive(kind):
    def number(text):
        if not kind(text) > 0:
            raise argparse.ArgumentTypeError(f"{text} is not greater than 0")
        return kind(text)

    return number


def parse_arguments():
    parser = argparse.ArgumentParser(
        prog="tests/chaos/run regions",
        description="Applies faults and an operator's mistakes to two encrypted regions. Without "
        "--minutes or --count, each fault is applied once to each setup.",
        epilog=f"Setups: {', '.join(setups.ALL)}. Faults: {', '.join(FAULTS)}.",
    )
    option = parser.add_argument
    fault_names = {"type": names_from(FAULTS), "metavar": "NAME,..."}
    option("--minutes", type=positive(float), help="start no fault after this time")
    option("--count", type=positive(int), help="stop after this many faults")
    option("--seed", type=int, help="repeat the choices of a run [default: chosen and printed]")
    option("--round", type=positive(int), default=1, help="start with this round of the seed")
    option("--setups", type=names_from(setups.ALL), metavar="NAME,...", help="[default: all]")
    option("--faults", **fault_names, help="apply only these, in this order [default: all]")
    option("--without", **fault_names, default=[], help="never apply these")
    options = parser.parse_args()

    wanted = options.setups or setups.ALL
    options.setups = [setup for setup in wanted if faults_of(setup, options)]
    if not options.setups:
        parser.error(f"none of the chosen faults applies to {', '.join(wanted)}")
    if options.seed is None:
        options.seed = random.randrange(1 << 32)
    return options


def faults_of(setup, options):
    names = options.faults or FAULTS
    return [name for name in names if setup in FAULTS[name][1] and name not in options.without]


class Run:
    def __init__(self, options):
        self.options = options
        self.started = time.monotonic()
        self.applied = collections.Counter()
        self.totals = collections.Counter()

    def say(self, text):
        print(f"{time.monotonic() - self.started:7.1f} s  {text}", flush=True)

    def is_over(self):
        minutes = (time.monotonic() - self.started) / 60
        is_late = minutes >= (self.options.minutes or math.inf)
        return is_late or self.applied.total() >= (self.options.count or math.inf)

    def rounds(self):
        """Yields the number and the setup of each round."""
        order = list(self.options.setups)
        random.Random(self.options.seed).shuffle(order)
        is_bounded = self.options.minutes or self.options.count

        for number, setup in enumerate(itertools.cycle(order) if is_bounded else order, 1):
            if self.is_over():
                return
            if number >= self.options.round:
                yield number, setup

    def play(self, number, setup, directory):
        """Creates a pair, and applies each of its faults once."""
        seed = f"{self.options.seed}/{number}"
        names = faults_of(setup, self.options)
        if not self.options.faults:
            random.Random(seed).shuffle(names)

        self.say(f"round {number}: {setup}")
        with contextlib.ExitStack() as stack:
            pair = Pair(setup, directory, stack)
            thief = Thief(directory)
            pair.settle()

            for position, name in enumerate(names):
                if self.is_over():
                    break
                self.apply(name, pair, thief, random.Random(f"{seed}/{position}"))

            pair.monitor.raise_failure()
            if not pair.monitor.comparisons:
                raise NoEffect("the standby's history was never compared with the source's")
            self.totals["acknowledged writes"] += len(pair.ledger.acknowledged())
            self.totals["comparisons of histories"] += pair.monitor.comparisons
            self.totals["keys tried on archives"] += len(thief.attempts)

    def apply(self, name, pair, thief, rng):
        self.say(f"  {name}")
        lines = pair.new_lines()
        effect = FAULTS[name][0](pair, rng)
        self.say(f"    {effect}")

        pair.settle()
        pair.check_logs(lines)
        for site in pair.sites:
            thief.check(site)
        self.applied[name] += 1

    def summary(self):
        faults = ", ".join(f"{name} {count}" for name, count in sorted(self.applied.items()))
        totals = ", ".join(f"{count} {what}" for what, count in self.totals.items())
        return f"{faults}\nregions: {self.applied.total()} passed, with {totals}"


def main():
    options = parse_arguments()
    print(f"regions: seed {options.seed}", flush=True)

    # The pair must also be stopped when the run is.
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    settings = os.environ.get("PONTOON_NODE_SETTINGS", "").split() or STEADY
    os.environ["PONTOON_NODE_SETTINGS"] = " ".join(dict.fromkeys([*settings, SMALL_SEGMENTS]))

    # redis-py would parse the public root certificates for every connection.
    ssl.SSLContext.load_default_certs = lambda *_: None

    run = Run(options)
    for number, setup in run.rounds():
        directory = Path(tempfile.mkdtemp(prefix="regions-"))
        try:
            run.play(number, setup, directory)
        except KeyboardInterrupt:
            shutil.rmtree(directory)
            raise
        except Exception as failure:
            if not isinstance(failure, Finding | NoEffect):
                traceback.print_exc()
            print(f"The logs and the data are in {directory}.")
            print(f"To repeat this round, add --seed {options.seed} --round {number}.")
            kind = {Finding: "", NoEffect: "a fault had no effect: "}.get(type(failure), "error: ")
            print(f"regions: FAILED: {kind}{failure}")
            return 1
        shutil.rmtree(directory)

    print(run.summary())
    return 0


if __name__ == "__main__":
    sys.exit(main())
