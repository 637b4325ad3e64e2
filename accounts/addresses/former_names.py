"""Records the names that an account had before it was renamed.

The alias that a rename leaves behind looks like one that forwards a former employee's mail to a
colleague. Only this record lets a login back end or a token open the account under its old name.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Final

from mailraft.client import AsyncClient, Consistency, DeleteDocument, PutDocument, errors
from mailraft.v1 import document_pb2
from mailraft.wire import limits

PREFIX: Final = "former-names/"


async def record_former_name(client: AsyncClient, account_id: str, name: str) -> None:
    """Record that a rename has deleted the account `name` and moved its data to `account_id`."""
    try:
        await client.get_account(name, consistency=Consistency.LINEARIZABLE)
    except errors.AccountNotFoundError as error:
        deleted_ms = error.metadata.get("deleted_time_ms", "0")
        await client.write_documents(account_id, [PutDocument(_locate(name), deleted_ms.encode())])


async def is_former_name(client: AsyncClient, account_id: str, name: str, deleted_ms: int) -> bool:
    """Return whether an account was the last one to have a name.

    `deleted_ms` is the time at which the last account with that name was deleted. It is 0 in a
    cluster that was restored since.
    """
    documents = await client.get_documents(
        account_id, [_locate(name)], consistency=Consistency.LEASE
    )
    return any(not deleted_ms or _matches(each, deleted_ms) for each in documents.values())


def _matches(document: document_pb2.Document, deleted_ms: int) -> bool:
    """Return whether a document records the deletion at `deleted_ms`, and no earlier one."""
    if not document.content.isdigit():
        return False
    recorded_ms = int(document.content)
    # A rewind of the clocks redates both the deletion and the document, but not its content.
    latest_ms = document.modified_time_ms + limits.REQUEST_ID_FUTURE_MS
    return deleted_ms == recorded_ms or deleted_ms <= latest_ms < recorded_ms


async def remove_outdated(
    client: AsyncClient,
    account_ids: Iterable[str],
    deleted_ms: Mapping[str, int],
    modified_ms: Mapping[tuple[str, str], int] | None = None,
) -> None:
    """Remove from restored accounts the former names that another account has had since.

    `deleted_ms` has the time at which each name was last deleted in the cluster that was backed up.
    `modified_ms` has the times of the documents in that cluster, by account and document name.
    """
    modified_ms = modified_ms or {}
    latest_ms = {_locate(name): time_ms for name, time_ms in deleted_ms.items()}
    for account_id in account_ids:
        with suppress(errors.AccountNotFoundError):
            async for each in client.list_documents(
                account_id, PREFIX, with_content=True, consistency=Consistency.LINEARIZABLE
            ):
                written_ms = modified_ms.get((account_id, each.name), each.modified_time_ms)
                if _is_outdated(each.content, written_ms, latest_ms.get(each.name, 0)):
                    await client.write_documents(account_id, [DeleteDocument(each.name)])


def _is_outdated(content: bytes, modified_ms: int, deleted_ms: int) -> bool:
    """Return whether a document is invalid, or records a deletion before `deleted_ms`."""
    if not content.isdigit():
        return True
    recorded_ms = int(content)
    # A deletion that seems to follow its own record was dated by a clock that was ahead.
    latest_ms = min(recorded_ms, modified_ms + limits.REQUEST_ID_FUTURE_MS)
    return deleted_ms != recorded_ms and deleted_ms > latest_ms


def _locate(name: str) -> str:
    return PREFIX + hashlib.sha256(name.encode()).hexdigest()
