"""Tests that SMTP submission, Sieve, forwarding and the API share the limit of an account."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from api_site import ApiSite, run_api_site
from filtered_mail import DELIVERED, SENDER, FilteringGateway, RecordingRelay, User, make_message
from mailraft.accounts.administration.authority import NO_AUTHORITY
from mailraft.accounts.administration.context import AdminContext
from mailraft.accounts.administration.errors import AuthorityLimitError
from mailraft.accounts.administration.forwarding import get_forwarding, set_forwarding
from mailraft.accounts.renaming.account import rename_account
from mailraft.accounts.scripts import out_of_office
from mailraft.accounts.submissions import limiter, limits, suppressions
from mailraft.client import AsyncClient, Consistency, DeleteDocument, PutDocument, errors
from mailraft.cluster.doctor.redaction import Redactor
from mailraft.cluster.ops.operator import AdminClient
from mailraft.cluster.ops.status import ClusterStatus
from mailraft.cluster.process.gateway import load_filter_options
from mailraft.cluster.process.settings import GatewaySettings
from mailraft.gateway.postfix.sending_limit import UNAVAILABLE_ACTION
from mailraft.node.common.limited_accounts import ACCOUNTS_MAX, ALARM_DURATION_S, LimitedAccounts
from mailraft.v1.admin_pb2 import GetClusterStatusResponse
from mailraft.v1.cluster_pb2 import LevelPolicy
from mailraft.v1.document_pb2 import Document
from mailraft.wire import feature_levels
from mailraft.wire.addresses import sasl_username
from mailraft.wire.credentials import Credentials
from mailraft.wire.submissions import LIMITS_DOCUMENT, SUPPRESSION_SWITCH
from native_comparison import lower_limit
from scripted_relay import wait_until

on_module_loop = pytest.mark.asyncio(loop_scope="module")
ACCEPTED = "DUNNO"
ARCHIVE = "archive@example.com"
REDIRECT = 'redirect "friend@example.com";'
NOTIFY = 'notify "mailto:a@example.com?cc=b@example.com";'
REQUIRE = 'require ["enotify", "reject", "vacation"];'
GLOBAL_SCRIPT = f"""
require ["copy", "enotify", "include", "reject", "vacation"];
if header :is "subject" "archived" {{ redirect :copy "{ARCHIVE}"; }}
if header :is "subject" "answered" {{ vacation "Thank you."; }}
if header :is "subject" "rejected" {{ reject "No."; }}
if header :is "subject" "included" {{ include :personal "extra"; notify "mailto:{ARCHIVE}"; }}
if header :is "subject" "repeated" {{ include :personal "archive"; redirect :copy "{ARCHIVE}"; }}
"""
_instances = itertools.count()


class LimitSite:
    """Two gateways, whose global script acts on the mail with certain subjects."""

    def __init__(self, api: ApiSite) -> None:
        self.api = api
        self.client = api.connect()
        self.relay = RecordingRelay()
        self.addresses: list[dict[str, str]] = []

    async def ask(self, name: str, recipients: int = 1, gateway: int = 0, **more: str) -> str:
        """Return the action for the policy request that Postfix makes after the data."""
        attributes = {
            "request": "smtpd_access_policy",
            "protocol_state": "END-OF-MESSAGE",
            "policy_context": "sending_limit",
            "sasl_username": sasl_username(name),
            "recipient_count": recipients,
            "instance": next(_instances),
            **more,
        }
        host, _, port = self.addresses[gateway]["postfix_policy"].rpartition(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        try:
            lines = "".join(f"{key}={value}\n" for key, value in attributes.items())
            writer.write(f"{lines}\n".encode())
            return (await reader.readline()).decode().strip().removeprefix("action=")
        finally:
            writer.close()

    async def deliver(self, message: bytes, user: User, gateway: int = 0) -> None:
        """Deliver a message over LMTP, which must accept it."""
        port = int(self.addresses[gateway]["lmtp"].rpartition(":")[2])
        lmtp = FilteringGateway(self.client, port, None)
        assert await lmtp.send(message, user.address) == [DELIVERED]

    async def submit(self, user: User, recipients: int = 1) -> None:
        """Schedule a message through the API."""
        to = [f"friend{number}@example.com" for number in range(recipients)]
        raw = f"From: {user.address}\r\n\r\nHello\r\n".encode()
        later = datetime.now(UTC) + timedelta(hours=1)
        await self.client.send(user.name, raw, rcpt_to=to, send_at=later)

    async def create_user(self, per_hour: int | None, script: str = "") -> User:
        """Create an account, with a limit unless that is None."""
        user = await User.create(self.client, script)
        if per_hour is not None:
            await limits.set_limits(self.client, user.name, {"per_hour": per_hour})
        return user

    async def receive_all(self, user: User) -> list[str]:
        """Return the recipients of all mail that has left since the last call."""
        await wait_until(user.has_empty_queue)
        sent = self.relay.sent
        return sorted(sent.get_nowait()[0].recipient for _ in range(sent.qsize()))

    async def log_in(self, user: User) -> AdminContext:
        """Return the context in which the web process acts for a user."""
        account = await self.client.get_account(user.name)
        return AdminContext(self.api.connect("web"), NO_AUTHORITY, user=account)

    async def read_count(self, name: str) -> int:
        """Return the recipients of the last hour."""
        found = await self.client.get_documents(
            name, [limits.USAGE_DOCUMENT], consistency=Consistency.LINEARIZABLE
        )
        usage = limits.SendingUsage(found.get(limits.USAGE_DOCUMENT), round(time.time() * 1000))
        return usage.count(limits.HOUR_MS)

    async def list_alarmed_accounts(self, alarm: str = "sending-limit") -> list[str]:
        """Return the accounts that the alarm names."""
        credentials = Credentials(self.api.certs, "admin")
        async with AdminClient(self.api.addresses["node"], credentials) as operator:
            alarms = {each.id: each.message for each in (await operator.status()).alarms}
        return alarms.get(alarm, "").partition(": ")[2].split(", ")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def site(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[LimitSite]:
    """Yield a running site."""
    directory: Path = tmp_path_factory.mktemp("limits")
    script = directory / "archive.sieve"
    script.write_text(GLOBAL_SCRIPT)
    settings = GatewaySettings(server="x:1", insecure=True, sieve_before=[script])
    async with run_api_site(directory, gateways=0) as api:
        running = LimitSite(api)
        for _ in range(2):
            await api.start_gateway(
                domains=["example.org"],
                lmtp="127.0.0.1:0",
                postfix_policy="127.0.0.1:0",
                smtp_relay=running.relay,
                filtering=load_filter_options(settings),
            )
            running.addresses.append(dict(api.addresses))
        yield running


@on_module_loop
async def test_all_mail_shares_one_count(site: LimitSite) -> None:
    """Each way of sending sees the others, and a redirect above the limit keeps the message."""
    user = await site.create_user(5, REDIRECT)
    await site.submit(user, 2)
    assert await site.ask(user.name, 2) == ACCEPTED
    assert (await site.ask(user.name, 2, gateway=1)).startswith("450 4.7.1 Sending limit: ")
    assert (await site.ask(user.name, 6)).startswith("554 5.7.1 ")
    await site.deliver(make_message(), user, gateway=1)
    assert (await site.relay.receive())[0].recipient == "friend@example.com"
    assert await user.count_messages() == {"Sent": 1}

    await site.deliver(make_message(), user)
    [kept] = await user.fetch()
    assert b"X-Sieve-Error" in kept
    assert "5 recipients per hour" in (await user.read_errors())[0]
    await wait_until(user.has_empty_queue)
    assert site.relay.sent.empty()
    with pytest.raises(errors.RateLimitedError):
        await site.submit(user)
    assert await site.read_count(user.name) == 5


@on_module_loop
async def test_concurrent_senders_get_exactly_the_limit(site: LimitSite) -> None:
    """Two gateways neither exceed the limit nor refuse mail below it."""
    user = await site.create_user(7)
    actions = await asyncio.gather(*(site.ask(user.name, gateway=n % 2) for n in range(12)))
    assert sorted(each[:5] for each in actions) == ["450 4"] * 5 + [ACCEPTED] * 7


@on_module_loop
async def test_concurrent_redirects_lose_no_mail(site: LimitSite) -> None:
    """No delivery is deferred, and each message is either redirected or kept."""
    user = await site.create_user(4, REDIRECT)
    await asyncio.gather(*(site.deliver(make_message(), user, n % 2) for n in range(10)))
    for _ in range(4):
        await site.relay.receive()
    assert await user.count_messages() == {"INBOX": 6}


@on_module_loop
async def test_a_retry_is_counted_once(site: LimitSite) -> None:
    """Another gateway recognizes a retry, even if the first attempt has used up the limit."""
    user = await site.create_user(3, REDIRECT)
    message = make_message()
    for gateway in (0, 1):
        await site.deliver(message, user, gateway)
    await site.relay.receive()
    for gateway in (0, 1):
        assert await site.ask(user.name, 2, gateway, instance="a.1", queue_id="Q") == ACCEPTED
    assert await site.read_count(user.name) == 3
    assert await site.ask(user.name, instance="a.2", queue_id="Q") != ACCEPTED


@on_module_loop
async def test_a_global_redirect_is_not_limited(site: LimitSite) -> None:
    """The administrator's archive gets its copy although the user may send nothing."""
    user = await site.create_user(0, REDIRECT)
    await site.deliver(make_message(subject="archived"), user)
    assert (await site.relay.receive())[0].recipient == ARCHIVE
    assert await user.count_messages() == {"INBOX": 1}


