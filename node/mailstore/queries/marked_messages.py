"""Hides the messages with the Deleted flag, as JMAP requires (RFC 8621 section 4.1.1).

A message is *marked* if it has the flag in all of its mailboxes. For a reader that sets
`hide_deleted`, a marked message does not exist, and neither does any membership with the flag.
"""

from __future__ import annotations

from mailraft.internal.v1 import record_pb2


def is_marked(message: record_pb2.MessageRecord) -> bool:
    """Return whether a message has the Deleted flag in all of its mailboxes."""
    return all(each.deleted for each in message.memberships)


def drop_deleted_memberships(message: record_pb2.MessageRecord) -> None:
    """Remove the memberships that have the Deleted flag from a decoded record."""
    for membership in message.memberships[:]:
        if membership.deleted:
            message.memberships.remove(membership)


def translate_change(change: record_pb2.ObjectChange) -> record_pb2.ObjectChange | None:
    """Return a change as if marked messages did not exist, or None if it has no effect then."""
    if not change.was_marked and not change.is_marked:
        return change
    if change.change != record_pb2.CHANGE_KIND_UPDATED or change.was_marked == change.is_marked:
        return None
    translated = record_pb2.ObjectChange(object=change.object, number=change.number)
    if change.is_marked:
        translated.change = record_pb2.CHANGE_KIND_DESTROYED
        translated.thread = change.previous_thread or change.marked_thread
    else:
        translated.change = record_pb2.CHANGE_KIND_CREATED
        translated.thread = change.marked_thread
    return translated
