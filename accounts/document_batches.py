"""Writes more document changes than fit into one call."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from functools import partial

from mailraft.accounts.retry import write_once
from mailraft.client import AsyncClient, DocumentChange, PutDocument, errors
from mailraft.wire import limits


async def write_in_batches(
    client: AsyncClient,
    account_id: str,
    changes: Iterable[DocumentChange],
    *,
    write: Callable[[Sequence[DocumentChange]], Awaitable[object]] | None = None,
) -> int:
    """Apply changes in order, skip those whose precondition fails, and return how many applied.

    The changes are not atomic as a whole. `write` replaces the call that writes one batch.
    """
    write = write or partial(write_once, client.write_documents, account_id)
    applied = 0
    for batch in _split(changes):
        while batch:
            try:
                await write(list(batch.values()))
            except errors.EtagMismatchError as error:
                del batch[error.metadata["document"]]
            else:
                applied += len(batch)
                break
    return applied


def _split(changes: Iterable[DocumentChange]) -> Iterator[dict[str, DocumentChange]]:
    batch: dict[str, DocumentChange] = {}
    total_bytes = 0
    for change in changes:
        size_bytes = len(change.content) if isinstance(change, PutDocument) else 0
        is_full = len(batch) == limits.DOCUMENTS_PER_CALL_MAX
        if is_full or total_bytes + size_bytes > limits.DOCUMENTS_PER_CALL_MAX_BYTES:
            yield batch
            batch, total_bytes = {}, 0
        batch[change.name] = change
        total_bytes += size_bytes
    yield batch
