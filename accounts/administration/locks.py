"""Serializes a check and the write that depends on it, across all processes.

The names of a domain are spread over all shards, so no single write can enforce a limit on their
number. A lock is an expiring document, so that the loss of its holder blocks nobody for long.
"""

from __future__ import annotations

import asyncio
import hashlib
import random
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Final

from mailraft.accounts.queue.entries import now_ms
from mailraft.client import AsyncClient, DeleteDocument, PutDocument, errors
from mailraft.wire.documents import LOCKS
from mailraft.wire.name_search import WEB_ACCOUNT

if TYPE_CHECKING:
    from mailraft.accounts.administration.context import AdminContext

PREFIX: Final = LOCKS.prefix
WAIT_MAX_S: Final = 10.0
# The lease outlasts the work by a margin for clock skew and for a write that is still in flight.
WORK_MAX_S: Final = 15.0
LEASE_MS: Final = 30_000
# An operator outwaits the lease of a killed command, and the other commands of a parallel script.
OPERATOR_WAIT_MAX_S: Final = 90.0
_PAUSE_MIN_S: Final = 0.02
_PAUSE_MAX_S: Final = 0.5


@asynccontextmanager
async def hold_locks(
    context: AdminContext, *keys: str, is_required: bool = False
) -> AsyncIterator[None]:
    """Hold all of the locks, which are acquired atomically so that they cannot deadlock.

    Raises OverloadedError if they stay in use, and DeadlineExceededError if the work is too slow.
    The work of an operator has no deadline, and proceeds without locks that cannot be acquired,
    unless `is_required` is set.
    """
    names = sorted({PREFIX + hashlib.sha256(each.encode()).hexdigest() for each in keys})
    client = context.client
    etag = ""
    timeout_s = None
    wait_s = OPERATOR_WAIT_MAX_S if context.is_operator else WAIT_MAX_S
    if is_required or not context.is_operator:
        etag, started_s = await _acquire(client, names, wait_s)
        timeout_s = started_s + WORK_MAX_S - time.monotonic()
    else:
        try:
            etag, _ = await _acquire(client, names, wait_s)
        except errors.MailraftError as error:
            context.warn(f"the change is not protected against a concurrent one: {error.message}")
    may_still_commit = False
    try:
        async with asyncio.timeout(timeout_s):
            yield
    except TimeoutError:
        may_still_commit = True
        raise errors.DeadlineExceededError("the cluster did not confirm the change") from None
    except errors.CommitUnknownError, asyncio.CancelledError:
        may_still_commit = True
        raise
    finally:
        if etag and not may_still_commit:
            with suppress(errors.MailraftError):  # The lease expires by itself.
                await client.write_documents(
                    WEB_ACCOUNT, [DeleteDocument(each, if_etag=etag) for each in names]
                )


async def _acquire(client: AsyncClient, names: Sequence[str], wait_s: float) -> tuple[str, float]:
    deadline_s = time.monotonic() + wait_s
    pause_s = _PAUSE_MIN_S
    while (started_s := time.monotonic()) < deadline_s:
        expiry_ms = now_ms() + LEASE_MS
        changes = [PutDocument(each, expire_time_ms=expiry_ms, if_absent=True) for each in names]
        try:
            return await client.write_documents(WEB_ACCOUNT, changes), started_s
        except errors.AccountNotFoundError:
            with suppress(errors.AccountExistsError):
                await client.create_account(WEB_ACCOUNT)
        except errors.EtagMismatchError:
            pause_s = min(2 * pause_s, _PAUSE_MAX_S)
        await asyncio.sleep(random.uniform(0, pause_s))
    raise errors.OverloadedError("another change is still in progress; try again in a moment")
