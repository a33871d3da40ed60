"""How often tests poll. A probe often starts a process or a TLS connection, which costs CPU."""

import time

INTERVAL_MIN = 0.02
INTERVAL_MAX = 0.25


def pause_since(started):
    """Sleeps for a tenth of the time since `started`, so that short waits end promptly."""
    waited = time.monotonic() - started
    time.sleep(min(max(waited / 10, INTERVAL_MIN), INTERVAL_MAX))
