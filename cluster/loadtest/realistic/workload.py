"""The requests of a mix that has optional ones. They record what each account should contain."""

from __future__ import annotations

import math
import random
import zlib
from collections.abc import AsyncIterator
from functools import partial
from typing import Final

from mailraft.client.ids import request_ids
from mailraft.cluster.loadtest.accounts import LoadAccount, create_archive
from mailraft.cluster.loadtest.connection import StubConnection
from mailraft.cluster.loadtest.messages import parse_number
from mailraft.cluster.loadtest.plan import LoadPlan
from mailraft.cluster.loadtest.realistic import messages
from mailraft.cluster.loadtest.realistic.model import ExpectedAccount, ExpectedMessage
from mailraft.cluster.loadtest.workload import KnownMessage, MailWorkload, NoSuitableMessageError
from mailraft.v1 import (
    blob_pb2,
    change_pb2,
    common_pb2,
    message_pb2,
    message_service_pb2,
    search_pb2,
)
from mailraft.wire import errors

# Deleting a share, and not a number, makes the size of an account converge with any weights.
_DELETED_SHARE: Final = 0.1
_PAGE_MESSAGES_MAX: Final = 500
_OLDEST_FIRST: Final = search_pb2.SortKey(property=search_pb2.SORT_PROPERTY_RECEIVED_TIME)


