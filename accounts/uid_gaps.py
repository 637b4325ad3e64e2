"""Chooses the UID at which a mailbox continues after its UIDs were copied from an earlier state.

The mailbox may have assigned further UIDs after the backup or the export was made. A client that
knows those would silently skip new mail that got them again.
"""

from __future__ import annotations

import time
from typing import Final

# No mailbox is assumed to have assigned more UIDs than this since the earlier state.
UID_GAP_MIN: Final = 1 << 20
# The gap grows with the clock, so that a second recovery from the same state continues above the
# first. UIDs have only 32 bits, so it starts over after a week.
_UIDS_PER_S: Final = 100
_CYCLE_UIDS: Final = 1 << 26
_UID_MAX: Final = (1 << 32) - 1


def choose_uid_after_gap(uid_next: int) -> int:
    """Return the new UIDNEXT for that of the earlier state. Half of the remaining UIDs are left."""
    gap = UID_GAP_MIN + int(time.time() * _UIDS_PER_S) % _CYCLE_UIDS
    return uid_next + min(gap, (_UID_MAX - uid_next) // 2)


def has_uid_gap(earlier_uid_next: int, uid_next: int) -> bool:
    """Return whether a mailbox already continues far above the UIDNEXT of an earlier state."""
    return uid_next - earlier_uid_next >= min(UID_GAP_MIN, (_UID_MAX - earlier_uid_next) // 2)
