"""Makes the everyday requests of each protocol in a cluster of a given size, and counts their work.

Each round has a new user, so that no cache of a session hides the work. Whatever depends on time
can only add to a count, so the result is the lowest count of the rounds.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from unittest import mock

import aiohttp

import background
import managesieve_client
from api_site import ApiSite
from imap_client import connect_client
from jmap_site import OPTIONS, JmapTestClient, format_basic, make_message
from login_gateway import LoginGateway
from mailraft.accounts.addresses import rename_guard
from mailraft.accounts.administration import accounts, groups
from mailraft.accounts.administration.context import AdminContext
from mailraft.accounts.domains import cache
from mailraft.accounts.logins import profile
from mailraft.accounts.shares import received
from mailraft.common import pacing
from mailraft.common.concurrency import run_concurrently
from mailraft.gateway.jmap.core import user as jmap_user
from mailraft.gateway.outgoing.smtp import SmtpRelay
from mailraft.gateway.pop3.settings import Pop3Options
from mailraft.gateway.queue import attempt
from mailraft.gateway.queue.attempt import EntryProcessor
from mailraft.passwords.hashes import hash_password
from mailraft.v1.search_pb2 import TEXT_FIELD_BODY, MessageFilter, TextMatch
from managesieve_client import PASSWORD
from pop3_client import connect_pop3
from request_work import count_work
from scripted_relay import run_relay
from site_builder import ANY_PORT
from web_site import WEB_KEY, WebVisitor

USERS = ("anna", "ben", "cleo")
REMOTE = "zoe@remote.test"
_LISTENERS = ("imap", "lmtp", "managesieve", "postfix_maps", "postfix_policy", "postfix_sasl")
# These tasks read every shard at intervals, however many requests there are.
_POLLS = ("controller", "push subscription poll", "* queue poll")
# On a slow machine, the end of these durations would change the counts.
_DURATIONS = (
    (attempt, "_STORE_TIME_MAX_AGE_S"),
    (cache, "MAX_AGE_S"),
    (pacing, "TIME_SLICE_S"),
    (profile, "STEP_TIMEOUT_S"),
    (received, "GROUP_DEADLINE_S"),
    (received, "NO_PUBLIC_SHARES_TTL_S"),
    (rename_guard, "DOMAIN_INTENT_MAX_AGE_S"),
    (jmap_user, "_SHARES_TIMEOUT_S"),
)


class EverydayRequests:
    """The requests of a user who has an alias, a group and a team. Each public method is one."""

    def __init__(self, site, mail, http, name):
        self._mail = mail
        self._name = name
        self._alias = f"to.{name}"
        self._ports = site.gateways[0].ports
        self._postfix = LoginGateway(addresses=site.addresses)
        self._web = WebVisitor(http, site.addresses["web"])
        self._jmap = JmapTestClient(http, f"http://{site.addresses['jmap']}", name)
        self._jmap.authorization = format_basic(name, PASSWORD)
        self._identity_id = ""

    async def api_login(self):
        user = (await self._mail.log_in(self._name, PASSWORD)).user
        assert not user.incomplete
        assert len(user.sender_addresses) == 3

    async def api_login_without_profile(self):
        await self._mail.log_in(self._name, PASSWORD, omit_profile=True)

    async def api_delivery(self):
        [result] = await self._mail.deliver_to_addresses(make_message("lunch"), self._alias)
        assert result.destinations

    async def lmtp_delivery(self):
        assert await self._postfix.deliver(self._name) == 250
        assert await self._postfix.deliver(self._alias.upper()) == 250
        assert await self._postfix.deliver(f"not.{self._name}") == 550

    async def postfix_delivery(self):
        assert (await self._postfix.look_up("aliases", self._alias)).startswith("OK")
        await self._query_policy("protocol_state=RCPT", f"recipient={self._alias}")

    async def postfix_login(self):
        assert await self._postfix.log_in("postfix_sasl", self._name, PASSWORD) == "ok"

    async def postfix_send(self):
        assert await self._postfix.look_up("senders", self._alias) == f"OK {self._name}"
        await self._query_policy("protocol_state=END-OF-MESSAGE", f"sasl_username={self._name}")

    async def api_first_screen(self):
        await self._mail.list_mailboxes(self._name)
        await self._mail.query_messages(self._name)

    async def api_search(self):
        only = MessageFilter(text=TextMatch(field=TEXT_FIELD_BODY, value="lunch"))
        assert (await self._mail.search_messages(self._name, only)).messages

    async def api_send(self):
        raw = f"From: {self._alias}\r\nTo: {REMOTE}\r\n\r\nHello\r\n".encode()
        async with _wait_for_transmission():
            await self._mail.send(self._name, raw)

    async def jmap_login(self):
        await self._jmap.connect()

    async def jmap_first_screen(self):
        identities = (await self._jmap.call("Identity/get"))["list"]
        [self._identity_id] = [each["id"] for each in identities if each["email"] == self._name]
        inbox = {"inMailbox": self._jmap.mailboxes["inbox"]}
        found = await self._jmap.call("Email/query", filter=inbox)
        await self._jmap.call("Email/get", ids=found["ids"])

    async def jmap_search(self):
        assert (await self._jmap.call("Email/query", filter={"text": "lunch"}))["ids"]

    async def jmap_send(self):
        draft = await self._jmap.create("Email", self._jmap.make_draft())
        submission = {"identityId": self._identity_id, "emailId": draft["id"]}
        async with _wait_for_transmission():
            assert "id" in await self._jmap.create("EmailSubmission", submission)

    async def web_login_and_first_screen(self):
        assert (await self._web.post("/login", name=self._name, password=PASSWORD)).status == 303
        assert (await self._web.get("/account/overview")).status == 200

    async def pop3_login_and_first_screen(self):
        async with connect_pop3(self._ports["pop3"], self._name) as pop3:
            assert await pop3.list_uidls()

    async def managesieve_login_and_first_screen(self):
        async with managesieve_client.connect(self._ports["managesieve"], self._name) as sieve:
            await sieve.ok("LISTSCRIPTS")

    async def imap_login_first_screen_and_search(self):
        async with connect_client(self._ports["imap"], self._name) as imap:
            await imap.ok('LIST "" *')
            await imap.ok("SELECT INBOX")
            await imap.ok("FETCH 1:* (FLAGS ENVELOPE)")
            await imap.ok("SEARCH BODY lunch")

    async def _query_policy(self, *attributes):
        async with self._postfix.connect("postfix_policy") as (reader, writer):
            writer.write("\n".join(("request=smtpd_access_policy", *attributes, "\n")).encode())
            assert await reader.readline() == b"action=DUNNO\n"


REQUESTS = [name for name in vars(EverydayRequests) if not name.startswith("_")]


async def measure_requests(directory: Path, shards: int, others: int) -> dict[str, Counter[str]]:
    """Return the work of each request beside a number of other accounts, each with an alias."""
    lowest = {}
    async with _run_site(directory, shards, others) as site, aiohttp.ClientSession() as http:
        mail = site.connect()
        for user in USERS:
            name = f"{user}@example.org"
            await mail.log_in(name, PASSWORD)  # The first login creates the default mailboxes.
            requests = EverydayRequests(site, mail, http, name)
            for request in REQUESTS:
                with count_work() as counts:
                    await getattr(requests, request)()
                lowest[request] = lowest.get(request, counts) & counts
    for request, counts in lowest.items():
        print(f"{shards} shards, {others} other accounts, {request}: {dict(counts)}")
    return lowest


def find_growth(small, large) -> dict[str, Counter[str]]:
    """Return the work that the requests do only in the larger of two measured clusters."""
    return {each: growth for each in REQUESTS if (growth := large[each] - small[each])}


@asynccontextmanager
async def _run_site(directory, shards, others):
    async with AsyncExitStack() as stack:
        unpaused = tuple(each for each in background.NEVER_PAUSED if each not in _POLLS)
        stack.enter_context(mock.patch.object(background, "NEVER_PAUSED", unpaused))
        stack.enter_context(background.pause_tasks())
        directory.mkdir()
        relay = await stack.enter_async_context(run_relay())
        # The indexer would read each new message during some later request.
        site = ApiSite(directory, shards=shards, search_index=False)
        await stack.enter_async_context(site)
        await site.running[1]._node.name_pointers.run_round()
        await _create_accounts(site.connect(), others)
        for module, name in _DURATIONS:
            stack.enter_context(mock.patch.object(module, name, 600))
        await site.start_gateway(
            **dict.fromkeys(_LISTENERS, ANY_PORT),
            domains=["example.org"],
            plain_login=True,
            managesieve_plain_login=True,
            default_mailboxes=True,
            pop3=Pop3Options(ANY_PORT, plain_login=True),
            jmap=OPTIONS,
            smtp_relay=SmtpRelay(relay.address),
        )
        web = await site.start_web_server(key=WEB_KEY)
        site.addresses["web"] = web.services.options.url
        yield site


async def _create_accounts(mail, others):
    async def create(name):
        await mail.create_account(name)
        await mail.set_alias(f"to.{name}", [name])

    context = AdminContext.for_operator(mail)
    password_hash = hash_password(PASSWORD)
    for user in USERS:
        name = f"{user}@example.org"
        await create(name)
        await mail.set_password(name, password_hash)
        await groups.create_group(context, f"staff.{name}", [name])
        await accounts.create_team(context, f"team.{name}", [f"group:staff.{name}"])
    # An index would most likely confuse the users with these accounts.
    names = [
        pattern.format(user, number)
        for number in range(others)
        for user in USERS
        for pattern in ("{}.{}@example.org", "{}@tenant{}.example")
    ]
    await run_concurrently((partial(create, each) for each in names[:others]), 16)


@asynccontextmanager
async def _wait_for_transmission():
    statuses = asyncio.Queue()
    process = EntryProcessor.process

    async def record(*arguments):
        outcome = await process(*arguments)
        if outcome is not None:
            statuses.put_nowait(outcome.status)
        return outcome

    with mock.patch.object(EntryProcessor, "process", record):
        yield
        assert await statuses.get() == "done"
