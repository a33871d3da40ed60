"""Starts compare.py or sharing.py in a virtual environment with faiss, in the cache directory.

usage: PONTOON_BIN=FILE python3 tests/e2e/vector_bench [sharing] [--help]
"""

import os
import subprocess
import sys
import venv
from pathlib import Path

HERE = Path(__file__).resolve().parent
REQUIREMENTS = [HERE / "requirements.txt", HERE.parent / "requirements.txt"]


def install(directory: Path) -> Path:
    """Brings the virtual environment up to date, and returns its interpreter."""
    python = directory / "bin/python"
    installed = directory / "requirements.txt"
    wanted = "".join(file.read_text() for file in REQUIREMENTS)

    if not installed.exists() or installed.read_text() != wanted:
        print(f"installing faiss in {directory}", file=sys.stderr)
        venv.create(directory, symlinks=True, with_pip=True)
        options = ["--quiet", "--no-compile", "--disable-pip-version-check"]
        subprocess.run([python, "-m", "pip", "install", *options, *wanted.split()], check=True)
        installed.write_text(wanted)
    return python


def main() -> None:
    user_cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    cache = Path(os.environ.get("PONTOON_CACHE") or user_cache / "pontoon")
    python = install(cache / "vector-bench")

    environment = os.environ | {
        "PONTOON_BIN": os.environ.get("PONTOON_BIN", ""),
        "PONTOON_CACHE": str(cache),
        "PYTHONPATH": str(HERE.parent / "support"),
        "PYTHONDONTWRITEBYTECODE": "1",
        # Pontoon searches on one thread, so faiss does too.
        "OMP_NUM_THREADS": "1",
        "OPENBLAS_NUM_THREADS": "1",
    }
    arguments = sys.argv[1:]
    program = arguments.pop(0) if arguments[:1] == ["sharing"] else "compare"
    os.execve(python, [python, HERE / f"{program}.py", *arguments], environment)


if __name__ == "__main__":
    main()
