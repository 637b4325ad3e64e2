"""A Driver that uses the client library to call a server over gRPC.

Calls of one batch are sent sequentially, and their UIDs refer to the UIDVALIDITY from before the
first call. Each driver has its own accounts and its own time base: START_MS in a test corresponds
to the time at which the driver was created. Many drivers can therefore run in turn against one
server whose clock never moves backwards. A test sees the IDs of each account as if they counted
from 1, as they do in a state machine whose commands name no first numbers.
"""

from __future__ import annotations

import asyncio
import dataclasses
import itertools
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import suppress
from typing import Any, Protocol

import grpc_outcomes as seen
import mailbox_driver as d
from grpc_requests import (
    SingleAccountCall,
    blob_id,
    build_delivery,
    build_request,
    mailbox_id,
    message_ids,
    state_token,
)
from id_numbering import IdNumbering
from mailraft.client import AsyncClient, Consistency, MessageOrder, ObjectType
from mailraft.client.calls import build_write_options
from mailraft.client.results import build_receipt
from mailraft.v1 import account_pb2, blob_pb2, mailbox_pb2
from mailraft.wire import errors

_CALLS_WITH_SELECTOR = (d.ModifyKeywords, d.UpdateMemberships, d.Move, d.Copy, d.Expunge)

_ORDERS = {
    "uid": MessageOrder.UID_ASC,
    "-uid": MessageOrder.UID_DESC,
    "received": MessageOrder.RECEIVED_ASC,
    "-received": MessageOrder.RECEIVED_DESC,
}
CHANGES_PAGE = 3
_TYPES = (ObjectType.ACCOUNT, ObjectType.MAILBOX, ObjectType.MESSAGE)
# the first number used to generate request IDs for calls that have none
_FIRST_GENERATED_ID = 1 << 60
_numbers = itertools.count(_FIRST_GENERATED_ID)
_drivers = itertools.count(1)


class DriverServer(Protocol):
    """The server-side interface that a GrpcDriver needs."""

    @property
    def client(self) -> AsyncClient: ...

    def wait[T](self, call: Coroutine[Any, Any, T]) -> T:
        """Run the event loop, including the server's tasks, until `call` completes."""

    def now_ms(self) -> int:
        """Return the server's wall-clock time in milliseconds."""

    def set_clock(self, time_ms: int) -> None:
        """Set the server's clock, or raise AssertionError if that is not possible."""

    def run_maintenance(self) -> int:
        """Run the scheduled maintenance tasks and return the number of steps."""

    def audit(self) -> None:
        """Check the store's invariants, as far as they are visible from the test process."""


