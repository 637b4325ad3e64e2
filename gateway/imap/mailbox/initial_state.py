"""Finds the UIDs and the first unseen message of a mailbox for SELECT.

With a cached index, the cost depends only on the changes since the index was last used.
"""

from __future__ import annotations

from typing import Final

from mailraft.client import AsyncClient
from mailraft.gateway.imap.mailbox.selected import SelectedMailbox
from mailraft.gateway.mailboxes import flags, uids
from mailraft.v1 import mailbox_pb2

# The first unseen message is only a hint, and is not worth a long search. At most SEEN_MAX seen
# messages are searched at each end of the mailbox, and at most UNSEEN_MAX unseen ones at its newer
# end.
SEEN_MAX: Final = 500
UNSEEN_MAX: Final = 2_000


async def read_uids(
    mail: AsyncClient, selected: SelectedMailbox, mailbox: mailbox_pb2.Mailbox
) -> tuple[uids.Ranges, int]:
    """Return the UID ranges of a mailbox and the UID of its first unseen message.

    `mailbox` must have been read just before. Messages that were expunged since then may be left
    out. The UID is 0 if no unseen message was found.
    """
    index = selected.index
    await index.catch_up(mail, mailbox.highest_modseq)
    ranges, unseen = index.ranges, index.first_unseen
    # No message was ever expunged from this mailbox.
    if ranges is None and mailbox.total_messages == mailbox.uid_next - 1:
        ranges = [(1, mailbox.total_messages)] if mailbox.total_messages else []
    if ranges is None:
        ranges = uids.merge(await mail.list_uids(selected.account, mailbox.id))
    # Newer messages are reported later, as untagged updates.
    ranges = uids.subtract(ranges, [(mailbox.uid_next, 2**32)])
    if not mailbox.unseen_messages or not ranges:
        unseen = None
    elif mailbox.unseen_messages == mailbox.total_messages:
        unseen = ranges[0][0]
    elif unseen is None:
        unseen = await _find_first_unseen(
            mail, selected, uids.UidMap(ranges), mailbox.unseen_messages
        )
    index.store_uids(ranges, unseen, mailbox.highest_modseq)
    return ranges, unseen or 0


async def _find_first_unseen(
    mail: AsyncClient, selected: SelectedMailbox, known: uids.UidMap, count: int
) -> int:
    async def list_unseen(first: int, last: int) -> list[tuple[int, int]]:
        """Return the UIDs and MODSEQs of the unseen messages between two sequence numbers."""
        start, end = known.to_uid(max(first, 1)), known.to_uid(min(last, len(known)))
        found = []
        while start:
            page = await mail.list_flags(selected.account, selected.to_uid_sets([(start, end)])[0])
            is_unseen = [flags.SEEN not in each.keywords for each in page.flag_sets]
            rows = zip(page.uids[:], page.modseqs[:], page.flag_set_indexes[:], strict=True)
            found += [(uid, modseq) for uid, modseq, index in rows if is_unseen[index]]
            start = page.next_uid
        return found

    if count <= UNSEEN_MAX:
        first = len(known) - count - SEEN_MAX + 1
        # The count of unseen messages does not include later changes.
        newest = [
            uid
            for uid, modseq in await list_unseen(first, len(known))
            if first <= 1 or modseq <= selected.modseq
        ]
        if len(newest) >= count:
            return newest[0]
    oldest = await list_unseen(1, SEEN_MAX + 1)
    return oldest[0][0] if oldest else 0
