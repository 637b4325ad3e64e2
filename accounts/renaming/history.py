"""Writes the history of an account's renames, which mailraft.wire.rename_history describes."""

from __future__ import annotations

from contextlib import suppress

from mailraft.accounts.queue.entries import now_ms
from mailraft.accounts.renaming.tracing import read_deletion_time_ms
from mailraft.accounts.retry import write_once
from mailraft.client import AsyncClient, Consistency, PutDocument, errors
from mailraft.v1.account_pb2 import Account
from mailraft.v1.document_pb2 import Document
from mailraft.wire import rename_history
from mailraft.wire.rename_history import PastRename
from mailraft.wire.submissions import RENAMES_DOCUMENT


async def record_start(
    operator: AsyncClient, source: Account, copy: Account, *, renames_domain: bool
) -> None:
    """Give a copy the history of its source and this rename, unless an earlier run has done so.

    Raises PermissionDeniedError if the client does not have the role `operator`.
    """
    document = await _read(operator, source)
    renames = rename_history.decode(document.content)
    renames.append(PastRename(source.account_id, source.incarnation, renames_domain))
    put = PutDocument(RENAMES_DOCUMENT, rename_history.encode(renames), if_absent=True)
    await _write(operator, copy, put)


async def record_end(operator: AsyncClient, account: Account) -> None:
    """Date the latest rename, so that later consumers of the old name do not follow the account."""
    document = await _read(operator, account)
    renames = rename_history.decode(document.content)
    if not renames or renames[-1].finished_ms:
        return
    # A time that is too early would lose events, so the later of two clocks decides.
    deleted_ms = await read_deletion_time_ms(operator, renames[-1].old_name)
    renames[-1] = renames[-1]._replace(finished_ms=max(deleted_ms, now_ms()))
    put = PutDocument(RENAMES_DOCUMENT, rename_history.encode(renames), if_etag=document.etag)
    await _write(operator, account, put)


async def _read(operator: AsyncClient, account: Account) -> Document:
    client = operator.for_incarnation(account.account_id, account.incarnation)
    found = await client.get_documents(
        account.account_id, [RENAMES_DOCUMENT], consistency=Consistency.LINEARIZABLE
    )
    return found.get(RENAMES_DOCUMENT, Document())


async def _write(operator: AsyncClient, account: Account, put: PutDocument) -> None:
    client = operator.for_incarnation(account.account_id, account.incarnation)
    with suppress(errors.EtagMismatchError):  # Another run of the rename has written it.
        await write_once(client.write_documents, account.account_id, [put])
