"""The queue handler that posts the pending lessons of one account to rspamd.

A lesson is deleted only if it is unchanged since it was read, so the last verdict is the last one
posted. A lesson can be posted twice, which rspamd recognizes, and a request that has timed out may
still be processed after the next one. With an undelete window of 0, or if more expunged mail than
the quota is retained, a message can be gone before its lesson is posted.
"""

from __future__ import annotations

import logging
import math
import random
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import aclosing, suppress
from typing import Final

from mailraft.accounts.document_batches import write_in_batches
from mailraft.accounts.lessons import (
    AGE_MAX_MS,
    LESSONS_PREFIX,
    VERSION_DOCUMENT,
    parse_verdict,
)
from mailraft.accounts.queue.entries import QueueEntry, now_ms
from mailraft.accounts.retry import write_once
from mailraft.client import (
    CheckDocument,
    Consistency,
    DeleteDocument,
    DocumentChange,
    IntegrityError,
    errors,
)
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.gateway.learning.rspamd import RspamdClient
from mailraft.gateway.queue.claim import Claim
from mailraft.gateway.queue.handler import (
    Completion,
    QueuePolicy,
    ServiceDownError,
    TemporaryError,
)
from mailraft.v1 import document_pb2

log = logging.getLogger(__name__)

# The entry is never too old, because each of its lessons has its own age.
POLICY: Final = QueuePolicy(concurrency=4, age_max_s=math.inf, backoff_max_s=600.0)
MESSAGE_MAX_BYTES: Final = 16 * 1024 * 1024  # A message is in memory while it is posted.
# After this much work for one account, the other accounts are served first.
LESSONS_PER_ATTEMPT_MAX: Final = 100
_ATTEMPT_S: Final = 5.0
_FAILURES_PER_ATTEMPT_MAX: Final = 3


class _LessonsAddedError(Exception):
    """Lessons were stored after the last listing."""


class SpamTrainer:
    """Posts the lessons of an account one at a time, and deletes each after rspamd's response."""

    def __init__(
        self, rspamd: RspamdClient, metrics: GatewayMetrics, log_name: Callable[[str], str]
    ) -> None:
        self._rspamd, self._metrics, self._log_name = rspamd, metrics, log_name

    def describe(self, entry: QueueEntry) -> str:
        """Return the destination of the lessons, for the log."""
        return "to=rspamd"

    async def abandon(self, claim: Claim, reason: str) -> str:
        """Leave the lessons in the store, where the account's next entry finds them."""
        return "the lessons stay in the store"

    async def handle(self, claim: Claim) -> Completion:
        """Post some lessons, and remove the entry if none remain. Raises TemporaryError."""
        found = await claim.client.get_documents(
            claim.ref.account_id, [VERSION_DOCUMENT], consistency=Consistency.LEASE
        )
        lessons = await _list_lessons(claim)
        results = await self._post_all(claim, lessons)
        detail = ", ".join(f"{name}={count}" for name, count in sorted(results.items()))
        if results.total() == len(lessons) < LESSONS_PER_ATTEMPT_MAX:
            with suppress(_LessonsAddedError):
                await _remove_entry(claim, found.get(VERSION_DOCUMENT))
                return Completion(detail or "no lessons")
        return Completion(detail, run_again=True)

    async def _post_all(self, claim: Claim, lessons: list[document_pb2.Document]) -> Counter[str]:
        """Post lessons until the time of the attempt is up, and count the results."""
        # In a fixed order, a few messages on which rspamd always fails would block the others.
        random.shuffle(lessons)
        results, failures = Counter[str](), list[TemporaryError]()
        removals: list[DocumentChange] = []
        end_s = time.monotonic() + _ATTEMPT_S
        try:
            for lesson in lessons:
                try:
                    results[await self._post(claim, lesson)] += 1
                except ServiceDownError:
                    raise
                except TemporaryError as error:
                    failures.append(error)
                else:
                    # A lesson that the user has replaced in the meantime must be posted again.
                    removals.append(DeleteDocument(lesson.name, if_etag=lesson.etag))
                if len(failures) == _FAILURES_PER_ATTEMPT_MAX or time.monotonic() > end_s:
                    break
        finally:
            await write_in_batches(claim.client, claim.ref.account_id, removals)
        if failures and not results:
            raise failures[-1]
        return results

    async def _post(self, claim: Claim, lesson: document_pb2.Document) -> str:
        """Post one lesson, log and count the result, and return it."""
        blob_id = lesson.name.removeprefix(LESSONS_PREFIX)
        verdict = parse_verdict(lesson.content)
        result: str
        if now_ms() - lesson.modified_time_ms > AGE_MAX_MS:
            result, detail = "expired", "rspamd has not accepted the lesson in time"
        else:
            try:
                message = await _read_message(claim, blob_id)
            except (
                errors.BlobNotFoundError,
                errors.BadFieldError,
                errors.DataLossError,
                IntegrityError,
            ) as error:
                result, detail = "unreadable", str(error)
            except errors.ColdStorageUnavailableError as error:
                # The lessons about recent mail must not wait for the bucket.
                raise TemporaryError(str(error)) from error
            else:
                if message is None:
                    result, detail = "too_large", f"larger than {MESSAGE_MAX_BYTES} bytes"
                else:
                    claim.check()
                    result, detail = await self._rspamd.learn(verdict, message)
        self._metrics.lessons.labels(verdict, result).inc()
        log.log(
            logging.WARNING if result in ("expired", "unreadable") else logging.INFO,
            "learn %s: blob=%s, status=%s (%r)",
            *(verdict, blob_id, result, detail),
            extra={"account": self._log_name(claim.ref.account_id)},
        )
        return result


async def _list_lessons(claim: Claim) -> list[document_pb2.Document]:
    listing = claim.client.list_documents(
        claim.ref.account_id,
        LESSONS_PREFIX,
        with_content=True,
        page_size=LESSONS_PER_ATTEMPT_MAX,
        consistency=Consistency.LEASE,
    )
    lessons = []
    async with aclosing(listing):
        async for lesson in listing:
            lessons.append(lesson)
            if len(lessons) == LESSONS_PER_ATTEMPT_MAX:
                break
    return lessons


async def _read_message(claim: Claim, blob_id: str) -> bytes | None:
    """Return the bytes of a message, even if it is expunged, or None if it is too large."""
    download = claim.client.download(claim.ref.account_id, "", blob_id=blob_id)
    chunks, size_bytes = [], 0
    async with aclosing(download):
        async for chunk in download:
            chunks.append(chunk)
            size_bytes += len(chunk)
            if size_bytes > MESSAGE_MAX_BYTES:
                return None
    return b"".join(chunks)


async def _remove_entry(claim: Claim, version: document_pb2.Document | None) -> None:
    """Remove the queue entry. Raises _LessonsAddedError if `version` is outdated."""
    guard: DocumentChange = CheckDocument(VERSION_DOCUMENT, if_absent=True)
    if version is not None:
        guard = DeleteDocument(VERSION_DOCUMENT, if_etag=version.etag)

    async def write(changes: Sequence[DocumentChange]) -> None:
        try:
            await write_once(claim.client.write_documents, claim.ref.account_id, [*changes, guard])
        except errors.EtagMismatchError as error:
            if error.metadata["document"] == VERSION_DOCUMENT:
                raise _LessonsAddedError from None
            raise

    await claim.remove(write)
