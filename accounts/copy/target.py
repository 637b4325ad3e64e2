"""Writes to the account that receives a copy, regardless of its quota."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any, Final

from mailraft.accounts.copy import quota
from mailraft.accounts.document_batches import write_in_batches
from mailraft.accounts.retry import write_once
from mailraft.client import (
    AsyncClient,
    ChangeCause,
    CheckDocument,
    Consistency,
    DocumentChange,
    NewMessage,
    PutDocument,
    errors,
)
from mailraft.common.errors import ClusterError
from mailraft.v1 import account_pb2, delivery_pb2
from mailraft.wire.documents import JOURNAL, is_closed_to_services

# The etag of this document identifies the one run that may write to a fenced target.
OWNER_DOCUMENT: Final = f"{JOURNAL.prefix}owner"
_ATTEMPTS_MAX: Final = 100


class CopySupersededError(ClusterError):
    """A newer run has taken over the target of a copy."""

    reason = "COPY_SUPERSEDED"

    def __init__(self, account_id: str) -> None:
        super().__init__(
            f"another process has taken over the copy to {account_id}", "let that process finish"
        )


async def read_state(client: AsyncClient, account_id: str) -> str:
    """Return the current state of an account."""
    page = await client.list_messages(account_id, page_size=1, consistency=Consistency.LINEARIZABLE)
    return page.state


def choose_writer(
    client: AsyncClient, operator: AsyncClient, changes: Iterable[DocumentChange]
) -> AsyncClient:
    """Return the client for some changes. A service may not write the documents of submissions."""
    return operator if any(is_closed_to_services(each.name) for each in changes) else client


class CopyTarget:
    """One incarnation of an account, to which a reconciler writes."""

    def __init__(
        self,
        client: AsyncClient,
        account: account_pb2.Account,
        cause: ChangeCause = ChangeCause.RESTORED,
        *,
        operator: AsyncClient | None = None,
    ) -> None:
        self._cause = cause
        self.account_id, self.incarnation = account.account_id, account.incarnation
        self.client = client.for_incarnation(self.account_id, self.incarnation)
        self._operator = (operator or client).for_incarnation(self.account_id, self.incarnation)
        self._is_quota_raised = quota.ATTRIBUTE in account.attributes
        self._owner_etag = ""
        self._state = ""  # The last state in which this run is known to have been the owner.

    @property
    def is_fenced(self) -> bool:
        """Whether writes fail once another run has called `fence`."""
        return bool(self._owner_etag)

    async def fence(self) -> None:
        """Make all further writes of earlier runs fail, including those that are in flight.

        Does nothing below feature level 4. Raises CopySupersededError if this run has been fenced.
        """
        if self.is_fenced:
            await self._confirm_ownership()
            return
        with suppress(errors.FeatureNotEnabledError):
            self._owner_etag = await self.write(
                self.client.write_documents, [PutDocument(OWNER_DOCUMENT)]
            )

    async def repair_quota(self) -> None:
        """Put back the quota if a killed run has left it raised."""
        if self._is_quota_raised:
            await quota.reset_quota(self.client, self.account_id)
            self._is_quota_raised = False

    async def write[T](self, call: Callable[..., Awaitable[T]], *args: Any, **options: Any) -> T:
        """Call a write method of the client for this account. Raises CopySupersededError."""
        for _ in range(_ATTEMPTS_MAX):
            if self.is_fenced:
                options["if_in_state"] = self._state
            try:
                result = await write_once(call, self.account_id, *args, **options)
            except errors.StateMismatchError:
                await self._confirm_ownership()
            else:
                self._state = self.client.session.state_of(self.account_id)
                return result
        raise errors.OverloadedError(f"{self.account_id} keeps changing")

    async def write_documents(self, changes: Iterable[DocumentChange]) -> int:
        """Apply changes in order, skip those whose precondition fails, and count the others."""

        async def write_batch(batch: Sequence[DocumentChange]) -> None:
            writer = choose_writer(self.client, self._operator, batch)
            await self.write(writer.write_documents, batch)

        return await write_in_batches(self.client, self.account_id, changes, write=write_batch)

    async def append(
        self, messages: Sequence[NewMessage], mailbox_id: str, documents: Sequence[DocumentChange]
    ) -> Sequence[delivery_pb2.AppendedMessage]:
        """Append messages and change documents atomically. Raises CopySupersededError."""
        # A condition on the state could starve a long upload.
        if self.is_fenced:
            documents = [*documents, CheckDocument(OWNER_DOCUMENT, if_etag=self._owner_etag)]

        async def send() -> Sequence[delivery_pb2.AppendedMessage]:
            try:
                appended = await write_once(
                    self.client.append,
                    self.account_id,
                    messages,
                    mailbox_id,
                    documents=documents,
                    ignore_quota=True,
                    cause=self._cause,
                )
            except errors.EtagMismatchError:
                raise CopySupersededError(self.account_id) from None
            self._state = self.client.session.state_of(self.account_id)
            return appended

        with suppress(errors.OverQuotaError):  # The cluster is below feature level 5.
            return await send()
        size_bytes = sum(len(each.raw) for each in messages)
        async with quota.raise_quota(self.client, self.account_id, size_bytes, len(messages)):
            return await send()

    async def _confirm_ownership(self) -> None:
        state = await read_state(self.client, self.account_id)
        owner = (await self.client.get_documents(self.account_id, [OWNER_DOCUMENT])).get(
            OWNER_DOCUMENT
        )
        if owner is None or owner.etag != self._owner_etag:
            raise CopySupersededError(self.account_id)
        self._state = state
