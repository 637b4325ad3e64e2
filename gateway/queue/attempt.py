"""One attempt to process a queue entry: claim it, run its handler, and record the outcome."""

from __future__ import annotations

import asyncio
import logging
import math
import random
import re
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from typing import Final, Literal, NamedTuple

from mailraft.accounts.domains.cache import as_one_request
from mailraft.accounts.queue.entries import (
    EntryRef,
    NewEntry,
    QueueEntry,
    get_expire_time_ms,
    get_send_time_ms,
    now_ms,
)
from mailraft.accounts.shared_calls import SharedDocuments, SharedDocumentsTable
from mailraft.client import AsyncClient, PutDocument, UpdateDocument, errors
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.gateway.queue.claim import (
    SMALL_PAYLOAD_MAX_BYTES,
    Claim,
    ClaimLostError,
    MissingChunkError,
)
from mailraft.gateway.queue.clock_jumps import HOLD_REASON, JUMP_MS, ClockJumpGuard
from mailraft.gateway.queue.handler import (
    PermanentError,
    QueueHandler,
    QueuePolicy,
    ServiceAccessError,
    ServiceDownError,
    TemporaryError,
)
from mailraft.v1.document_pb2 import Document

log = logging.getLogger(__name__)

_DETAIL_MAX_CHARS: Final = 500
_REMOVAL_RETRY_S: Final = 0.5
_STORE_TIME_MAX_AGE_S: Final = 10.0
_LOCAL_PART = re.compile(r'(?:"[^"]*"|[^\s<@]+)@')


class NotDueError(Exception):
    """The entry must not be attempted until the clock of this gateway shows `due_ms`."""

    def __init__(self, due_ms: int) -> None:
        super().__init__("the entry is not due")
        self.due_ms = due_ms


class LargeEntryLimitError(Exception):
    """The entry has not been claimed, because the most large entries are already in progress."""


class Outcome(NamedTuple):
    """The result of an attempt. `status` is a label of the metric and appears in the log.

    `allows_more` means that a further concurrent attempt like this one would not have had to wait.
    """

    status: Literal["done", "continued", "deferred", "failed", "expired", "interrupted"]
    detail: str
    is_service_down: bool = False
    allows_more: bool = False


def compute_backoff_s(policy: QueuePolicy, attempts: int, is_service_down: bool) -> float:
    """Return the delay after a failed attempt, with jitter that spreads out a backlog."""
    limit_s = policy.service_down_backoff_max_s if is_service_down else policy.backoff_max_s
    delay_s = min(policy.backoff_min_s * 2.0 ** min(attempts - 1, 32), limit_s)
    return delay_s * random.uniform(0.75, 1.0)


def _exclude_clock_jumps(entry: QueueEntry, due_ms: int, time_ms: int) -> QueueEntry:
    """Return a due entry whose age omits the time in which no gateway could attempt it.

    An entry is long overdue after an outage or a jump of the clock, which must not expire it.
    """
    created_ms = entry.created_ms
    if time_ms - due_ms > JUMP_MS:
        created_ms += time_ms - due_ms
    return replace(entry, created_ms=min(created_ms, time_ms))


async def _postpone(
    documents: SharedDocuments, document: Document, entry: QueueEntry, due_ms: int
) -> None:
    """Store an entry with a later due time, without an attempt. Raises ClaimLostError."""
    # With the claim of a dead gateway, the entry would count as active and could not be flushed.
    content = replace(entry, claim="").encode()
    change = PutDocument(document.name, content, due_time_ms=due_ms, if_etag=document.etag)
    try:
        await documents.write([change])
    except errors.EtagMismatchError:
        raise ClaimLostError("the entry has been changed") from None


def _is_large(entry: QueueEntry) -> bool:
    # Any application can write an entry, so its size may contradict its number of chunks.
    return entry.size_bytes > SMALL_PAYLOAD_MAX_BYTES or entry.chunks > 1


def remove_local_parts(text: str) -> str:
    """Return a text in which each address has only its domain."""
    return _LOCAL_PART.sub("*@", text)


def _to_line(text: str) -> str:
    return "".join(each if each.isprintable() else " " for each in text[:_DETAIL_MAX_CHARS])


