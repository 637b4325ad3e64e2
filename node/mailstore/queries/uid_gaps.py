"""The UIDs of a large mailbox from its gaps, without a look at each message."""

from __future__ import annotations

from collections.abc import Callable, Generator
from itertools import islice, pairwise

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore.accounts.account_change import prefix_of
from mailraft.node.mailstore.queries import queries

GAPS_MAX = 99_999  # the ranges between them fit into one reply


def all_uids(
    view: View, account_id: str, record: record_pb2.MailboxRecord, over: Callable[[], bool]
) -> Generator[None, None, list[tuple[int, int]]]:
    """As inclusive ranges; none where the mailbox has to be walked for them. Pauses when over().

    The count of messages says how many UIDs are missing between the first and the last. If as many
    are on record as vanished, all others are in use.
    """
    if record.total_messages <= queries.UIDS_MAX:
        return []
    prefix, number = prefix_of(account_id), record.mailbox
    whole = keys.uid_mailbox(prefix, number)
    first, last = (
        keys.uid_of(next(view.scan(whole, keys.after(whole), reverse=reverse))[0])
        for reverse in (False, True)
    )
    missing = last - first + 1 - record.total_messages
    start, end = keys.vanished(prefix, number), keys.vanished(prefix, number + 1)
    gaps: set[int] = set()
    rows_left = min(GAPS_MAX, record.total_messages)  # beyond that a walk is quicker
    while 0 < missing - len(gaps) <= rows_left:
        rows = list(islice(view.scan(start, end), queries.UIDS_MAX))
        if not rows:
            break
        gaps.update(uid for uid in keys.uids_of(rows) if first < uid < last)
        start, rows_left = rows[-1][0] + b"\0", rows_left - len(rows)
        if over():
            yield
    if len(gaps) != missing:
        return []
    ends = pairwise([first - 1, *sorted(gaps), last + 1])
    return [(below + 1, above - 1) for below, above in ends if above - below > 1]
