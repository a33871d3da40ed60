"""The faults, and the setups that each applies to.

A fault is a function of a settled pair and a random generator. It proves its own effect, does what
the manual tells an operator to do afterwards, and returns a description of what happened.
"""

from ..setups import ALL, CONSOLES, SEPARATE
from . import keys, processes, promotions, rollbacks

FAULTS = {
    "kill-primary": (processes.kill_primary, ALL),
    "kill-region": (processes.kill_region, SEPARATE),
    "cut-link": (processes.cut_link, ALL),
    "planned-promotion": (promotions.planned, ALL),
    "interrupted-promotion": (promotions.interrupted, ALL),
    "forced-promotion": (promotions.forced, ALL),
    "hung-shard": (promotions.with_hung_shard, ALL),
    "console-down": (promotions.without_console, CONSOLES),
    "disks-lost-console-down": (promotions.after_lost_disks, CONSOLES),
    "roll-back-source": (rollbacks.source, SEPARATE),
    "roll-back-standby": (rollbacks.standby, SEPARATE),
    "roll-back-promotion": (rollbacks.across_promotion, SEPARATE),
    "wrong-key": (keys.wrong, SEPARATE),
    "missing-key": (keys.missing, SEPARATE),
    "empty-key": (keys.empty, SEPARATE),
    "old-key": (keys.old, SEPARATE),
    "lost-key": (keys.lost, SEPARATE),
    "rotate-key": (keys.rotate, ALL),
}
