"""The requests of the simulated users. Each is one RPC on a generated stub."""

from __future__ import annotations

import random
import secrets
from collections import Counter, deque
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, NamedTuple

from mailraft.client.ids import request_ids
from mailraft.cluster.loadtest.accounts import LoadAccount
from mailraft.cluster.loadtest.connection import RetryLimits, ServiceStubs, StubConnection
from mailraft.cluster.loadtest.messages import MessageFactory
from mailraft.cluster.loadtest.plan import LoadPlan, parse_write_level
from mailraft.v1 import (
    blob_pb2,
    common_pb2,
    delivery_pb2,
    identity_pb2,
    message_service_pb2,
    query_pb2,
    search_pb2,
    submission_pb2,
)
from mailraft.wire import errors

_LIST_ROWS: Final = 50
_SEARCH_ROWS: Final = 20
_KNOWN_MESSAGES_MAX: Final = 4096
_INBOX_THREADS: Final = query_pb2.MessageQuery(
    mailbox_role=common_pb2.MAILBOX_ROLE_INBOX, collapse_threads=True
)


class NoSuitableMessageError(Exception):
    """The chosen account has no message to which a request could apply."""


class KnownMessage(NamedTuple):
    """A message that was recently listed or received, and a state in which it exists."""

    account: LoadAccount
    id: str
    state: str


