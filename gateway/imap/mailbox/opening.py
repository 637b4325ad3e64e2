"""What SELECT tells beyond a mailbox's record, at the cost of what changed since the last time."""

from __future__ import annotations

from typing import Final

from mailraft.client import AsyncClient
from mailraft.gateway.imap.mailbox import flags, uids
from mailraft.gateway.imap.mailbox.selected import Selected
from mailraft.v1 import mailbox_pb2
from mailraft.v1.search_pb2 import FilterList, MessageFilter

# The first unseen message is a hint, and not worth a long search: at each end of the mailbox so
# many seen ones are looked at, and at its new end so many unseen ones.
SEEN_MAX: Final = 500
UNSEEN_MAX: Final = 2_000


async def read(
    mail: AsyncClient, selected: Selected, mailbox: mailbox_pb2.Mailbox
) -> tuple[uids.Ranges, int]:
    """The UIDs of a mailbox that was read just now, without those that went since. And the first
    that is not seen, 0 if none was found.
    """
    index = selected.index
    await index.catch_up(mail, mailbox.highest_modseq)
    ranges, unseen = index.ranges, index.first_unseen
    if ranges is None and mailbox.total_messages == mailbox.uid_next - 1:  # so none ever went
        ranges = [(1, mailbox.total_messages)] if mailbox.total_messages else []
    if ranges is None:
        ranges = uids.joined(await mail.list_uids(selected.account, mailbox.id))
    ranges = uids.without(ranges, [(mailbox.uid_next, 2**32)])  # these come as news
    if not mailbox.unseen_messages or not ranges:
        unseen = None
    elif mailbox.unseen_messages == mailbox.total_messages:
        unseen = ranges[0][0]
    elif unseen is None:
        unseen = await _first_unseen(mail, selected, uids.UidMap(ranges), mailbox.unseen_messages)
    index.keep_uids(ranges, unseen, mailbox.highest_modseq)
    return ranges, unseen or 0


async def _first_unseen(
    mail: AsyncClient, selected: Selected, known: uids.UidMap, count: int
) -> int:
    async def between(first: int, last: int) -> uids.Ranges:
        span = known.uid(max(first, 1)), known.uid(min(last, len(known)))
        later = MessageFilter(modseq_min=selected.modseq + 1)  # those were not counted
        conditions = [
            MessageFilter(uid_set=selected.uid_sets([span])[0]),
            MessageFilter(not_keyword=flags.SEEN),
            *([MessageFilter(none_of=FilterList(filters=[later]))] if first > 1 else []),
        ]
        only = MessageFilter(all_of=FilterList(filters=conditions))
        return list(await mail.search_uids(selected.account, only, selected.mailbox_id))

    if count <= UNSEEN_MAX:
        newest = await between(len(known) - count - SEEN_MAX + 1, len(known))
        if uids.count(newest) >= count:
            return newest[0][0]
    oldest = await between(1, SEEN_MAX + 1)
    return oldest[0][0] if oldest else 0
