"""Refuses the request IDs of which an account cannot know whether they were used.

A missing record normally proves that a request is new. That does not hold for a request from before
a restore or a forced recovery, nor once the oldest records have been removed early. The floor is
the latest time of a request ID for which that proof is lacking. A recreated account needs no floor,
because its shard remembers the request IDs that were used under its name.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from mailraft.accounts.conflicts import retry_on_conflict
from mailraft.accounts.document_batches import write_in_batches
from mailraft.accounts.queue.entries import now_ms
from mailraft.accounts.submissions import batches, records
from mailraft.client import AsyncClient, Consistency, DeleteDocument, PutDocument, errors
from mailraft.v1.account_pb2 import Account
from mailraft.v1.document_pb2 import Document
from mailraft.wire import limits, tokens
from mailraft.wire.submissions import FLOOR_DOCUMENT

REMOVED_RECORDS_MAX: Final = 1_000


def check_request_time(request_ms: int) -> None:
    """Refuse a request ID that is far from this process's time, as a shard does with its own.

    A gateway with a wrong clock would otherwise misdate the mail, or release it at the wrong time.
    """
    age_ms = now_ms() - request_ms
    if age_ms > limits.REQUEST_ID_WINDOW_MS:
        raise errors.RequestIdTooOldError(
            "the request_id is more than 7 days old by the gateway's clock",
            metadata={"window_ms": str(limits.REQUEST_ID_WINDOW_MS)},
        )
    if -age_ms > limits.REQUEST_ID_FUTURE_MS:
        problem = "is more than 10 minutes ahead of the gateway's clock"
        raise errors.BadFieldError(fields={"request_id": problem})


def check_floor(account: Account, floor: Document | None, request_ms: int) -> None:
    """Raise RequestIdTooOldError if a request that has no record may have been sent."""
    if request_ms <= _select_latest(_decode_floor(floor), _compute_loss_time_ms(account)):
        raise errors.RequestIdTooOldError(
            "the request_id is from before a restore or recovery of the account, or from before "
            "its oldest submission, so it is unknown whether this message has been sent"
        )


async def preserve_floor(client: AsyncClient, account: Account) -> None:
    """Store the floor that an account will need under a new name, so that a rename copies it."""
    floor_ms = _select_latest(_compute_loss_time_ms(account), account.predecessor_deleted_time_ms)
    if floor_ms > now_ms() - limits.REQUEST_ID_WINDOW_MS:
        await raise_floor(client, account.account_id, floor_ms)


async def refuse_requests_of_old_cluster(
    client: AsyncClient, account: Account, backup_ms: int
) -> None:
    """Raise the floor of an account that is restored from the backup of another cluster.

    That cluster may have sent mail after `backup_ms`, even if the backup has no submission. A floor
    that is later than the backup stems from an earlier step of this restore, and is kept so that a
    repeated restore refuses no further requests.
    """
    # No floor can reach the time of a clock that was far ahead, so then any floor suffices.
    needed_ms = max(_select_latest(backup_ms), 1)
    if _compute_loss_time_ms(account) >= needed_ms:
        return
    found = await client.get_documents(
        account.account_id, [FLOOR_DOCUMENT], consistency=Consistency.LINEARIZABLE
    )
    if _decode_floor(found.get(FLOOR_DOCUMENT)) < needed_ms:
        await raise_floor(client, account.account_id, now_ms())


def _compute_loss_time_ms(account: Account) -> int:
    """Return the time of the last cluster restore or forced recovery of an account, or 0."""
    # The epoch is the second of the restore. Later accounts with the same name inherit it.
    restore_epoch, _ = tokens.decode_incarnation(account.incarnation)
    restored_ms = min(account.created_time_ms, (restore_epoch + 1) * 1000) if restore_epoch else 0
    return _select_latest(restored_ms, account.recovered_time_ms)


def _select_latest(*times_ms: int) -> int:
    # A time from a clock that was far ahead must not block the account until then.
    limit_ms = now_ms() + limits.REQUEST_ID_FUTURE_MS
    return max((each for each in times_ms if each <= limit_ms), default=0)


def _decode_floor(floor: Document | None) -> int:
    try:
        return _select_latest(int(floor.content)) if floor else 0
    except ValueError:
        raise errors.InternalError(f"the document {FLOOR_DOCUMENT} is damaged") from None


async def raise_floor(client: AsyncClient, account_id: str, floor_ms: int) -> None:
    """Make an account refuse the unknown request IDs up to a time."""

    async def attempt() -> None:
        found = await client.get_documents(
            account_id, [FLOOR_DOCUMENT], consistency=Consistency.LINEARIZABLE
        )
        stored = found.get(FLOOR_DOCUMENT)
        if stored is None or _decode_floor(stored) < floor_ms:
            etag = stored.etag if stored else None
            put = PutDocument(FLOOR_DOCUMENT, b"%d" % floor_ms, if_etag=etag, if_absent=not etag)
            await client.write_documents(account_id, [put])

    await retry_on_conflict("the list of submissions", attempt)


async def remove_oldest(client: AsyncClient, account_id: str) -> None:
    """Make space in a full collection by removing the oldest finished submissions."""
    oldest: deque[str] = deque(maxlen=REMOVED_RECORDS_MAX)
    async for document in client.list_documents(
        account_id, records.RECORDS_PREFIX, page_size=limits.PAGE_SIZE_MAX
    ):
        if document.expire_time_ms:  # A pending record has no expiry time.
            oldest.append(document.name)
    if not oldest:
        return
    newest_id = oldest[0].removeprefix(records.RECORDS_PREFIX)
    await raise_floor(client, account_id, records.get_request_time_ms(newest_id))
    names = list(oldest)
    for start in range(0, len(names), limits.PAGE_SIZE_DEFAULT):
        await _remove(client, account_id, names[start : start + limits.PAGE_SIZE_DEFAULT])


async def _remove(client: AsyncClient, account_id: str, names: list[str]) -> None:
    found = await client.get_documents(account_id, names)
    removed = [records.decode_record(each) for each in found.values()]
    ids = {each.submission_id.encode() for each in removed}
    index_names = {records.format_index_name(each.message_id) for each in removed}
    index = await client.get_documents(account_id, sorted(index_names))
    # A later submission with the same Message-ID keeps its document in the index.
    documents = [each for each in index.values() if each.content in ids]
    documents += found.values()
    changes = [DeleteDocument(batches.format_name(each)) for each in removed]
    changes += [DeleteDocument(each.name, if_etag=each.etag) for each in documents]
    await write_in_batches(client, account_id, changes)
