"""A pytest plugin that installs what the selected tests download, before any of them runs.

A test names its installer with `@pytest.mark.downloads(install=FUNCTION)`. An installer keeps its
result in the cache directory, and does nothing if it is already there.
"""

import os
import subprocess

import pytest

from harness import PEERS, peer_binary


def pytest_addoption(parser):
    parser.addoption("--install", action="store_true", help="only install what the tests download")


def install_for(items):
    """Returns the errors. A test that lacks something tries again, and then fails or is skipped."""
    installers = [lambda name=name: peer_binary(name) for name in PEERS] if items else []
    for item in items:
        installers += (mark.kwargs["install"] for mark in item.iter_markers("downloads"))

    errors = []
    for install in dict.fromkeys(installers):
        try:
            install()
        except pytest.skip.Exception:
            pass
        except (OSError, subprocess.CalledProcessError) as error:
            errors.append(error)

    # The kernel would write the new files out later, and stall the fsyncs of running nodes.
    os.sync()
    return errors


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session):
    if not session.config.option.install:
        return None
    if errors := install_for(session.items):
        pytest.exit(f"cannot install what the tests need: {errors}", pytest.ExitCode.TESTS_FAILED)
    return True
