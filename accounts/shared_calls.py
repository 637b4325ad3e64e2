"""Combines the concurrent reads and writes of one account's documents into few calls to the store.

A call costs the nodes far more than a further document in it does. One read and one write of an
account are in progress at a time, and each takes along those that have waited for it. A caller that
is alone therefore waits for nobody.

A submission takes three writes: its acceptance, its claim, and its status together with the removal
of its entry. These ways to save some of them were rejected:

- A claim within the accepting write would hold the mail back for half a minute whenever that
  write's response is lost.
- One append for several submissions would have one request ID, so a recreated account would not
  recognize their retries.
- Delaying results to collect more of them would send more mail twice after a crash.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

from mailraft.accounts.retry import write_once
from mailraft.client import AsyncClient, Consistency, DocumentChange, PutDocument, errors
from mailraft.v1.document_pb2 import Document

MEMBERS_MAX: Final = 32
# A larger member makes its own call, so that a combined call stays within the limits of the store.
MEMBER_DOCUMENTS_MAX: Final = 8
MEMBER_BYTES_MAX: Final = 8 * 1024


class DocumentsRead(NamedTuple):
    """Documents by name, and the time of the replica, which is 0 before version 0.7.0."""

    found: Mapping[str, Document]
    time_ms: int


@dataclass(slots=True, eq=False)
class _Member[Request, Result]:
    request: Sequence[Request]
    is_served: bool = False
    outcome: Result | errors.MailraftError | None = None  # None means that it has to call alone.


class _CallCombiner[Request, Result]:
    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._waiting: list[_Member[Request, Result]] = []

    async def run(
        self, call: Callable[[Sequence[Request]], Awaitable[Result]], request: Sequence[Request]
    ) -> Result:
        member: _Member[Request, Result] = _Member(request)
        self._waiting.append(member)
        try:
            async with self._lock:
                if not member.is_served:
                    await self._serve_waiting(call)
        finally:
            self._waiting.remove(member)
        if isinstance(member.outcome, errors.MailraftError):
            raise member.outcome
        return await call(request) if member.outcome is None else member.outcome

    async def _serve_waiting(self, call: Callable[[Sequence[Request]], Awaitable[Result]]) -> None:
        await asyncio.sleep(0)  # The tasks that the same event has woken join this call.
        members = self._waiting[:MEMBERS_MAX]
        outcome: Result | errors.MailraftError | None
        try:
            outcome = await call([item for each in members for item in each.request])
        except errors.MailraftError as error:
            is_common = error.retryable or isinstance(error, errors.CommitUnknownError)
            # The failed precondition of one member must not fail the others.
            outcome = error if is_common or len(members) == 1 else None
        for each in members:
            each.is_served = True
            each.outcome = outcome


class SharedDocuments:
    """The documents of one incarnation of an account, to which `client` is bound."""

    def __init__(self, client: AsyncClient, account_id: str) -> None:
        self.client = client
        self._account_id = account_id
        self._reads: _CallCombiner[str, DocumentsRead] = _CallCombiner()
        self._writes: _CallCombiner[DocumentChange, str] = _CallCombiner()

    async def read(self, names: Sequence[str]) -> DocumentsRead:
        """Return the current state of some documents, from a read that starts after this call."""
        found, time_ms = await self._reads.run(self._read, names)
        return DocumentsRead({name: found[name] for name in names if name in found}, time_ms)

    async def write(self, changes: Sequence[DocumentChange]) -> str:
        """Apply changes atomically, and return their etag. Raises the errors of `write_once`.

        One of the changes must depend on an etag. If the caller that has taken them along is
        cancelled, they are written again, and raise EtagMismatchError if they had been applied.
        """
        size_bytes = sum(len(each.content) for each in changes if isinstance(each, PutDocument))
        if len(changes) > MEMBER_DOCUMENTS_MAX or size_bytes > MEMBER_BYTES_MAX:
            return await self._write(changes)
        return await self._writes.run(self._write, changes)

    async def _read(self, names: Sequence[str]) -> DocumentsRead:
        distinct = list(dict.fromkeys(names))
        found, time_ms = await self.client._get_documents(
            self._account_id, distinct, {"consistency": Consistency.LEASE}
        )
        return DocumentsRead(found, time_ms)

    async def _write(self, changes: Sequence[DocumentChange]) -> str:
        return await write_once(self.client.write_documents, self._account_id, changes)


class SharedDocumentsTable:
    """Gives the concurrent users of an account the same SharedDocuments."""

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self._in_use: WeakValueDictionary[tuple[str, str], SharedDocuments] = WeakValueDictionary()

    def open(self, account_id: str, incarnation: str) -> SharedDocuments:
        """Return the documents of an incarnation of an account."""
        documents = self._in_use.get((account_id, incarnation))
        if documents is None:
            client = self._client.for_incarnation(account_id, incarnation)
            documents = SharedDocuments(client, account_id)
            self._in_use[account_id, incarnation] = documents
        return documents