@on_module_loop
@pytest.mark.parametrize(
    ("script", "recipients"),
    [
        (f"{REQUIRE} {NOTIFY} discard;", ["a@example.com", "b@example.com"]),
        ('require "notify"; notify :options "a@example.com";', ["a@example.com"]),
        (f'{REQUIRE} vacation "Buy now."; discard;', [SENDER]),
        (f'{REQUIRE} reject "Buy now.";', [SENDER]),
        ("", [SENDER]),
    ],
    ids=["enotify", "notify", "vacation", "reject", "out-of-office"],
)
async def test_automatic_mail_is_limited(
    site: LimitSite, script: str, recipients: list[str]
) -> None:
    """Above the limit the message is kept, and a withheld reply starts no interval."""
    user = await site.create_user(0, script)
    if not script:
        reply = out_of_office.OutOfOfficeReply(is_enabled=True).encode()
        await site.client.write_documents(user.name, [PutDocument(out_of_office.DOCUMENT, reply)])
    await site.deliver(make_message(user.address), user)
    assert await site.receive_all(user) == []
    assert await user.count_messages() == {"INBOX": 1}
    assert "0 recipients per hour" in (await user.read_errors())[0]

    await limits.set_limits(site.client, user.name, {"per_hour": 5})
    await site.deliver(make_message(user.address), user)
    assert await site.receive_all(user) == recipients
    assert await site.read_count(user.name) == len(recipients)


