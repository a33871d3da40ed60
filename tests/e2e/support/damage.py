"""Damages the files of archives and stores."""

import contextlib
import ctypes
import os
from pathlib import Path

AT_FDCWD = -100
RENAME_EXCHANGE = 2


def flip_bit(path, at=None):
    """Flips one bit in place, by default in the middle of the file."""
    at = path.stat().st_size // 2 if at is None else at
    with path.open("r+b") as file:
        byte = os.pread(file.fileno(), 1, at) or b"\0"
        os.pwrite(file.fileno(), bytes([byte[0] ^ 1]), at)


def exchange(first, second):
    """Swaps two paths at once. Between two renames, a running backup would create the directory."""
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.renameat2(AT_FDCWD, bytes(first), AT_FDCWD, bytes(second), RENAME_EXCHANGE) != 0:
        raise OSError(ctypes.get_errno(), f"cannot exchange {first} and {second}")


@contextlib.contextmanager
def replaced_by_a_file(directory):
    away = directory.with_name("away")
    away.write_text("not a directory")
    exchange(directory, away)
    try:
        yield
    finally:
        exchange(directory, away)
        away.unlink()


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
