"""Decides from an account's change records whether the messages of a mailbox were modified.

The HIGHESTMODSEQ of a mailbox does not cover everything that a message shows. A message also lists
its other mailboxes, with its UID and its Deleted flag in each, and those change independently.
"""

from __future__ import annotations

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore.accounts.account_change import account_key_prefix

# Beyond these limits, listing a page again is cheaper than proving that it has not changed.
CHANGES_MAX = 16
CHANGE_BYTES_MAX = 1_024  # This is the total size of the change records.
MESSAGES_MAX = 16


def may_have_updated_messages(
    view: View, account_id: str, mailbox: int, after_modseq: int, modseq: int
) -> bool:
    """Return whether a change after `after_modseq` may have updated a message of a mailbox.

    `modseq` is the account's current MODSEQ. Messages that joined or left the mailbox are not
    considered, because they raise its HIGHESTMODSEQ. The result is True whenever the changes are
    too many to examine or are no longer recorded.
    """
    if not 0 <= modseq - after_modseq <= CHANGES_MAX:
        return True
    prefix = account_key_prefix(account_id)
    rows = view.get_many([keys.change(prefix, n) for n in range(after_modseq + 1, modseq + 1)])
    changes = [row for row in rows if row is not None]
    if len(changes) < len(rows) or sum(map(len, changes)) > CHANGE_BYTES_MAX:
        return True
    updated = set()
    # Concatenated records are parsed as one record that lists all of their changes.
    for change in record_pb2.ChangeRecord.FromString(b"".join(changes)).changes[:]:
        if change.object == record_pb2.OBJECT_KIND_MESSAGE:
            if change.change == record_pb2.CHANGE_KIND_UPDATED:
                updated.add(change.number)
        elif change.change == record_pb2.CHANGE_KIND_DESTROYED and not change.name:
            # A deleted mailbox disappears from its messages before their records are updated.
            return True
    if len(updated) > MESSAGES_MAX:
        return True
    messages = view.get_many([keys.message_record(prefix, number) for number in sorted(updated)])
    return any(
        membership.mailbox == mailbox
        for stored in messages
        if stored is not None
        for membership in record_pb2.MessageRecord.FromString(stored).memberships[:]
    )