class RealisticWorkload(MailWorkload):
    """Checks responses during the run, because deleted mail is missing from the final check."""

    def __init__(self, connection: StubConnection, plan: LoadPlan) -> None:
        super().__init__(connection, plan)
        self.models: dict[str, ExpectedAccount] = {}
        self._attachments = messages.generate_attachments() if "attachment" in plan.mix else []
        self.requests |= {
            "attachment": self.receive_attachment,
            "reply": self.receive_reply,
            "move": self.move,
            "sync": self.synchronize,
            "search-body": self.search_body,
            "delete": self.delete,
        }

    async def add_account(self, account: LoadAccount) -> None:
        archive_id = ""
        if "move" in self.plan.mix:
            archive_id = await create_archive(self.connection, account)
        self.models[account.id] = ExpectedAccount(account, archive_id)
        await super().add_account(account)

    async def read(self) -> int:
        model = self._choose_model()
        return await self.download(model, model.choose_message())

    async def deliver_to(
        self, account: LoadAccount, options: common_pb2.WriteOptions | None = None
    ) -> tuple[int, str]:
        model = self.models[account.id]
        expected, raw = self._compose(model)
        await self._deliver_expected(model, expected, raw, options)
        return len(raw), model.state

    async def send(self) -> int:
        sender = random.choice(self.accounts)
        recipient = random.choice(self.accounts)
        sent_number = self.models[sender.id].add_sent().position.number
        inbox_number = self.models[recipient.id].add_received().position.number
        raw = self._messages.build(recipient.id, inbox_number, sender.id, sent_number)
        raw = messages.add_search_term(raw, inbox_number)
        await self._submit(sender, sent_number, raw)
        recipient.inbox.acknowledge(inbox_number)
        return len(raw)

    async def receive_attachment(self) -> int:
        model = self._choose_model()
        expected, raw = self._compose(model)
        expected.has_attachment = True
        raw = messages.add_attachment(raw, random.choice(self._attachments))
        await self._deliver_expected(model, expected, raw, self._write_options)
        return len(raw)

    async def receive_reply(self) -> int:
        model = self._choose_model()
        parent = model.choose_message()
        assert parent.thread is not None
        expected, raw = self._compose(model)
        ancestors = (parent.thread.first_number, parent.position.number)
        raw = messages.add_references(raw, model.account.id, ancestors)
        # If the thread is deleted before the reply arrives, the reply may start a new one.
        expected.thread = None
        await self._deliver_expected(model, expected, raw, self._write_options)
        if not parent.may_be_deleted:
            expected.thread = parent.thread
        return len(raw)

    async def move(self) -> int:
        """Move a message from the INBOX to the archive, or back."""
        model = self._choose_model()
        account = model.account
        async with model.lock:
            expected = model.choose_message()
            is_archived = expected.mailbox_id == model.archive_id
            request = message_service_pb2.MoveMessagesRequest(
                account_id=account.id,
                request_id=request_ids.next(),
                write_options=account.write_options,
                source_mailbox_id=expected.mailbox_id,
            )
            request.messages.ids.ids.append(expected.id)
            request.target.mailbox_id = account.inbox_id if is_archived else model.archive_id
            expected.mailbox_id = ""
            response = await self._call_for(
                account, lambda stubs: stubs.messages.MoveMessages(request, timeout=self.deadline_s)
            )
            self._check_level(response.served)
            model.observe_state(response.state)
            expected.mailbox_id = request.target.mailbox_id
            if response.not_found_ids:
                model.report("misplaced", expected.id)
        return 0

    async def delete(self) -> int:
        """List and check the oldest messages of an account, and expunge them."""
        model = self._choose_model()
        account = model.account
        async with model.lock:
            listed = await self._list_oldest(model)
            oldest = list(filter(None, map(model.check_listed, listed)))
            if not oldest:
                raise NoSuitableMessageError
            request = message_service_pb2.ExpungeMessagesRequest(
                account_id=account.id,
                request_id=request_ids.next(),
                write_options=account.write_options,
            )
            for expected in oldest:
                expected.may_be_deleted = True
                request.messages.ids.ids.append(expected.id)
            response = await self._call_for(
                account,
                lambda stubs: stubs.messages.ExpungeMessages(request, timeout=self.deadline_s),
            )
            self._check_level(response.served)
            model.observe_state(response.state)
            for expected in oldest:
                del model.messages[expected.position]
        return 0

    async def synchronize(self) -> int:
        await self.update_cache(self._choose_model())
        return 0

    async def search_body(self) -> int:
        """Search for the term of one message."""
        model = self._choose_model()
        expected = model.choose_message()
        number = expected.position.number
        is_found = False
        async for hit in self.find_text(model, messages.format_search_term(number)):
            if hit.id == expected.id:
                is_found = True
            elif parse_number(hit.derived.envelope.subject, "inbox") != number:
                model.report("wrong_search_results", hit.id)
        if not is_found and not expected.may_be_deleted:
            model.report("wrong_search_results", expected.id)
        return 0

    async def download(self, model: ExpectedAccount, expected: ExpectedMessage) -> int:
        """Read a message, compare it with what was delivered, and return its size."""
        request = blob_pb2.GetBlobRequest(
            account_id=model.account.id,
            read_options=model.build_read_options(),
            message_id=expected.id,
        )
        try:
            raw = await self._call_for(model.account, partial(self._fetch, request))
        except errors.MessageNotFoundError, errors.BlobNotFoundError:
            if expected.may_be_deleted:
                return 0
            raise
        model.check_content(expected, raw)
        return len(raw)

    async def update_cache(self, model: ExpectedAccount) -> None:
        await model.cache.update(partial(self._list_changes, model))

    async def find_text(
        self, model: ExpectedAccount, text: str
    ) -> AsyncIterator[message_pb2.Message]:
        """Yield the messages of an account whose bodies contain a text."""
        request = search_pb2.SearchMessagesRequest(page_size=_PAGE_MESSAGES_MAX)
        request.filter.text.field = search_pb2.TEXT_FIELD_BODY
        request.filter.text.value = text
        while True:
            page = await self._search_next_page(model, request)
            for message in page.messages:
                yield message
            if not page.next_page_token:
                return

    def _choose_model(self) -> ExpectedAccount:
        return self.models[random.choice(self.accounts).id]

    def _choose_known(self) -> KnownMessage:
        model = self._choose_model()
        return KnownMessage(model.account, model.choose_message().id, model.state)

    def _compose(self, model: ExpectedAccount) -> tuple[ExpectedMessage, bytes]:
        expected = model.add_received()
        number = expected.position.number
        raw = self._messages.build(model.account.id, number)
        return expected, messages.add_search_term(raw, number)

    async def _deliver_expected(
        self,
        model: ExpectedAccount,
        expected: ExpectedMessage,
        raw: bytes,
        options: common_pb2.WriteOptions | None,
    ) -> None:
        expected.checksum = zlib.crc32(raw)
        stored = await self._store(model.account, expected.position.number, raw, options)
        model.observe_state(stored.state)
        model.identify(expected, stored.id)

    async def _list_oldest(self, model: ExpectedAccount) -> list[message_pb2.Message]:
        count = min(_PAGE_MESSAGES_MAX, math.ceil(_DELETED_SHARE * len(model.messages)))
        request = search_pb2.SearchMessagesRequest(sort=[_OLDEST_FIRST], page_size=max(1, count))
        while True:
            page = await self._search_next_page(model, request)
            if page.messages or not page.next_page_token:
                return list(page.messages)

    async def _search_next_page(
        self, model: ExpectedAccount, request: search_pb2.SearchMessagesRequest
    ) -> search_pb2.SearchMessagesResponse:
        """Return a page of envelopes from an account, and advance the page token of `request`."""
        request.account_id = model.account.id
        request.read_options.CopyFrom(model.build_read_options())
        request.view = message_pb2.MESSAGE_VIEW_ENVELOPE
        page = await self._call_for(
            model.account,
            lambda stubs: stubs.messages.SearchMessages(request, timeout=self.deadline_s),
        )
        self._check_level(page.served)
        model.observe_state(page.state)
        request.page_token = page.next_page_token
        return page

    async def _list_changes(
        self, model: ExpectedAccount, since_state: str
    ) -> change_pb2.ListChangesResponse:
        request = change_pb2.ListChangesRequest(
            account_id=model.account.id,
            read_options=model.build_read_options(),
            since_state=since_state,
            types=[common_pb2.OBJECT_TYPE_MESSAGE],
        )
        page = await self._call_for(
            model.account,
            lambda stubs: stubs.messages.ListChanges(request, timeout=self.deadline_s),
        )
        self._check_level(page.served)
        model.observe_state(page.state)
        return page
