"""A client's control characters never reach a terminal, and reach a script unchanged."""

import contextlib
import json
import os
import pty
import subprocess

import pytest
import redis

from harness import BIN, pontoon

HOSTILE = "\x1b]0;title\x07\x9b2J\x7f"
ESCAPED = r"\x1b]0;title\x07\u{9b}2J\x7f"


def on_terminal(*args):
    """Runs the binary, and returns what its terminal has received."""
    ours, theirs = pty.openpty()
    received = b""
    with subprocess.Popen([BIN, *map(str, args)], stdout=theirs, stderr=theirs):
        os.close(theirs)
        # Reading fails once the process has closed the terminal.
        with contextlib.suppress(OSError):
            while chunk := os.read(ours, 1 << 16):
                received += chunk
    os.close(ours)
    return received.decode()


def test_control_characters_are_escaped_only_for_a_terminal(new_cluster):
    cluster = new_cluster("hobbyist")
    with pytest.raises(redis.AuthenticationError):
        cluster.client(username=HOSTILE, password="wrong").ping()
    cluster.client().set("key", HOSTILE)
    command = ["admin", "command", "--dir", cluster.dir]

    failing = ["EVAL", "return redis.error_reply('ERR ' .. redis.call('GET', KEYS[1]))", 1, "key"]
    for words in ["ACL", "LOG"], ["GET", "key"], failing:
        shown = on_terminal(*command, *words)
        assert ESCAPED in shown and not set(shown) & set("\x1b\x07\x9b\x7f"), shown

    shown = on_terminal(*command, "--output=json", "GET", "key")
    assert json.loads(shown) == HOSTILE and shown.strip().isprintable()

    assert pontoon(*command, "GET", "key").stdout == HOSTILE + "\n"
    assert cluster.command("GET", "key") == HOSTILE