class MailWorkload:
    """Makes requests for random accounts. Each returns the size of the mail that it transferred."""

    def __init__(self, connection: StubConnection, plan: LoadPlan) -> None:
        self.connection = connection
        self.plan = plan
        self.accounts: list[LoadAccount] = []
        self.password = secrets.token_urlsafe(32)
        self.deadline_s = plan.deadline_s
        self.retries: Counter[str] = Counter()
        self.limits = RetryLimits(plan.retry_time_s, reasons=self.retries)
        self.unmet_levels = 0
        self.known: deque[KnownMessage] = deque(maxlen=_KNOWN_MESSAGES_MAX)
        self._messages = MessageFactory()
        self._write_options = parse_write_level(plan.write_level)
        self.search_filters = [
            search_pb2.MessageFilter(search=search_pb2.SearchString(text=f"subject:{topic}"))
            for topic in self._messages.topics
        ]
        self.requests: dict[str, Callable[[], Awaitable[int]]] = {
            "login": self.log_in,
            "list": self.list_inbox,
            "read": self.read,
            "search": self.search,
            "flag": self.flag,
            "receive": self.receive,
            "send": self.send,
        }

    async def add_account(self, account: LoadAccount) -> None:
        self.accounts.append(account)

    async def log_in(self) -> int:
        account = random.choice(self.accounts)
        request = identity_pb2.LogInRequest(name=account.id, password=self.password)
        await self.connection.call(
            lambda stubs: stubs.identity.LogIn(request, timeout=self.deadline_s), self.limits
        )
        return 0

    async def list_inbox(self) -> int:
        account = random.choice(self.accounts)
        request = query_pb2.QueryMessagesRequest(
            account_id=account.id,
            read_options=account.read_options,
            query=_INBOX_THREADS,
            limit=_LIST_ROWS,
        )
        page = await self._call_for(account, partial(self._query, request))
        self._check_level(page.served)
        if page.rows:
            row = random.choice(page.rows)
            self.known.append(KnownMessage(account, row.message.id, page.state))
        return 0

    async def read(self) -> int:
        account, message_id, state = self._choose_known()
        request = blob_pb2.GetBlobRequest(
            account_id=account.id, read_options=account.read_options, message_id=message_id
        )
        if self.plan.read_level:
            # At a weak level, a replica might not have the message yet.
            request.read_options.min_state = state
        return len(await self._call_for(account, partial(self._fetch, request)))

    async def search(self) -> int:
        account = random.choice(self.accounts)
        request = search_pb2.SearchMessagesRequest(
            account_id=account.id,
            read_options=account.read_options,
            filter=random.choice(self.search_filters),
            page_size=_SEARCH_ROWS,
        )
        await self._call_for(account, partial(self._search, request))
        return 0

    async def flag(self) -> int:
        account, message_id, _ = self._choose_known()
        request = message_service_pb2.ModifyKeywordsRequest(
            account_id=account.id,
            request_id=request_ids.next(),
            write_options=account.write_options,
            add=[random.choice(("$seen", "$flagged"))],
        )
        request.messages.ids.ids.append(message_id)
        state = await self._call_for(account, partial(self._modify, request))
        account.observe_write(state)
        return 0

    async def receive(self) -> int:
        size_bytes, _ = await self.deliver_to(random.choice(self.accounts), self._write_options)
        return size_bytes

    async def deliver_to(
        self, account: LoadAccount, options: common_pb2.WriteOptions | None = None
    ) -> tuple[int, str]:
        """Deliver a message, and return its size and the new state of the account."""
        number = account.inbox.allocate()
        raw = self._messages.build(account.id, number)
        stored = await self._store(account, number, raw, options)
        return len(raw), stored.state

    async def send(self) -> int:
        sender = random.choice(self.accounts)
        recipient = random.choice(self.accounts)
        sent_number = sender.sent.allocate()
        inbox_number = recipient.inbox.allocate()
        raw = self._messages.build(recipient.id, inbox_number, sender.id, sent_number)
        await self._submit(sender, sent_number, raw)
        recipient.inbox.acknowledge(inbox_number)
        return len(raw)

    def _choose_known(self) -> KnownMessage:
        return random.choice(self.known)

    async def _store(
        self, account: LoadAccount, number: int, raw: bytes, options: common_pb2.WriteOptions | None
    ) -> KnownMessage:
        request = delivery_pb2.DeliverMessagesRequest(write_options=options)
        delivery = request.deliveries.add(request_id=request_ids.next())
        delivery.content.raw = raw
        delivery.recipients.add(account_id=account.id, incarnation=account.incarnation)
        message_id, state = await self._call_for(account, partial(self._deliver, request))
        account.inbox.acknowledge(number)
        account.observe_write(state)
        stored = KnownMessage(account, message_id, state)
        if message_id:  # A response at the level ACCEPTED has no ID.
            self.known.append(stored)
        return stored

    async def _submit(self, sender: LoadAccount, sent_number: int, raw: bytes) -> None:
        request = submission_pb2.SendMessageRequest(
            account_id=sender.id,
            request_id=request_ids.next(),
            write_options=sender.write_options,
            raw=raw,
        )
        response = await self.connection.call(
            lambda stubs: stubs.submissions.SendMessage(request, timeout=self.deadline_s),
            self.limits,
        )
        self._check_level(response.served)
        sender.sent.acknowledge(sent_number)
        sender.observe_write(response.state)

    async def _call_for[T](
        self, account: LoadAccount, attempt: Callable[[ServiceStubs], Awaitable[T]]
    ) -> T:
        leader_of = account.id if self.plan.calls_leaders else ""
        return await self.connection.call(attempt, self.limits, leader_of=leader_of)

    # Each of the following methods makes one attempt. ClientWorkload overrides them.

    async def _query(
        self, request: query_pb2.QueryMessagesRequest, stubs: ServiceStubs
    ) -> query_pb2.QueryMessagesResponse:
        return await stubs.queries.QueryMessages(request, timeout=self.deadline_s)

    async def _fetch(self, request: blob_pb2.GetBlobRequest, stubs: ServiceStubs) -> bytes:
        response = await stubs.blobs.GetBlob(request, timeout=self.deadline_s)
        self._check_level(response.served)
        return response.content.raw

    async def _search(self, request: search_pb2.SearchMessagesRequest, stubs: ServiceStubs) -> None:
        response = await stubs.messages.SearchMessages(request, timeout=self.deadline_s)
        self._check_level(response.served)

    async def _modify(
        self, request: message_service_pb2.ModifyKeywordsRequest, stubs: ServiceStubs
    ) -> str:
        response = await stubs.messages.ModifyKeywords(request, timeout=self.deadline_s)
        self._check_level(response.served)
        return response.state

    async def _deliver(
        self, request: delivery_pb2.DeliverMessagesRequest, stubs: ServiceStubs
    ) -> tuple[str, str]:
        response = await stubs.messages.DeliverMessages(request, timeout=self.deadline_s)
        result = response.results[0].recipients[0]
        if result.code:
            raise errors.by_reason(
                result.reason,
                result.message,
                code=result.code,
                retry_after_ms=result.retry_after_ms or None,
            )
        self._check_level(result.served)
        return result.message_id, result.state

    def _check_level(self, served: common_pb2.Served) -> None:
        if served.level_met == common_pb2.LEVEL_MET_NO:
            self.unmet_levels += 1
