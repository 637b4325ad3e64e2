"""Lists mailboxes from a delegate's grants, so that not even the pages depend on hidden ones."""

from __future__ import annotations

import functools

from mailraft.internal.v1.record_pb2 import MailboxRecord
from mailraft.node.common.interfaces import View
from mailraft.node.mailstore.queries import queries
from mailraft.node.mailstore.rights.delegate import Delegate
from mailraft.wire import rights


def list_granted(
    view: View, account_id: str, delegate: Delegate, superior: int, after: int, count: int
) -> tuple[list[MailboxRecord], int]:
    """Return a page of the mailboxes that have a grant with the right l, and the next `after`.

    Unless `superior` is 0, only the mailboxes below it are listed.
    """
    numbers = {
        mailbox
        for record in delegate.records
        for mailbox, mask in zip(record.mailboxes[:], record.rights[:], strict=True)
        if mask & rights.LOOKUP and mailbox > after
    }
    read = functools.cache(functools.partial(queries.get_mailbox, view, account_id))

    def is_below(number: int) -> bool:
        parent = read(number).parent
        return parent == superior or (parent != 0 and is_below(parent))

    page = sorted(numbers)[:count]
    records = [read(each) for each in page if not superior or is_below(each)]
    return records, page[-1] if len(page) < len(numbers) else 0
