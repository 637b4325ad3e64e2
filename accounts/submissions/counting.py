"""Counts the concurrent submissions of one account at one gateway.

Writes of the counts must take turns. So that a burst does not wait for one commit per message, each
of them also counts the submissions that wait behind it, which then commit concurrently. A limit is
thus never exceeded. If a call is interrupted after it has been counted, the counts stay too high
until they expire.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

from mailraft.accounts.conflicts import retry_on_conflict
from mailraft.accounts.queue.entries import now_ms
from mailraft.accounts.retry import is_definite_failure
from mailraft.accounts.submissions import history, records
from mailraft.accounts.submissions.access import AccountAccess
from mailraft.accounts.submissions.limits import (
    USAGE_DOCUMENT,
    SendingLimits,
    SendingUsage,
    choose_counting_time_ms,
)
from mailraft.client import Consistency, PutDocument, errors
from mailraft.v1.cluster_pb2 import LevelPolicy
from mailraft.v1.document_pb2 import Document
from mailraft.wire.submissions import FLOOR_DOCUMENT, LIMITS_DOCUMENT

_COMPANIONS_MAX: Final = 64
_COUNTS: Final = "the count of sent mail"


@dataclass(slots=True, eq=False)
class _Turn:
    record: records.SubmissionRecord
    known: dict[str, Document] | None  # The first attempt uses these documents instead of a read.
    counted_ms: int = 0  # This is set once the write of another submission has counted this one.


class SendingAllowance:
    """What an account may still send, according to one read."""

    def __init__(
        self, access: AccountAccess, found: dict[str, Document], policy: LevelPolicy
    ) -> None:
        self.policy = policy
        self._account = access.account
        self._floor = found.get(FLOOR_DOCUMENT)
        self._limits = SendingLimits.decode(found.get(LIMITS_DOCUMENT)).resolve(policy)
        self.time_ms = choose_counting_time_ms(found.get(USAGE_DOCUMENT), now_ms())
        self._usage = SendingUsage(found.get(USAGE_DOCUMENT), self.time_ms)
        self._recipients = 0

    @classmethod
    async def read(
        cls, access: AccountAccess, known: dict[str, Document] | None = None
    ) -> SendingAllowance:
        """Read the current limits and counts, unless their documents are `known`."""
        names = [USAGE_DOCUMENT, LIMITS_DOCUMENT, FLOOR_DOCUMENT]
        policy = (await access.store.cluster_map(policy_only=True)).policy
        if known is not None:
            return cls(access, known, policy)
        found = await access.store.get_documents(
            access.account_id, names, consistency=Consistency.LEASE
        )
        return cls(access, found, policy)

    def admit(self, record: records.SubmissionRecord) -> None:
        """Count a new submission, or raise the error with which it must be refused."""
        request_ms = records.get_request_time_ms(record.submission_id)
        history.check_floor(self._account, self._floor, request_ms)
        recipients = self._recipients + len(record.list_pending())
        self._usage.check(self._limits, recipients)
        self._recipients = recipients

    def build_put(self) -> PutDocument:
        """Return the change that stores the counts, unless they have changed since the read."""
        return self._usage.build_put(self._recipients)


class SendingCounter:
    """The submissions of one incarnation of an account that are about to commit."""

    def __init__(self) -> None:
        self.policy: LevelPolicy | None = None  # Each write of the counts reads it again.
        self._lock = asyncio.Lock()
        self._turns: list[_Turn] = []
        self._removals = 0

    async def commit[T](
        self,
        access: AccountAccess,
        record: records.SubmissionRecord,
        write: Callable[[Sequence[PutDocument]], Awaitable[T]],
        known: dict[str, Document] | None = None,
    ) -> T:
        """Call `write` with the changes that count a submission, if the limits allow it.

        `known` has the account's counts, limits and floor, if the caller needs no read for them.
        """
        # The submissions that are ahead of this one will change the counts.
        is_first = not self._turns and not self._lock.locked()
        turn = _Turn(record, known if is_first else None)
        self._turns.append(turn)
        try:
            async with self._lock:
                if not turn.counted_ms:
                    attempt = partial(self._count_and_write, access, turn, write)
                    return await retry_on_conflict(_COUNTS, attempt)
        finally:
            self._turns.remove(turn)
        try:
            return await write(())
        except errors.MailraftError as error:
            if is_definite_failure(error) or isinstance(error, errors.RightsMissingError):
                async with self._lock:
                    await refund(access, record, turn.counted_ms)
            raise

    async def make_space(self, access: AccountAccess) -> None:
        """Remove the oldest records, once for all submissions that have found no space."""
        removals = self._removals
        async with self._lock:
            if removals == self._removals:
                await history.remove_oldest(access.store, access.account_id)
                self._removals += 1

    async def _count_and_write[T](
        self,
        access: AccountAccess,
        turn: _Turn,
        write: Callable[[Sequence[PutDocument]], Awaitable[T]],
    ) -> T:
        allowance = await SendingAllowance.read(access, turn.known)
        turn.known = None
        self.policy = allowance.policy
        allowance.admit(turn.record)
        ids = {turn.record.submission_id}
        companions = []
        for each in self._turns[:_COMPANIONS_MAX]:
            if each.counted_ms or each.record.submission_id in ids:
                continue
            with suppress(errors.MailraftError):  # It gets this error in its own turn.
                allowance.admit(each.record)
                ids.add(each.record.submission_id)
                companions.append(each)
        result = await write([allowance.build_put()])
        for each in companions:
            each.counted_ms = allowance.time_ms
        return result


async def refund(access: AccountAccess, record: records.SubmissionRecord, counted_ms: int) -> None:
    """Stop counting the pending recipients of a submission. After a failure, they stay counted."""
    attempt = partial(_subtract, access, len(record.list_pending()), counted_ms)
    with suppress(errors.MailraftError):
        await retry_on_conflict(_COUNTS, attempt)


async def _subtract(access: AccountAccess, recipients: int, counted_ms: int) -> None:
    found = await access.store.get_documents(
        access.account_id, [USAGE_DOCUMENT], consistency=Consistency.LEASE
    )
    document = found.get(USAGE_DOCUMENT)
    usage = SendingUsage(document, choose_counting_time_ms(document, now_ms()))
    change = usage.build_refund(recipients, counted_ms)
    await access.store.write_documents(access.account_id, [change])
