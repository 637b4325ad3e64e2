"""The cluster settings by which the Trash and Junk mailboxes expunge their old messages."""

from __future__ import annotations

from typing import Final

from mailraft.v1 import cluster_pb2, common_pb2

# This table maps a mailbox role to its field in Settings and in LevelPolicy.
SETTINGS: Final = {
    common_pb2.MAILBOX_ROLE_TRASH: "trash_expunge_after_ms",
    common_pb2.MAILBOX_ROLE_JUNK: "junk_expunge_after_ms",
}
AGE_RULE: Final = "must be 0 for never, or from one hour to 100 years"
# The minimum catches a wrong unit, such as 30m for 30 months.
_AGE_MIN_MS: Final = 3_600_000
_AGE_MAX_MS: Final = 36_525 * 86_400_000


def is_valid_age(age_ms: int) -> bool:
    """Return whether an age satisfies AGE_RULE."""
    return not age_ms or _AGE_MIN_MS <= age_ms <= _AGE_MAX_MS


def get_default_ages(policy: cluster_pb2.LevelPolicy) -> dict[int, int]:
    """Return the age in milliseconds for each mailbox role that has one."""
    return {role: age for role, field in SETTINGS.items() if (age := getattr(policy, field))}
