"""The documents in which a grantee's account records the accounts that share with it.

A *pointer* names an owner and grants nothing. A *view* holds one user's subscriptions to the
mailboxes of an owner, and their last known names. They are separate, because a pointer can belong
to a group.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Self, Unpack
from urllib.parse import unquote

from mailraft.client import AsyncClient, Consistency, PutDocument
from mailraft.client.options import ReadArgs
from mailraft.v1.account_pb2 import Account
from mailraft.v1.document_pb2 import Document
from mailraft.wire import limits, share_pointers, tokens

# These are defined in `wire`, because nodes also write pointers.
PREFIX: Final = share_pointers.PREFIX
VIEW_PREFIX: Final = share_pointers.VIEW_PREFIX
locate_pointer = share_pointers.locate_pointer
locate_view = share_pointers.locate_view


class SharePointer(NamedTuple):
    """The note in the account `holder_id` that one incarnation of an owner may share with it."""

    holder_id: str
    owner_id: str
    incarnation: str
    etag: str
    modified_time_ms: int


@dataclass(slots=True)
class ShareView:
    """What one user knows of an owner's mailboxes. `etag` is None until the view is stored."""

    incarnation: str = ""
    names: list[str] = field(default_factory=list)
    unsubscribed: set[str] = field(default_factory=set)
    etag: str | None = None
    modified_time_ms: int = 0

    @classmethod
    def parse(cls, document: Document) -> Self:
        """Return the view in a document, or an empty one if the document is not valid."""
        try:
            values = json.loads(document.content)
            names, unsubscribed = map(str, values["names"]), map(str, values["unsubscribed"])
            return cls(
                str(values["incarnation"]),
                list(names),
                set(unsubscribed),
                document.etag,
                document.modified_time_ms,
            )
        except ValueError, KeyError, TypeError:
            return cls(etag=document.etag)

    def build_change(self, owner_id: str) -> PutDocument:
        """Return the change that stores this view, unless another session has changed it."""
        values = {
            "incarnation": self.incarnation,
            "names": self.names,
            "unsubscribed": sorted(self.unsubscribed),
        }
        content = json.dumps(values, ensure_ascii=False).encode()
        return PutDocument(
            locate_view(owner_id), content, if_etag=self.etag, if_absent=self.etag is None
        )


@dataclass(slots=True)
class ShareRecords:
    """The pointers and the views of one account, each by the id of the owner."""

    pointers: dict[str, SharePointer] = field(default_factory=dict)
    views: dict[str, ShareView] = field(default_factory=dict)


def has_records(account: Account) -> bool:
    """Return whether an account had any pointers or views when it was read."""
    return any(f"{each}/".startswith(PREFIX) for each in account.document_collections)


async def read_records(
    client: AsyncClient, holder_id: str, **args: Unpack[ReadArgs]
) -> ShareRecords:
    """Return the current pointers and views of an account."""
    records = ShareRecords()
    args.setdefault("consistency", Consistency.LEASE)
    async for each in client.list_documents(
        holder_id, PREFIX, with_content=True, page_size=limits.PAGE_SIZE_MAX, **args
    ):
        owner_id = unquote(each.name.rpartition("/")[2])
        if each.name.startswith(VIEW_PREFIX):
            records.views[owner_id] = ShareView.parse(each)
        elif _is_incarnation(incarnation := each.content.decode(errors="replace")):
            records.pointers[owner_id] = SharePointer(
                holder_id, owner_id, incarnation, each.etag, each.modified_time_ms
            )
    return records


def _is_incarnation(text: str) -> bool:
    try:
        tokens.decode_incarnation(text)
    except ValueError:  # An application may have used this collection before mailraft did.
        return False
    return True
