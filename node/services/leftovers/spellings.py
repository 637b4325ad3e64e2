"""Removes the spellings of the keywords that no message has (accounts/keywords.py)."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.engine import keys
from mailraft.node.mailstore.accounts.account_change import to_account_state
from mailraft.node.mailstore.accounts.accounts import INBOX
from mailraft.node.mailstore.clock.jumps import ClockJumps
from mailraft.node.services.leftovers.cleanup import ShardCleanup
from mailraft.wire.reserved_attributes import KEYWORDS_PREFIX

# An import or a restore stores the spellings first, and may take hours to store the messages.
UNCHANGED_MIN_MS: Final = 86_400_000


async def remove_unused(cleanup: ShardCleanup, prefix: bytes) -> None:
    """Remove the spellings that neither a message of an account nor an expunged one needs."""
    account = cleanup.read_account(prefix)
    [stored] = cleanup.view.get_many([keys.mailbox_record(prefix, INBOX)])
    inbox = record_pb2.MailboxRecord.FromString(stored or b"")
    unused = {
        word.lower()
        for each in inbox.attributes
        if each.key.startswith(KEYWORDS_PREFIX)
        for word in each.value.split()
    }
    if account is None or not unused or _has_changed_recently(cleanup, prefix, inbox):
        return
    offset = len(keys.keyword(prefix, INBOX))
    await _discard_used(
        cleanup, unused, keys.keywords(prefix), lambda key, _: [key[offset:].decode()]
    )
    expunged = keys.expunged_record(prefix), keys.expunged_record(prefix, keys.INDEX_END)
    await _discard_used(cleanup, unused, expunged, _list_expunged_keywords)
    if not unused:
        return
    action = command_pb2.UpdateMailbox(
        account_id=keys.parse_account(prefix).decode(),
        mailbox=INBOX,
        set_attributes=True,
        keep_reserved_attributes=False,
        if_object=to_account_state(account),
    )
    action.if_object.modseq = inbox.object_modseq
    for each in inbox.attributes:
        if not each.key.startswith(KEYWORDS_PREFIX):
            action.attributes.append(each)
        elif kept := [word for word in each.value.split() if word.lower() not in unused]:
            action.attributes.add(key=each.key, value=" ".join(kept))
    await cleanup.commit(command_pb2.Command(update_mailbox=action))


def _has_changed_recently(
    cleanup: ShardCleanup, prefix: bytes, inbox: record_pb2.MailboxRecord
) -> bool:
    stored = cleanup.view.get(keys.change(prefix, inbox.object_modseq))
    if stored is None:  # The record has expired.
        return False
    jumps = ClockJumps.read(cleanup.view, cleanup.node.stamp_ms())
    changed_ms = record_pb2.ChangeRecord.FromString(stored).time_ms
    return not jumps.has_elapsed(changed_ms, UNCHANGED_MIN_MS)


async def _discard_used(
    cleanup: ShardCleanup,
    unused: set[str],
    bounds: tuple[bytes, bytes],
    list_keywords: Callable[[bytes, bytes], Iterable[str]],
) -> None:
    """Remove from `unused` the keywords that the rows of a range mention."""
    start, end = bounds
    while unused and (page := await cleanup.read_page(start, end)):
        start = page[-1][0] + b"\0"
        for key, value in page:
            unused.difference_update(list_keywords(key, value))


def _list_expunged_keywords(_key: bytes, value: bytes) -> Iterable[str]:
    return record_pb2.ExpungedRecord.FromString(value).message.keywords
