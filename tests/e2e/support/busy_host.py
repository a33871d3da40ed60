"""Recognizes the console's events that a busy host causes, whatever a test does."""

import re

# A single slow fsync is reported, and a status that the console reads late looks like a slow clock.
STALL = re.compile(r"node \d+: (resolved: )?(slow disk: an fsync took|clock is \d s behind)")


def without_stalls(events):
    return [event for event in events if not STALL.search(event["text"])]