class GrpcDriver:
    """A `mailbox_driver.Driver` that sends each call over gRPC."""

    def __init__(self, server: DriverServer) -> None:
        self._server = server
        self._client = server.client
        self._prefix = f"{next(_drivers)}-"
        self._clock_offset_ms = server.now_ms() - d.START_MS
        # The UIDVALIDITY that was sent with each call that may be retried.
        self._sent_validities: dict[tuple[d.Call, str], int] = {}
        self._numberings = defaultdict[str, IdNumbering](IdNumbering)  # By the server's name.
        # Reads alternate between session and linearizable consistency.
        self._consistency_levels: Iterator[Consistency] = itertools.cycle(
            (Consistency.SESSION, Consistency.LINEARIZABLE)
        )

    def name(self, account: str) -> str:
        """Return the account ID under which the server knows this driver's account."""
        return self._prefix + account if account else account

    def _get_numbering(self, account: str) -> IdNumbering:
        return self._numberings[self.name(account)]

    def _get_mailbox_id(self, account: str, mailbox: str) -> str:
        return self._get_numbering(account).to_node(mailbox_id(mailbox))

    def set_clock(self, time_ms: int) -> None:
        self._server.set_clock(time_ms + self._clock_offset_ms)

    def run_maintenance(self) -> int:
        return self._server.run_maintenance()

    def audit(self) -> None:
        self._server.audit()

    # ---- calls

    def run(self, *calls: d.Call) -> list[d.Outcome]:
        return self._server.wait(self._run(calls))

    async def _run(self, calls: Sequence[d.Call]) -> list[d.Outcome]:
        before = [await self._resolve_uid_validity(call) for call in calls]
        return [
            await self._run_call(call, validity)
            for call, validity in zip(calls, before, strict=True)
        ]

    async def _resolve_uid_validity(self, call: d.Call) -> int:
        """Return the UIDVALIDITY to send with a call, or 1 if there is no such mailbox."""
        selector = call.selector if isinstance(call, _CALLS_WITH_SELECTOR) else None
        if selector is None or not selector.mailbox:
            return 1
        known = self._sent_validities.get((call, selector.mailbox))
        if known is not None:  # a retry must be identical to the original request
            return known
        account = call.account  # type: ignore[union-attr]  # it has messages
        try:
            found = await self._client.get_mailbox(
                self.name(account),
                self._get_mailbox_id(account, selector.mailbox),
                consistency=next(self._consistency_levels),
            )
        except errors.MailraftError as error:
            seen.to_rejection(error)
            return 1
        return found.uid_validity

    async def _run_call(self, call: d.Call, validity: int) -> d.Outcome:
        request_id = self._request_id(call.request)
        try:
            if isinstance(call, d.Deliver):
                return await self._deliver(call, request_id)
            if isinstance(call, d.Upload):
                return await self._upload(call, request_id)
            assert not isinstance(call, d.BeginUpload | d.UploadPart | d.DropUpload)
            done = await self._mutate(call, request_id, validity)
        except errors.MailraftError as error:
            return seen.to_rejection(error)
        selector = call.selector if isinstance(call, _CALLS_WITH_SELECTOR) else None
        if call.request and selector is not None:
            self._sent_validities[call, selector.mailbox] = validity
        return done

    async def _deliver(self, call: d.Deliver, request_id: bytes) -> d.Outcome:
        to = tuple(dataclasses.replace(one, account=self.name(one.account)) for one in call.to)
        delivery = build_delivery(dataclasses.replace(call, to=to), request_id)
        for recipient in delivery.recipients:
            self._numberings[recipient.account_id].translate_request(recipient)
        client = self._client
        end_s = time.monotonic() + client._get_deadline_s({})
        dispatcher = await client._transport.connect(end_s)
        result = await dispatcher.deliver(delivery, build_write_options({}, {}), end_s)
        for recipient, outcome in zip(delivery.recipients, result.recipients, strict=False):
            outcome.CopyFrom(self._numberings[recipient.account_id].translate_response(outcome))
        receipt = build_receipt(delivery, result)
        for each in receipt.recipients:
            client.session.observe(each.account_id, each.state)
        return seen.to_delivery_outcome(receipt.recipients)

    async def _upload(self, call: d.Upload, request_id: bytes) -> d.Success:
        account = self.name(call.account)
        blob_id = await self._client.upload(account, call.raw, request_id=request_id)
        found = seen.to_account(await self._client.get_account(account))
        blob = seen.to_body_position(blob_id)
        return d.Success(found.state, offset=len(call.raw), blob=blob)

    async def _mutate(self, call: SingleAccountCall, request_id: bytes, validity: int) -> d.Success:
        named: SingleAccountCall = dataclasses.replace(call, account=self.name(call.account))
        if isinstance(named, d.Undelete) and named.since_ms:
            named = dataclasses.replace(named, since_ms=named.since_ms + self._clock_offset_ms)
        numbering = self._numberings[named.account]
        request = numbering.translate_request(build_request(named, validity))
        if isinstance(call, d.DeleteAccount):
            with suppress(errors.AccountNotFoundError, errors.BadFieldError):
                numbering.last = (await self._read_account(named.account)).id_counters
        args: dict[str, Any] = {"request_id": request_id}
        state = getattr(call, "if_in_state", None)
        if isinstance(state, d.State):
            args["if_in_state"] = state_token(state)
        reply = await self._client._write(request, args)  # type: ignore[arg-type]  # WriteArgs
        if isinstance(call, d.DeleteAccount):
            self._client.session.forget(named.account)
        if isinstance(call, d.CreateAccount):
            with suppress(errors.AccountNotFoundError):  # The call may be a late retry.
                created = await self._read_account(named.account)
                if created.account.incarnation != numbering.incarnation:
                    numbering.start(created.account.incarnation, created.id_counters)
        return seen.to_outcome(numbering.translate_response(reply))

    async def _read_account(self, name: str) -> account_pb2.GetAccountResponse:
        request = account_pb2.GetAccountRequest(account_id=name)
        response: account_pb2.GetAccountResponse
        response = await self._client._read(request, {"consistency": Consistency.LINEARIZABLE})
        return response

    # ---- reads

    def account(self, account: str) -> d.ObservedAccount | d.RejectedCall:
        async def read() -> d.ObservedAccount:
            found = await self._client.get_account(
                self.name(account), consistency=next(self._consistency_levels)
            )
            return seen.to_account(found)

        return self._read_or_rejection(read)

    def mailboxes(self, account: str) -> Sequence[d.ObservedMailbox]:
        async def read() -> list[d.ObservedMailbox]:
            token = ""
            found: list[d.ObservedMailbox] = []
            while True:
                request = mailbox_pb2.ListMailboxesRequest(
                    account_id=self.name(account), page_size=2, page_token=token
                )
                reply = await self._client._read(request, {})
                reply = self._get_numbering(account).translate_response(reply)
                found += map(seen.to_mailbox, reply.mailboxes)
                token = reply.next_page_token
                if not token:
                    return found

        return self._server.wait(read())

    def message(self, account: str, message: str) -> d.ObservedMessage | d.RejectedCall:
        async def read() -> d.ObservedMessage:
            numbering = self._get_numbering(account)
            (number,) = map(numbering.to_node, message_ids([message]))
            found = await self._client.get_message(
                self.name(account), number, consistency=next(self._consistency_levels)
            )
            return seen.to_message(numbering.translate_response(found))

        return self._read_or_rejection(read)

    def messages(
        self, account: str, mailbox: str, *, order: str = "uid", page_size: int = 3
    ) -> Sequence[d.ObservedMessage]:
        async def read() -> list[d.ObservedMessage]:
            token = ""
            found: list[d.ObservedMessage] = []
            while True:
                page = await self._client.list_messages(
                    self.name(account),
                    self._get_mailbox_id(account, mailbox),
                    page_token=token,
                    order=_ORDERS[order],
                    page_size=page_size,
                    consistency=next(self._consistency_levels),
                )
                assert len(page.messages) <= page_size
                listed = map(self._get_numbering(account).translate_response, page.messages)
                found += [seen.to_message(each, mailbox) for each in listed]
                token = page.next_page_token
                if not token:
                    return found

        return self._server.wait(read())

    def uids(self, account: str, mailbox: str) -> Sequence[tuple[int, int]]:
        found = self._client.list_uids(self.name(account), self._get_mailbox_id(account, mailbox))
        return list(self._server.wait(found))

    def fetch(self, account: str, blob: str) -> bytes | d.RejectedCall:
        async def read() -> bytes:
            stored_id = self._get_numbering(account).to_node(blob_id(blob))
            request = blob_pb2.GetBlobRequest(account_id=self.name(account), blob_id=stored_id)
            reply: blob_pb2.GetBlobResponse = await self._client._read(request, {})
            assert len(reply.content.raw) == reply.size_bytes
            return reply.content.raw

        return self._read_or_rejection(read)

    def changes(self, account: str) -> Sequence[d.Change]:
        """Return one Change per page of the change feed; a page lists each object once."""
        found = self.account(account)
        assert isinstance(found, d.ObservedAccount)
        return self.changes_since(account, d.State(found.state.incarnation, 0))

    def changes_since(self, account: str, since: d.State) -> list[d.Change]:
        """Read all pages of the change feed after the state `since`."""

        async def read() -> list[d.Change]:
            token = state_token(since)
            found: list[d.Change] = []
            while True:
                page = await self._client.list_changes(
                    self.name(account),
                    token,
                    types=_TYPES,
                    page_size=CHANGES_PAGE,
                    consistency=next(self._consistency_levels),
                )
                found.append(seen.to_change(self._get_numbering(account).translate_response(page)))
                token = page.new_state
                if not page.more:
                    return found

        return self._server.wait(read())

    def body_count(self) -> int:
        raise AssertionError("the number of stored bodies is not visible through the API")

    # ---- helpers ---------------------------------------------------------------------------------

    def _request_id(self, requested_id: bytes) -> bytes:
        """Shift a request ID to the server's time base, or generate one if it is empty."""
        if not requested_id:
            return d.request_id(next(_numbers), self._server.now_ms())
        if (
            len(requested_id) != 16 or requested_id[6] >> 4 != 7
        ):  # an invalid request ID is sent unchanged
            return requested_id
        time_ms = int.from_bytes(requested_id[:6]) + self._clock_offset_ms
        return time_ms.to_bytes(6) + requested_id[6:]

    def _read_or_rejection[T](self, read: Callable[[], Awaitable[T]]) -> T | d.RejectedCall:
        async def attempt_read() -> T | d.RejectedCall:
            try:
                return await read()
            except errors.MailraftError as error:
                return seen.to_rejection(error)

        return self._server.wait(attempt_read())


class OnDemandLoop:
    """An event loop for a server and its client that runs only during `wait()`."""

    def __init__(self) -> None:
        self._runner = asyncio.Runner()

    def wait[T](self, call: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine to completion and return its result."""
        return self._runner.run(call)

    def close(self) -> None:
        """Cancel the remaining tasks and close the event loop."""
        self._runner.close()