@on_module_loop
async def test_a_notification_does_not_displace_a_redirect(site: LimitSite) -> None:
    """The actions that fit are executed, and a retry of the delivery counts none of them again."""
    user = await site.create_user(2, f'{REQUIRE} {NOTIFY} vacation "Away."; {REDIRECT}')
    await site.deliver(make_message(user.address), user)
    assert await site.receive_all(user) == [SENDER, "friend@example.com"]
    await limits.set_limits(site.client, user.name, {"per_hour": 20})
    message = make_message(user.address)
    for gateway in (0, 1):
        await site.deliver(message, user, gateway)
    assert await site.receive_all(user) == ["a@example.com", "b@example.com", "friend@example.com"]
    assert await site.read_count(user.name) == 5


@on_module_loop
async def test_a_rejected_message_is_not_kept_for_its_notification(site: LimitSite) -> None:
    """The report tells the sender that no copy was delivered."""
    user = await site.create_user(1, f'{REQUIRE} {NOTIFY} reject "No.";')
    await site.deliver(make_message(), user)
    assert await site.receive_all(user) == [SENDER]
    assert await user.count_messages() == {}


@on_module_loop
@pytest.mark.parametrize(
    ("subject", "recipient"),
    [("answered", SENDER), ("rejected", SENDER), ("included", ARCHIVE), ("repeated", ARCHIVE)],
)
async def test_global_automatic_mail_is_not_limited(
    site: LimitSite, subject: str, recipient: str
) -> None:
    """The exemption does not extend to a personal script that a global one includes."""
    user = await site.create_user(0, "keep;")
    await user.save(f"{REQUIRE} {NOTIFY} {REDIRECT}", "extra")
    await user.save(f'redirect "{ARCHIVE}";', "archive")
    await site.deliver(make_message(user.address, subject=subject), user)
    assert await site.receive_all(user) == [recipient]


@on_module_loop
async def test_new_forwarding_addresses_are_counted(site: LimitSite) -> None:
    """A user cannot exchange them without a limit, but can remove them. An admin is exempt."""
    user = await site.create_user(3)
    own = await site.log_in(user)
    a, b, c, d = (f"{each}@example.com" for each in "abcd")
    await set_forwarding(own, user.name, [a, b])
    await set_forwarding(own, user.name, [b, c])
    with pytest.raises(AuthorityLimitError, match="3 recipients per hour"):
        await set_forwarding(own, user.name, [d])
    assert (await get_forwarding(own, user.name)).targets == (b, c)
    await set_forwarding(own, user.name, [c], keep_copy=False)
    await set_forwarding(AdminContext.for_operator(site.client), user.name, [d])
    assert await site.read_count(user.name) == 3

    async def is_alarmed() -> bool:
        return user.name in await site.list_alarmed_accounts()

    await wait_until(is_alarmed)
    with pytest.raises(errors.MethodNotAllowedError):
        await limits.set_limits(own.client, user.name, {"per_hour": 100})


