"""Decides which ages the mailboxes have after a restore or an undelete.

Whoever restores mail wants to keep it, and an age may have been turned off since the backup. No
mailbox therefore expunges its messages sooner because of a restore.
"""

from __future__ import annotations

from collections.abc import Mapping

from mailraft.common.durations import format_duration
from mailraft.v1.mailbox_pb2 import Mailbox


def withhold_expiry(
    restored: Mailbox, current: Mailbox | None, default_ages: Mapping[int, int]
) -> list[str]:
    """Remove from `restored` what would expunge mail sooner than now, and return notes on that.

    `current` is the mailbox that it replaces, if there is one. `default_ages` holds the cluster's
    ages by role.
    """
    notes = []
    before = current or Mailbox()
    saved_ms = _get_age_ms(restored, default_ages)
    current_ms = _get_age_ms(before, default_ages)
    rule = restored.retention
    if _is_stricter(saved_ms, current_ms):
        rule.expunge_after_ms = before.retention.expunge_after_ms
        rule.ignore_default = before.retention.ignore_default
        if _get_age_ms(restored, default_ages) != current_ms:  # The role brings another age.
            rule.expunge_after_ms = current_ms
            rule.ignore_default = not current_ms
        notes.append(
            f"the expiry of {restored.name!r} after {format_duration(saved_ms)} is not restored, "
            "because it would expunge mail; set the age again if you want it"
        )
    elif before.retention.ignore_default and not rule.expunge_after_ms:
        rule.ignore_default = True  # The cluster may get an age later.
    if current is not None and _is_stricter(rule.max_messages, current.retention.max_messages):
        notes.append(
            f"the retention limit of {rule.max_messages} messages in {restored.name!r} is not "
            "restored, because it would expunge mail"
        )
        rule.max_messages = current.retention.max_messages
    return notes


def describe_expiry(mailbox: Mailbox, default_ages: Mapping[int, int], messages: int) -> list[str]:
    """Return warnings if a mailbox is going to expunge restored mail.

    `messages` is the number of messages that it may have after the restore.
    """
    warnings = []
    if age_ms := _get_age_ms(mailbox, default_ages):
        warnings.append(
            f"mail in {mailbox.name!r} expires after {format_duration(age_ms)}, which for "
            "restored messages counts from now"
        )
    if 0 < (limit := mailbox.retention.max_messages) < messages:
        warnings.append(f"the retention rule of {mailbox.name!r} keeps only {limit} messages")
    return warnings


def _get_age_ms(mailbox: Mailbox, default_ages: Mapping[int, int]) -> int:
    rule = mailbox.retention
    if rule.expunge_after_ms or rule.ignore_default:
        return rule.expunge_after_ms
    return default_ages.get(mailbox.role, 0)


def _is_stricter(limit: int, other: int) -> bool:
    """Return whether a limit is below another one, where 0 stands for no limit."""
    return limit > 0 and (not other or limit < other)
