"""Records the names that an account had before it was renamed.

The alias that a rename leaves behind looks like one that forwards a former employee's mail to a
colleague. Only this record lets a login back end or a token open the account under its old name.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Final

from mailraft.client import AsyncClient, Consistency, DeleteDocument, PutDocument, errors
from mailraft.wire import limits
from mailraft.wire.documents import FORMER_NAMES

PREFIX: Final = FORMER_NAMES.prefix
_COMPARED_LENGTH: Final = len(PREFIX) + 32


async def record_former_name(client: AsyncClient, account_id: str, name: str) -> None:
    """Record that a rename has deleted the account `name` and moved its data to `account_id`."""
    try:
        await client.get_account(name, consistency=Consistency.LINEARIZABLE)
    except errors.AccountNotFoundError as error:
        deleted_ms = error.metadata.get("deleted_time_ms", "0")
        # A shard's clock stands still while it is ahead, so the next deletion gets the same time.
        if int(deleted_ms) > time.time_ns() // 1_000_000 + limits.REQUEST_ID_FUTURE_MS:
            return
        await client.write_documents(account_id, [PutDocument(_locate(name), deleted_ms.encode())])


async def is_former_name(client: AsyncClient, account_id: str, name: str, deleted_ms: int) -> bool:
    """Return whether an account was the last one to have a name.

    `deleted_ms` is the time at which the last account with that name was deleted. It is 0 in a
    cluster that was restored since.
    """
    documents = await client.get_documents(
        account_id, [_locate(name)], consistency=Consistency.LEASE
    )
    # A rewind gives the same time to all deletions that it redates, so none of them may match.
    return any(not deleted_ms or each.content == b"%d" % deleted_ms for each in documents.values())


async def remove_outdated(
    client: AsyncClient,
    account_ids: Iterable[str],
    deleted_ms: Mapping[str, int],
    archived_ms: Mapping[bytes, int] | None = None,
) -> None:
    """Remove from restored accounts the former names that another account has had since.

    `deleted_ms` has the time at which each name was last deleted in the cluster that was backed up.
    `archived_ms` has such times by the first 16 bytes of the SHA-256 hash of the name.
    """
    latest_ms = {PREFIX + digest.hex(): time_ms for digest, time_ms in (archived_ms or {}).items()}
    for name, time_ms in deleted_ms.items():
        latest_ms[_locate(name)[:_COMPARED_LENGTH]] = time_ms
    for account_id in account_ids:
        with suppress(errors.AccountNotFoundError):
            async for each in client.list_documents(
                account_id, PREFIX, with_content=True, consistency=Consistency.LINEARIZABLE
            ):
                time_ms = latest_ms.get(each.name[:_COMPARED_LENGTH], 0)
                if not each.content.isdigit() or time_ms not in (0, int(each.content)):
                    await client.write_documents(account_id, [DeleteDocument(each.name)])


def _locate(name: str) -> str:
    return PREFIX + hashlib.sha256(name.encode()).hexdigest()