@on_module_loop
async def test_forwarding_works_during_an_upgrade(
    site: LimitSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The nodes and routers of 0.7.0 do not let the web process read a limit."""

    async def refuse(*_arguments: Any) -> None:
        raise errors.MethodNotAllowedError

    user = await site.create_user(0)
    own = await site.log_in(user)
    with monkeypatch.context() as patch:
        patch.setattr(feature_levels, "SHARED_SENDING_LIMITS", feature_levels.LEVEL + 1)
        await set_forwarding(own, user.name, ["a@example.com"])
    monkeypatch.setattr(limiter.SendingLimiter, "read_limits", refuse)
    await set_forwarding(own, user.name, ["b@example.com"])
    assert (await get_forwarding(own, user.name)).targets == ("b@example.com",)


@on_module_loop
async def test_defaults_and_earlier_limits_refuse_nothing(site: LimitSite) -> None:
    """Mail that 0.7.0 accepted is neither refused nor counted until a limit is set again."""
    user = await site.create_user(None, f'{REQUIRE} {NOTIFY} vacation "Away."; {REDIRECT}')
    assert await site.ask(user.name, 20_000) == ACCEPTED
    released = PutDocument(LIMITS_DOCUMENT, b'{"per_hour": 0, "per_day": null}')
    await site.client.write_documents(user.name, [released])
    assert await site.ask(user.name) == ACCEPTED
    await site.deliver(make_message(user.address), user)
    assert len(await site.receive_all(user)) == 4
    await set_forwarding(await site.log_in(user), user.name, ["home@example.com"])
    assert await site.read_count(user.name) == 0
    await limits.set_limits(site.client, user.name, {"per_hour": 0})
    assert (await site.ask(user.name)).startswith("554 ")


def test_the_limits_of_the_cluster_need_their_setting() -> None:
    """With the setting, an account's own limit takes precedence, and no default applies."""
    policy = LevelPolicy(send_recipients_per_hour=10)
    assert limits.SendingLimits().resolve_for_all_mail(policy) == {}
    policy.send_limits_all_mail = True
    assert limits.SendingLimits().resolve_for_all_mail(policy) == {limits.HOUR_MS: 10}
    assert limits.SendingLimits(per_hour=50).resolve_for_all_mail(policy) == {limits.HOUR_MS: 50}


@on_module_loop
async def test_other_requests_are_not_counted(site: LimitSite) -> None:
    """Only the end of a message from a known user counts, and only with the policy context."""
    user = await site.create_user(0)
    assert await site.ask("") == ACCEPTED
    assert await site.ask("nobody, at all") == ACCEPTED
    assert await site.ask(user.name, protocol_state="RCPT") == ACCEPTED
    assert await site.ask(user.name, policy_context="") == ACCEPTED
    assert await site.ask(user.name, recipient_count="-1") != ACCEPTED
    assert await site.ask(user.address) != ACCEPTED


@on_module_loop
async def test_a_rename_keeps_the_count(site: LimitSite) -> None:
    """A session that has logged in under the old name is counted for the renamed account."""
    user = await site.create_user(3)
    assert await site.ask(user.name, 2) == ACCEPTED
    await rename_account(site.client, user.name, "new, name", operator=site.client)
    assert await site.ask(user.name) == ACCEPTED
    assert (await site.ask("new, name")).startswith("450 ")


@on_module_loop
@pytest.mark.parametrize("behind_ms", [2 * limits.HOUR_MS, 2 * limits.DAY_MS])
async def test_a_clock_that_is_behind_resets_no_count(
    site: LimitSite, monkeypatch: pytest.MonkeyPatch, behind_ms: int
) -> None:
    """Such a gateway sees the counts of the others, and they see its counts."""
    user = await site.create_user(3)
    assert await site.ask(user.name) == ACCEPTED
    with monkeypatch.context() as patch:
        wrong_ms = round(time.time() * 1000) - behind_ms
        patch.setattr(limiter, "now_ms", lambda: wrong_ms)
        patch.setattr("mailraft.accounts.submissions.counting.now_ms", lambda: wrong_ms)
        assert await site.ask(user.name) == ACCEPTED
        await site.submit(user)
        assert await site.ask(user.name) != ACCEPTED
    assert await site.read_count(user.name) == 3


def test_a_write_from_the_far_future_blocks_no_account() -> None:
    """After the clock of a shard has been rewound, the gateway's own clock applies."""
    usage = Document(modified_time_ms=400 * limits.DAY_MS)
    assert limits.choose_counting_time_ms(usage, limits.DAY_MS) == limits.DAY_MS


@on_module_loop
@pytest.mark.parametrize("has_replica", [True, False])
async def test_mail_that_cannot_be_counted_is_deferred(
    site: LimitSite, monkeypatch: pytest.MonkeyPatch, has_replica: bool
) -> None:
    """Without a leader, only an account that is known to have no limit can send."""
    limited = await site.create_user(5)
    unlimited = await site.create_user(None)
    read = AsyncClient.get_documents

    async def read_without_leader(*arguments: Any, consistency: Consistency) -> Any:
        if consistency is not Consistency.LOCAL or not has_replica:
            raise errors.NoLeaderError
        return await read(*arguments, consistency=consistency)

    monkeypatch.setattr(AsyncClient, "get_documents", read_without_leader)
    assert await site.ask(limited.name) == UNAVAILABLE_ACTION
    assert await site.ask(unlimited.name) == (ACCEPTED if has_replica else UNAVAILABLE_ACTION)


@on_module_loop
async def test_the_alarm_names_the_accounts(site: LimitSite) -> None:
    """Each way of sending raises the alarm, but a limit that applies only to the API does not."""
    paced = await site.create_user(None)
    await site.submit(paced, 1_000)
    with pytest.raises(errors.RateLimitedError):
        await site.submit(paced)
    smtp, sieve, api = [await site.create_user(1, REDIRECT) for _ in range(3)]
    for user in (smtp, sieve, api):
        assert await site.ask(user.name) == ACCEPTED
    await site.ask(smtp.name)
    await site.deliver(make_message(), sieve)
    with pytest.raises(errors.RateLimitedError):
        await site.submit(api)

    async def names_all() -> bool:
        return {smtp.name, sieve.name, api.name} <= set(await site.list_alarmed_accounts())

    await wait_until(names_all)
    assert paced.name not in await site.list_alarmed_accounts()


def test_the_alarm_is_bounded_and_ends() -> None:
    """A node keeps the latest accounts for a limited time."""
    time_s = 0.0
    accounts = LimitedAccounts(lambda: time_s)
    names = [f"user{number}" for number in range(ACCOUNTS_MAX + 1)]
    for name in names:
        accounts.add(name)
    assert accounts.list_current() == names[1:]
    time_s += ALARM_DURATION_S
    assert accounts.list_current() == []


@pytest.mark.parametrize("alarm", ["sending-limit", "suppression-list-full"])
def test_a_debug_bundle_names_no_account(alarm: str) -> None:
    """The names in the alarm need not look like addresses."""
    status = {"alarms": [{"alarm": alarm, "message": "these accounts: anna, bob"}]}
    assert "anna" not in str(Redactor({}).redact_value(status))


@pytest.mark.parametrize(
    ("alarm", "health"), [("sending-limit", "OK"), ("suppression-list-full", "DEGRADED")]
)
def test_only_a_fault_degrades_the_cluster(alarm: str, health: str) -> None:
    """An enforced limit is no fault, whereas a full list loses addresses."""
    assert ClusterStatus(GetClusterStatusResponse(alarms=[{"id": alarm}])).health == health


@on_module_loop
@pytest.mark.slow
async def test_a_full_suppression_list_raises_an_alarm(
    site: LimitSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The alarm ends once the list has space, is turned off, or is deleted with its account."""
    names = [(await site.create_user(None)).name for _ in range(4)]
    entries = [suppressions.SuppressedAddress(f"{number}@remote.test") for number in range(5)]
    lower_limit(monkeypatch, "DOCUMENTS_PER_COLLECTION_MAX", 1)
    for name in names:
        await site.client.write_documents(name, [PutDocument(SUPPRESSION_SWITCH)])
        for entry in entries:
            await suppressions.add_if_enabled(site.client, name, [entry])

    async def has_names() -> bool:
        return await site.list_alarmed_accounts("suppression-list-full") == sorted(names)

    await wait_until(has_names)
    removals = [DeleteDocument(suppressions.format_name(each.address)) for each in entries]
    await site.client.write_documents(names.pop(), removals)
    await site.client.write_documents(names.pop(), [DeleteDocument(SUPPRESSION_SWITCH)])
    await site.client.delete_account(names.pop(), force=True)
    await wait_until(has_names)
