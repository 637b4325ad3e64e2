"""A store for tests of renames, with a model of Postfix and a way to interrupt a rename."""

from __future__ import annotations

import asyncio
import itertools
import math
from collections import Counter
from contextlib import asynccontextmanager
from contextvars import ContextVar

from imap_gateway import run_single_node
from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.accounts.renaming import protocol
from mailraft.accounts.renaming.intents import list_unfinished
from mailraft.client import AsyncClient
from mailraft.client.aio.base import ClientBase
from mailraft.wire import errors
from mailraft.wire.addresses import MailAddress, fold

DOMAINS = ("old.test", "new.test", "third.test")
_before_call = ContextVar("before_call", default=None)


class KilledError(BaseException):
    """The process that runs the rename no longer exists."""


class RenamedSite:
    """One node, and the resolver of one long-running gateway."""

    def __init__(self, client):
        self.client, self.resolver = client, AddressResolver(client, DOMAINS)
        self.expected, self.relayed, self._queue = Counter(), Counter(), []
        self._numbers = itertools.count()

    async def add(self, account, owner="", messages=0, **options):
        """Create an account with some messages, which `owner` must have in the end."""
        await self.client.create_account(account, **options)
        for _ in range(messages):
            await self.client.append(account, [self._create_mail([owner])])

    def _create_mail(self, owners):
        raw = f"Subject: {next(self._numbers)}\r\n\r\nText\r\n".encode()
        self.expected.update((raw, each) for each in owners)
        return raw

    async def send(self, address, *owners, queue=False):
        """Accept a mail as Postfix would. With `queue`, LMTP receives it only in `verify`."""
        try:
            assert await self.resolver.is_known(address), f"{address} is rejected"
            recipients = await self._expand(address)
        except errors.UnavailableError:
            return  # The sender's server keeps the mail.
        raw = self._create_mail(owners)
        for each in recipients:
            if MailAddress.parse(fold(each)).domain not in DOMAINS:
                self.relayed[raw, each] += 1
            elif queue or not await self._deliver(each, raw):
                self._queue.append((each, raw))

    async def _expand(self, address):
        found = set()
        for each in await self.resolver.expand_alias(address.lower()) or [address]:
            found |= {each} if each.lower() == address.lower() else await self._expand(each)
        return found

    async def _deliver(self, address, raw):
        try:
            recipients = await self.resolver.resolve(address)
            assert recipients, f"the mail for {address} bounces"
            for each in recipients.values():
                await self.client.deliver(raw, [each.account.account_id])
        except errors.UnavailableError, errors.OverloadedError:
            return False
        return True

    async def verify(self):
        """Assert that no rename is unfinished, and that each mail is with its owners only."""
        assert await list_unfinished(self.client) == []
        while self._queue:
            assert await self._deliver(*self._queue.pop())
        found = Counter(self.relayed)
        async for account in self.client.list_accounts():
            name = account.account_id
            for mailbox in await self.client.list_mailboxes(name):
                async for each in self.client.iter_messages(name, mailbox.id):
                    found[await self.client.fetch_body(name, each.id), name] += 1
        assert (found - self.expected, self.expected - found) == ({}, {})

    async def list_aliases(self):
        """Return the targets of all aliases by name."""
        return {each.name: list(each.targets) async for each in self.client.list_aliases()}


@asynccontextmanager
async def open_site(directory, monkeypatch, level=None):
    """Yield a site whose cluster is at the given feature level."""
    send = ClientBase._send

    async def intercept(self, request, *arguments, **options):
        if before_call := _before_call.get():
            token = _before_call.set(None)
            try:
                await before_call(request)
            finally:
                _before_call.reset(token)
        return await send(self, request, *arguments, **options)

    monkeypatch.setattr(ClientBase, "_send", intercept)
    # The number of catch-up rounds must not depend on the speed of the machine.
    monkeypatch.setattr(protocol, "SHORT_CATCH_UP_S", math.inf)
    async with (
        run_single_node(directory, level) as address,
        AsyncClient(address, insecure=True) as client,
    ):
        yield RenamedSite(client)


async def run_intercepted(operation, before_call):
    """Await an operation, and await `before_call(request)` before each of its calls."""
    token = _before_call.set(before_call)
    try:
        return await operation
    finally:
        _before_call.reset(token)


async def run_with_writes(operation, before_write):
    """Await an operation, and await `before_write(number)` before each of its writes."""
    numbers, lock = itertools.count(), asyncio.Lock()

    async def before_call(request):
        if hasattr(request, "write_options"):
            async with lock:
                await before_write(next(numbers))

    return await run_intercepted(operation, before_call)


async def run_until_killed(operation, writes):
    """Let an operation make this many writes, and return whether that was enough to finish it."""

    async def kill(number):
        if number >= writes:
            raise KilledError

    try:
        await run_with_writes(operation, kill)
    except KilledError:
        return False
    return True
