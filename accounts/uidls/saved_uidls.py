"""Stores the UIDLs that do not follow from a message's UID, in documents of its account.

The document `pop3/uidls/UIDVALIDITY-BLOCK` covers one block of UIDs of the INBOX. UIDs are never
reused, so the entry of an expunged message is harmless and is not removed.

A rename and a restore save the earlier UID and UIDVALIDITY instead of a text, because they do not
know the gateways' format. They do so for every account, since the store does not record who uses
POP3. This takes about 30 bytes per message in the INBOX.

One document per message would exceed the limit of 50,000 documents per collection. A keyword per
message would be visible to IMAP clients, and keywords are case-insensitive. A header field would
change the bytes and the size of a message that clients have cached.

A client retrieves a message again if its UIDL changes, but misses one if a UIDL is reused. In
doubt, a message therefore gets a new UIDL.
"""

from __future__ import annotations

import json
import logging
from collections.abc import AsyncIterator, Mapping
from typing import Final, NamedTuple

from mailraft.accounts.retry import write_once
from mailraft.accounts.uidls.uidl_format import UidlFormat, is_valid_uidl
from mailraft.client import AsyncClient, Consistency, PutDocument

log = logging.getLogger(__name__)

COLLECTION: Final = "pop3/uidls"
PREFIX: Final = f"{COLLECTION}/"
UIDS_PER_DOCUMENT: Final = 1_024
# This many documents fit into one call, even if all of their UIDLs have the maximum length.
_DOCUMENTS_PER_CALL: Final = 4


class SavedUidl(NamedTuple):
    """The UIDL of one message, and its position in the maildrop.

    The UIDL is `text` if that is set. Otherwise the UIDL format is applied to `uid_validity` and
    `uid`, which the message had when clients first saw it. Messages with an `order` are listed
    before all others, in ascending order.
    """

    uid_validity: int
    uid: int
    text: str = ""
    order: int = 0

    def expand(self, uidl_format: UidlFormat) -> str:
        """Return the UIDL as a client receives it."""
        return self.text or uidl_format.expand(self.uid_validity, self.uid)


def format_prefix(uid_validity: int) -> str:
    """Return the prefix of the names of the documents for an INBOX with this UIDVALIDITY."""
    return f"{PREFIX}{uid_validity}-"


def format_name(uid_validity: int, uid: int) -> str:
    """Return the name of the document that holds the UIDL of the message with this UID."""
    # The padding makes the order of the names that of the UIDs.
    return f"{format_prefix(uid_validity)}{uid // UIDS_PER_DOCUMENT:07d}"


def encode_document(entries: Mapping[int, SavedUidl]) -> bytes:
    """Return the content of the document for some entries of one block, given by UID."""
    rows = [(uid, *entry) for uid, entry in sorted(entries.items())]
    return json.dumps(rows, separators=(",", ":")).encode()


def parse_document(name: str, content: bytes) -> dict[int, SavedUidl]:
    """Return the entries of a document by UID, in ascending order.

    An invalid document counts as empty. Clients then retrieve its messages again, which is better
    than locking them out.
    """
    entries: dict[int, SavedUidl] = {}
    try:
        first = int(name.rpartition("-")[2]) * UIDS_PER_DOCUMENT
        for row in json.loads(content):
            uid, entry = row[0], SavedUidl(*row[1:])
            numbers = (uid, entry.uid_validity, entry.uid, entry.order)
            if not (
                all(isinstance(each, int) and 0 <= each < 2**32 for each in numbers)
                and first <= uid < first + UIDS_PER_DOCUMENT
                and (entry.text == "" or is_valid_uidl(entry.text))
            ):
                raise ValueError
            entries[uid] = entry
    except ValueError, TypeError, LookupError, RecursionError:
        log.warning("the document %r is not a list of UIDLs and is ignored", name)
        return {}
    return dict(sorted(entries.items()))


async def iter_blocks(
    client: AsyncClient, account: str, uid_validity: int
) -> AsyncIterator[dict[int, SavedUidl]]:
    """Yield the saved UIDLs of an INBOX by UID, one document at a time and in ascending order."""
    documents = client.list_documents(account, format_prefix(uid_validity), with_content=True)
    async for each in documents:
        yield parse_document(each.name, each.content)


async def read_uidls(client: AsyncClient, account: str, uid_validity: int) -> dict[int, SavedUidl]:
    """Return all saved UIDLs of an INBOX by UID."""
    entries: dict[int, SavedUidl] = {}
    async for block in iter_blocks(client, account, uid_validity):
        entries |= block
    return entries


async def save_uidls(
    client: AsyncClient,
    account: str,
    uid_validity: int,
    entries: Mapping[int, SavedUidl],
    *,
    replace: bool = True,
) -> None:
    """Save UIDLs by the UIDs that their messages have in the INBOX now.

    Without `replace`, a message that already has a saved UIDL keeps it. Unchanged documents are not
    written. Raises FeatureNotEnabledError below feature level 4.
    """
    blocks: dict[str, dict[int, SavedUidl]] = {}
    for uid, entry in entries.items():
        blocks.setdefault(format_name(uid_validity, uid), {})[uid] = entry
    names = list(blocks)
    for start in range(0, len(names), _DOCUMENTS_PER_CALL):
        batch = names[start : start + _DOCUMENTS_PER_CALL]
        existing = await client.get_documents(account, batch, consistency=Consistency.LINEARIZABLE)
        changes = []
        for name in batch:
            document = existing.get(name)
            old = parse_document(name, document.content) if document else {}
            new = old | blocks[name] if replace else blocks[name] | old
            if new != old:
                content = encode_document(new)
                etag = document.etag if document else None
                changes.append(PutDocument(name, content, if_etag=etag, if_absent=etag is None))
        if changes:
            await write_once(client.write_documents, account, changes)