class EntryProcessor:
    """Makes the attempts for the entries of one kind."""

    def __init__(
        self,
        client: AsyncClient,
        handler: QueueHandler,
        policy: QueuePolicy,
        metrics: GatewayMetrics,
        log_name: Callable[[str], str],
    ) -> None:
        self._log_name = log_name
        self._documents = SharedDocumentsTable(client)
        self._handler = handler
        self._policy = policy
        self._metrics = metrics
        self._store_ms = 0  # The store's clock showed this at the monotonic time `_store_read_s`.
        self._store_read_s = -math.inf
        self._jumps = ClockJumpGuard(now_ms())
        self._large_entries = 0

    async def process(self, ref: EntryRef, new_entry: NewEntry | None = None) -> Outcome | None:
        """Make one attempt. Return None if the entry is gone, or if another gateway was faster.

        Raises NotDueError if the entry is scheduled, deferred or claimed, and LargeEntryLimitError.
        """
        with ExitStack() as held:
            try:
                claim = await self._acquire(ref, new_entry, held)
            except ClaimLostError, errors.AccountNotFoundError:
                return None
            return None if claim is None else await self._process_claimed(claim)

    async def _process_claimed(self, claim: Claim) -> Outcome:
        renewing = asyncio.create_task(claim.keep_renewed())
        try:
            with self._metrics.queue_active.labels(claim.ref.kind).track_inprogress():
                outcome = await self._run_handler(claim)
        except ClaimLostError as error:
            outcome = Outcome("interrupted", str(error))
        finally:
            renewing.cancel()
        self._report(claim, outcome)
        with suppress(ClaimLostError):
            await self._record(claim, outcome)
        return outcome

    @contextmanager
    def _count_large_entry(self) -> Iterator[None]:
        if self._large_entries >= self._policy.concurrency:
            raise LargeEntryLimitError
        self._large_entries += 1
        try:
            yield
        finally:
            self._large_entries -= 1

    async def _acquire(
        self, ref: EntryRef, new_entry: NewEntry | None, held: ExitStack
    ) -> Claim | None:
        documents = self._documents.open(ref.account_id, ref.incarnation)
        # Only a read shows the store's clock.
        if new_entry is None or time.monotonic() - self._store_read_s > _STORE_TIME_MAX_AGE_S:
            document = await self._read(documents, ref)
        else:
            document = new_entry.get_document(ref.name)
        if new_entry is not None and document is not None and document.etag != new_entry.etag:
            new_entry = None  # Another gateway may have sent the mail to some recipients.
        clock_lead_ms = self._compute_clock_lead_ms()
        if document is None or not document.due_time_ms:  # A rename holds its copies in this way.
            return None
        if document.due_time_ms > now_ms():
            raise NotDueError(document.due_time_ms)
        try:
            entry = QueueEntry.decode(document.content)
        except ValueError as error:
            account = {"account": self._log_name(ref.account_id)}
            log.warning("%r is malformed: %s", ref.name, error, extra=account)
            # Otherwise it would stay at the head of every listing.
            due_ms = now_ms() + round(self._policy.backoff_max_s * 1000)
            change = UpdateDocument(ref.name, due_time_ms=due_ms, if_etag=document.etag)
            await documents.client.write_documents(ref.account_id, [change])
            return None
        entry = await self._check_due(documents, ref, document, entry, clock_lead_ms)
        if _is_large(entry):
            held.enter_context(self._count_large_entry())
        claim = Claim(
            documents,
            ref,
            entry,
            document.etag,
            self._policy.claim_s,
            clock_lead_ms=clock_lead_ms,
            new_entry=new_entry,
        )
        await claim.renew()
        if claim.is_takeover:
            # A claim also expires while the store is down. Its holder may be alive and have
            # finished, and then needs a moment to remove the entry.
            await asyncio.sleep(self._policy.takeover_wait_s)
            await claim.renew()
            self._metrics.queue_takeovers.labels(ref.kind).inc()
            log.warning("%s: repeating an attempt whose outcome is unknown", ref.entry_id)
        return claim

    async def _check_due(
        self,
        documents: SharedDocuments,
        ref: EntryRef,
        document: Document,
        entry: QueueEntry,
        clock_lead_ms: int,
    ) -> QueueEntry:
        """Return the entry for an attempt. Raises NotDueError or ClaimLostError."""
        time_ms = now_ms() - clock_lead_ms
        send_ms = get_send_time_ms(entry)
        if send_ms > max(time_ms, document.due_time_ms):
            # A rewind of the shard's clock has moved the entry, which would block every listing.
            restored = replace(entry, created_ms=send_ms, last_error="")
            await _postpone(documents, document, restored, send_ms)
            raise NotDueError(send_ms + clock_lead_ms)
        # The due time of new mail comes from a gateway's clock, and means "at once".
        earliest_ms = document.due_time_ms if entry.attempts else send_ms
        if earliest_ms > time_ms:
            raise NotDueError(earliest_ms + clock_lead_ms)
        entry = _exclude_clock_jumps(entry, document.due_time_ms, time_ms)
        self._jumps.observe(now_ms())
        if end_ms := self._jumps.find_hold_end_ms(entry, document.due_time_ms, time_ms):
            await _postpone(documents, document, replace(entry, last_error=HOLD_REASON), end_ms)
            log.warning(
                "%s: kind=%s, %s, status=%s",
                ref.entry_id,
                ref.kind,
                _to_line(self._handler.describe(entry)),
                HOLD_REASON,
                extra={"account": self._log_name(ref.account_id)},
            )
            raise NotDueError(end_ms + clock_lead_ms)
        return entry

    async def _read(self, documents: SharedDocuments, ref: EntryRef) -> Document | None:
        """Return the document of an entry, and note the time of the store."""
        found, self._store_ms = await documents.read([ref.name])
        self._store_read_s = time.monotonic()
        return found.get(ref.name)

    def _compute_clock_lead_ms(self) -> int:
        """Return how far this gateway's clock is ahead of the store's."""
        if not self._policy.checks_store_clock or not self._store_ms:
            return 0
        elapsed_ms = round((time.monotonic() - self._store_read_s) * 1000)
        return max(now_ms() - self._store_ms - elapsed_ms, 0)

    async def _run_handler(self, claim: Claim) -> Outcome:
        try:
            async with asyncio.timeout(self._policy.attempt_timeout_s):
                # This follows the claim, so mail that was still unclaimed obeys a suspension.
                with as_one_request():
                    completion = await self._handler.handle(claim)
        except PermanentError as error:
            return await self._abandon(claim, Outcome("failed", str(error)))
        except ClaimLostError:
            raise
        except Exception as error:  # noqa: BLE001
            reason = _explain(claim, error)
            if isinstance(error, ServiceAccessError):
                # The mail is not at fault, so it waits for the operator however old it is.
                self._metrics.queue_access_failures.labels(claim.ref.kind).inc()
            elif claim.age_ms >= self._policy.age_max_s * 1000:
                return await self._abandon(claim, Outcome("expired", reason))
            return Outcome("deferred", reason, isinstance(error, ServiceDownError))
        allows_more = not completion.was_service_busy and not _is_large(claim.entry)
        return Outcome(
            "continued" if completion.run_again else "done",
            completion.detail,
            allows_more=allows_more,
        )

    async def _abandon(self, claim: Claim, failure: Outcome) -> Outcome:
        try:
            async with asyncio.timeout(self._policy.attempt_timeout_s):
                detail = await self._handler.abandon(claim, _to_line(failure.detail))
        except ClaimLostError:
            raise
        except Exception as error:  # noqa: BLE001
            reason = _explain(claim, error)
            return Outcome("deferred", f"{failure.detail}; the entry stays queued: {reason}")
        return failure._replace(detail=f"{failure.detail}; {detail}")

    async def _record(self, claim: Claim, outcome: Outcome) -> None:
        if outcome.status == "deferred":
            delay_s = compute_backoff_s(self._policy, claim.entry.attempts, outcome.is_service_down)
            # The sender should learn of an expiry when it happens, and not an hour later.
            remaining_ms = get_expire_time_ms(claim.entry) - claim.read_clock_ms()
            if remaining_ms > 0:
                delay_s = min(delay_s, remaining_ms / 1000)
            await claim.release(delay_s, _to_line(outcome.detail))
        elif outcome.status == "continued":
            await claim.release(0.0, "")
        elif outcome.status == "interrupted":
            await claim.release(0.0, outcome.detail)
        else:
            await self._remove(claim)

    async def _remove(self, claim: Claim) -> None:
        """Remove a finished entry, and outlast an outage of the store, which would repeat it."""
        end_s = time.monotonic() + self._policy.backoff_max_s
        while True:
            try:
                return await claim.remove()
            except errors.MailraftError as error:
                if time.monotonic() > end_s:
                    raise
                log.debug("%s: cannot remove the entry yet: %s", claim.ref.entry_id, error)
                await asyncio.sleep(_REMOVAL_RETRY_S)

    def _report(self, claim: Claim, outcome: Outcome) -> None:
        ref, entry = claim.ref, claim.entry
        delay_s = max(claim.read_clock_ms() - entry.created_ms, 0) / 1000
        is_success = outcome.status in ("done", "continued")
        self._metrics.queue_attempts.labels(ref.kind, outcome.status).inc()
        self._metrics.queue_delay.labels(ref.kind).observe(delay_s)
        log.log(
            logging.INFO if is_success else logging.WARNING,
            "%s: kind=%s, %s, attempt=%d, delay=%.1f, status=%s (%s)",
            ref.entry_id,
            ref.kind,
            _to_line(self._handler.describe(entry)),
            entry.attempts,
            delay_s,
            outcome.status,
            # A reply can quote an address, and logs must not contain the names of accounts.
            remove_local_parts(_to_line(outcome.detail)),
            extra={"account": self._log_name(ref.account_id)},
        )


def _explain(claim: Claim, error: Exception) -> str:
    """Return the reason for a temporary failure, and log the traceback of an unexpected one."""
    if isinstance(error, TimeoutError):
        return "the attempt has timed out"
    if not isinstance(error, TemporaryError | MissingChunkError | errors.MailraftError):
        log.error("%s: the handler has failed", claim.ref.entry_id, exc_info=error)
    return str(error) or type(error).__name__
