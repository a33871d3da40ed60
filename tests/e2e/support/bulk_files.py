"""Where tests put large temporary files, such as the archives of container images.

Writing them to the disk would stall the fsyncs of other tests' nodes for seconds, and a primary
whose standbys are silent for that long loses its lease.
"""

import os
import shutil

SHARED_MEMORY = "/dev/shm"
FREE_BYTES_MIN = 2 << 30


def memory_directory():
    """A directory in memory. Without room there, as in many containers, None: the default one."""
    has_room = (
        os.path.isdir(SHARED_MEMORY) and shutil.disk_usage(SHARED_MEMORY).free > FREE_BYTES_MIN
    )
    return SHARED_MEMORY if has_room else None
