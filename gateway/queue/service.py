"""The queue of one gateway, which prepares new entries and runs the registered handlers.

To enqueue work, call `prepare`, commit the returned changes in a write of your own, and then call
`notify`, or `discard` if that write has failed.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from mailraft.accounts.addresses.restore_gate import RestoreGate
from mailraft.accounts.queue.entries import (
    CHUNK_BYTES,
    EntryRef,
    NewEntry,
    build_entry,
    generate_id,
    now_ms,
)
from mailraft.accounts.retry import write_once
from mailraft.client import (
    AsyncClient,
    DeleteDocument,
    DocumentChange,
    PutDocument,
    UpdateDocument,
    errors,
)
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.gateway.common.spool import SpooledMessage
from mailraft.gateway.queue.attempt import EntryProcessor
from mailraft.gateway.queue.handler import QueueHandler, QueuePolicy
from mailraft.gateway.queue.runner import QueueRunner
from mailraft.wire.fairness.slots import FairSlots

log = logging.getLogger(__name__)

INLINE_MAX_BYTES: Final = 128 * 1024  # A payload up to this size is part of the caller's write.
STAGED_LIFETIME_MS: Final = 3_600_000  # Chunks expire unless their entry is committed.
STAGING_WRITES_MAX: Final = 8


@dataclass(frozen=True, slots=True)
class PreparedEntry:
    """An entry that exists once its `changes` are committed. `rollback` deletes staged chunks."""

    ref: EntryRef
    changes: tuple[DocumentChange, ...]
    rollback: tuple[DeleteDocument, ...] = ()


class WorkQueue:
    """One gateway's access to the queue. It leaves the kinds without a handler to the others.

    `log_name` returns the pseudonym under which an account appears in the log. `gate` holds all
    entries during a restore of the cluster.
    """

    def __init__(
        self,
        client: AsyncClient,
        metrics: GatewayMetrics,
        log_name: Callable[[str], str] = lambda _: "",
        gate: RestoreGate | None = None,
    ) -> None:
        self._gate = gate
        self._client, self._metrics, self._log_name = client, metrics, log_name
        self._runners: dict[str, QueueRunner] = {}
        self._staging = FairSlots(STAGING_WRITES_MAX, STAGING_WRITES_MAX - 1)

    def register(self, kind: str, handler: QueueHandler, policy: QueuePolicy) -> None:
        """Set the handler for one kind of entry, which gets its own runner. Call before start."""
        processor = EntryProcessor(self._client, handler, policy, self._metrics, self._log_name)
        self._runners[kind] = QueueRunner(
            self._client, kind, processor, policy, self._metrics, self._gate
        )

    def start(self) -> None:
        """Start to process the entries of the registered kinds."""
        for runner in self._runners.values():
            runner.start()

    async def stop(self, grace_s: float) -> None:
        """Stop processing, and give the attempts in progress `grace_s` seconds to end."""
        await asyncio.gather(*(runner.stop(grace_s) for runner in self._runners.values()))

    async def prepare(
        self,
        account_id: str,
        incarnation: str,
        kind: str,
        attributes: Mapping[str, str],
        payload: SpooledMessage,
        *,
        may_inline: bool = True,
    ) -> PreparedEntry:
        """Return the changes that create an entry, and write a large payload in advance.

        Unless `may_inline` is set, a small payload is written in advance as well.
        Raises the errors of write_documents, such as LimitReachedError if the queue is full.
        """
        # The id is random, so that a retried delivery cannot put an expiry time on the chunks of
        # the entry that its first attempt has committed.
        ref = EntryRef(account_id, incarnation, kind, generate_id())
        changes: list[DocumentChange] = []
        rollback: list[DeleteDocument] = []
        for index, offset in enumerate(range(0, len(payload), CHUNK_BYTES)):
            name = ref.get_chunk_name(index)
            if may_inline and len(payload) <= INLINE_MAX_BYTES:
                changes.append(PutDocument(name, bytes(payload)))
                continue
            try:
                etag = await self._stage(ref, name, payload, offset)
            except errors.MailraftError:
                await self.discard(PreparedEntry(ref, (), tuple(rollback)))
                raise
            changes.append(UpdateDocument(name, expire_time_ms=0))
            rollback.append(DeleteDocument(name, if_etag=etag))
        changes.append(build_entry(ref, attributes, len(payload)))
        return PreparedEntry(ref, tuple(changes), tuple(rollback))

    async def _stage(self, ref: EntryRef, name: str, payload: SpooledMessage, offset: int) -> str:
        client = self._client.for_incarnation(ref.account_id, ref.incarnation)
        async with self._staging.hold(ref.account_id):
            content = payload.read(offset, CHUNK_BYTES)
            change = PutDocument(name, content, expire_time_ms=now_ms() + STAGED_LIFETIME_MS)
            return await write_once(client.write_documents, ref.account_id, [change])

    def notify(self, ref: EntryRef, due_ms: int = 0, new_entry: NewEntry | None = None) -> None:
        """Start on a committed entry at `due_ms`, without waiting for a poll."""
        if runner := self._runners.get(ref.kind):
            runner.offer(ref, due_ms, new_entry)

    async def discard(self, prepared: PreparedEntry) -> None:
        """Free the staged chunks of an entry early.

        This is safe even if the entry may have been committed, because the commit changes the etags
        on which the deletion depends.
        """
        if not prepared.rollback:
            return
        try:
            await self._client.write_documents(prepared.ref.account_id, prepared.rollback)
        except errors.MailraftError as error:
            log.debug("%s: the staged chunks were not deleted: %s", prepared.ref.entry_id, error)
