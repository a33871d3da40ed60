"""Recognizes the console's events that a busy host causes, whatever a test does."""

import re

# The console rightly reports a single slow fsync, which the writes of other tests can cause.
STALL = re.compile(r"node \d+: (resolved: )?slow disk: an fsync took")


def without_stalls(events):
    return [event for event in events if not STALL.search(event["text"])]
