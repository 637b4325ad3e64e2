"""Keeps a new account equal to one that is in use, until the new one replaces it."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Self

from mailraft.accounts.copy.handover import finish_handover
from mailraft.accounts.copy.live_source import LiveSource
from mailraft.accounts.copy.policy import CopyPolicy, CopyResult
from mailraft.accounts.copy.reconciler import Reconciler
from mailraft.accounts.copy.target import CopySupersededError, CopyTarget
from mailraft.client import AsyncClient, ChangeCause
from mailraft.v1 import account_pb2, message_pb2
from mailraft.wire.data_kinds import Operation

__all__ = ["AccountMirror", "CopySupersededError", "finish_handover"]


class AccountMirror:
    """A copy of a live account, as a context manager.

    Messages and mailboxes get new ids and UIDVALIDITY values, and expunged messages are dropped.
    UIDs and POP3 UIDLs stay the same. Mail that is delivered to the target itself is kept. From
    feature level 4, a new mirror resumes the work of an earlier one on the same target, and makes
    that one's writes fail. Call `finish_handover` once the source has been deleted.
    """

    def __init__(
        self,
        client: AsyncClient,
        source: str,
        target: account_pb2.Account,
        on_progress: Callable[[int], None] = lambda _: None,
        operator: AsyncClient | None = None,
    ) -> None:
        """Create the mirror. `on_progress` receives the number of messages of each append."""

        async def on_appended(pairs: Sequence[tuple[message_pb2.Message, str]]) -> None:
            on_progress(len(pairs))

        self._reconciler = Reconciler(
            LiveSource(client, source),
            CopyTarget(client, target, ChangeCause.RENAMED, operator=operator),
            CopyPolicy(operation=Operation.RENAME),
            CopyResult(target.account_id),
            on_appended=on_appended,
        )
        assert self._reconciler.documents.pending is not None, "a mirror holds pending work"
        self._pending = self._reconciler.documents.pending

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._reconciler.index.close()

    @property
    def messages(self) -> int:
        """The number of messages that the source had at the last catch-up."""
        return self._reconciler.index.count_originals()

    @property
    def mailbox_ids(self) -> Mapping[str, str]:
        """The id of the copy of each mailbox that the source had at the last catch-up."""
        return self._reconciler.mailbox_ids

    @property
    def queued_mails(self) -> int:
        """The number of outgoing mails that wait in the queue."""
        return self._pending.queued_mails

    @property
    def notes(self) -> list[str]:
        """How the target differs from the source, once the lessons have been transferred."""
        notes = list(self._reconciler.result.notes)
        if count := self._pending.untransferred_lessons:
            notes.append(f"{count} pending spam lessons for expunged messages were dropped")
        return notes

    async def catch_up(self) -> str:
        """Copy what has changed, and return a state of the source.

        If the source is still in that state, the target equals it. Raises CopySupersededError or
        MailraftError.
        """
        return await self._reconciler.catch_up()

    def is_sending(self) -> bool:
        """Return whether a gateway was sending a queued mail at the last catch-up."""
        return self._pending.is_sending()

    async def transfer_lessons(self) -> None:
        """Queue the pending spam lessons of the source in the target."""
        await self._pending.transfer_lessons(self._reconciler.index)

    async def schedule_fallback(self) -> None:
        """Make the copies of queued mail due much later, in case the handover is never finished."""
        await self._pending.schedule_fallback()

    async def cancel_fallback(self) -> None:
        """Hold the copies of queued mail again, because the source still exists."""
        await self._pending.cancel_fallback()
