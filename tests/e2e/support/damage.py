"""Damages the files of archives and stores."""

import contextlib
import os
from pathlib import Path


def flip_bit(path, at=None):
    """Flips one bit in place, by default in the middle of the file."""
    at = path.stat().st_size // 2 if at is None else at
    with path.open("r+b") as file:
        byte = os.pread(file.fileno(), 1, at) or b"\0"
        os.pwrite(file.fileno(), bytes([byte[0] ^ 1]), at)


def both_copies(path):
    """The two files that hold the manifest or backup file `path`."""
    return [path, path.parents[1] / "copy" / path.parent.name / path.name]


def corrupt_value(node, value):
    """Flips a bit of an incompressible value in a node's store. Returns whether it is there."""
    is_found = False
    for path in Path(node["dir"]).glob("data/store/*/*.sst"):
        # A compaction may delete the file.
        with contextlib.suppress(FileNotFoundError):
            if path.stem.isdigit() and (at := path.read_bytes().find(value[100:132])) >= 0:
                flip_bit(path, at)
                is_found = True
    return is_found
