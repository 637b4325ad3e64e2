"""Computes the UID ranges of a large mailbox from its expunged UIDs, without a full scan."""

from __future__ import annotations

from collections.abc import Callable, Generator
from itertools import islice, pairwise

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.queries import queries

GAPS_MAX = 99_999  # The UID ranges between this many gaps fit in one response.


def compute_uid_ranges(
    view: View, account_id: str, record: record_pb2.MailboxRecord, should_yield: Callable[[], bool]
) -> Generator[None, None, list[tuple[int, int]]]:
    """Return all UIDs of a large mailbox as inclusive ranges, computed from its vanished UIDs.

    Returns an empty list if the caller must scan the mailbox instead. The generator yields whenever
    `should_yield` returns True.

    The message count determines how many UIDs are missing between the first and the last UID. If
    exactly that many are recorded as vanished, all other UIDs are in use.
    """
    if record.total_messages <= queries.UIDS_MAX:
        return []
    prefix, number = account_key_prefix(account_id), record.mailbox
    index_prefix = keys.uid_mailbox(prefix, number)
    first, last = (
        keys.parse_uid(
            next(view.scan(index_prefix, keys.prefix_end(index_prefix), reverse=reverse))[0]
        )
        for reverse in (False, True)
    )
    missing = last - first + 1 - record.total_messages
    start, end = keys.vanished_record(prefix, number), keys.vanished_record(prefix, number + 1)
    gaps: set[int] = set()
    # Beyond this number of rows, a scan of the mailbox is faster.
    rows_left = min(GAPS_MAX, record.total_messages)
    while 0 < missing - len(gaps) <= rows_left:
        rows = list(islice(view.scan(start, end), queries.UIDS_MAX))
        if not rows:
            break
        gaps.update(uid for uid in keys.parse_uids(rows) if first < uid < last)
        start, rows_left = rows[-1][0] + b"\0", rows_left - len(rows)
        if should_yield():
            yield
    if len(gaps) != missing:
        return []
    boundaries = pairwise([first - 1, *sorted(gaps), last + 1])
    return [(below + 1, above - 1) for below, above in boundaries if above - below > 1]
