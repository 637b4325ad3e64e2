"""Finds the stored mailboxes along an IMAP name, without listing all mailboxes of the account.

The API and earlier releases store a name as it is given. One stored name may therefore span several
levels of an IMAP name, and need not be normalized.
"""

from __future__ import annotations

import asyncio
import unicodedata
from contextlib import suppress

from mailraft.client import AsyncClient, Consistency, errors
from mailraft.client.paths import LEVELS_MAX, SEPARATOR
from mailraft.gateway.mailboxes.names import LEVEL_MAX_BYTES
from mailraft.v1 import mailbox_pb2

# More matches occur only if many stored names contain the separator.
_MATCHES_MAX = 2 * LEVELS_MAX
# A longer name does not fit into the store in any form, and would be costly to normalize.
_NAME_MAX_CHARS = 2 * LEVEL_MAX_BYTES


async def find_along_path(
    mail: AsyncClient, account: str, path: str
) -> list[mailbox_pb2.Mailbox] | None:
    """Return the existing mailboxes with this name or that of a superior, in either normal form.

    Return None if listing all mailboxes is cheaper.
    """
    if path.count(SEPARATOR) >= LEVELS_MAX:
        return None
    matches: list[mailbox_pb2.Mailbox] = []
    # Each entry has the id and the stored path of a parent, and the levels below it.
    pending: list[tuple[str, list[str], list[str]]] = [("", [], path.split(SEPARATOR))]
    while pending:
        parent_id, parents, levels = pending.pop()
        candidates = [
            (name, levels[count:])
            for count in range(1, len(levels) + 1)
            for name in _list_spellings(SEPARATOR.join(levels[:count]))
        ]
        results = await asyncio.gather(
            *(_look_up(mail, account, [*parents, name]) for name, _ in candidates)
        )
        for mailbox, (name, below) in zip(results, candidates, strict=True):
            # A concurrent rename may have given the parent's name to another mailbox.
            if mailbox is not None and mailbox.parent_id == parent_id:
                matches.append(mailbox)
                pending.append((mailbox.id, [*parents, name], below))
        if len(matches) > _MATCHES_MAX:
            return None
    return matches


def _list_spellings(name: str) -> list[str]:
    if not 0 < len(name) <= _NAME_MAX_CHARS:
        return []
    forms = unicodedata.normalize("NFC", name), unicodedata.normalize("NFD", name)
    return list(dict.fromkeys((name, *forms)))


async def _look_up(mail: AsyncClient, account: str, names: list[str]) -> mailbox_pb2.Mailbox | None:
    # A name from a client may hold surrogates, which stand for bytes that are not UTF-8.
    with suppress(errors.MailboxNotFoundError, errors.BadFieldError, UnicodeEncodeError):
        return await mail.get_mailbox_by_path(account, names, consistency=Consistency.LEASE)
    return None
