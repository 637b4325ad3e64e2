"""Recipients that only a login back end knows, in LMTP and in Postfix's tables."""

from __future__ import annotations

import asyncio

import pytest

from login_gateway import run_login_gateway
from login_hook import HOOK_PASSWORD
from mailraft.client import errors
from mailraft.gateway.auth import recipients
from mailraft.gateway.auth.logins import LoginOptions
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.wire import limits
from mailraft.wire.addresses import MailAddress


@pytest.fixture
async def gateway(store, hook):
    """Yield a gateway that asks the hook about example.org and example.net."""
    options = LoginOptions(["store", hook.create_backend()], ["admin"], "*", ["example.net"])
    async with run_login_gateway(store, options) as running:
        yield running


async def count_messages(store, account_id):
    """Return the number of messages in an account."""
    return (await store.get_account(account_id)).usage.messages


async def check_policy(gateway, recipient):
    """Return the reply of the quota policy for a recipient."""
    async with gateway.connect("postfix_policy") as (reader, writer):
        writer.write(f"recipient={recipient}\nsize=1000\n\n".encode())
        return (await reader.readline()).decode().strip()


async def test_only_a_delivery_creates_the_account(store, hook, gateway):
    """Lookups and RCPT create nothing. All addresses of a user and the login share one account."""
    hook.users["c.smith@example.org"] = "CAROL"
    assert await gateway.look_up("mailboxes", "Carol+x@example.org") == "OK Carol+x@example.org"
    assert await gateway.look_up("mailboxes", "nobody@example.org") == "NOTFOUND"
    assert await gateway.look_up("senders", "c.smith@example.org") == "OK carol"
    assert await check_policy(gateway, "carol@example.org") == "action=DUNNO"
    assert await gateway.deliver("carol@example.org", send_data=False) == 250
    assert await gateway.deliver("nobody@example.org") == 550
    with pytest.raises(errors.AccountNotFoundError):
        await store.get_account("carol")
    addresses = ("carol@example.org", "C.Smith@example.org", "carol+x@example.org")
    assert await asyncio.gather(*map(gateway.deliver, addresses)) == [250] * 3
    assert await gateway.log_in("imap", "carol", HOOK_PASSWORD) == "ok"
    assert await count_messages(store, gateway.attempts[-1].account) == 3
    await store.update_account("carol", max_messages=3)
    assert (await check_policy(gateway, "c.smith@example.org")).startswith("action=552")


async def test_aliases_and_catch_alls(store, gateway):
    """A catch-all takes no mail of a back end's user, who can also be the target of an alias."""
    await store.set_alias("@example.org", ["alice"])
    await store.set_alias("team@example.org", ["alice", "carol"])
    assert await gateway.look_up("aliases", "carol@example.org") == "NOTFOUND"
    assert await gateway.look_up("aliases", "nobody@example.org") == "OK alice@example.org"
    assert await gateway.look_up("senders", "team@example.org") == "OK alice, carol"
    assert await gateway.look_up("aliases", "team@example.org") == (
        "OK alice@example.org, carol@example.org"
    )
    for address in ("team@example.org", "carol@example.org"):
        assert await gateway.deliver(address) == 250
    assert [await count_messages(store, each) for each in ("alice", "carol")] == [1, 2]


@pytest.mark.parametrize("target", ["carol", "carol@example.org"])
async def test_a_recreated_user_inherits_no_alias(store, gateway, target):
    """A target that was meant for a deleted account is ignored even before the name is reused."""
    await store.create_account("carol")
    await store.set_alias("team@example.org", ["alice", target])
    await store.delete_account("carol")
    assert await gateway.look_up("aliases", "team@example.org") == "OK alice@example.org"
    assert await gateway.look_up("senders", "team@example.org") == "OK alice"
    assert await gateway.deliver("team@example.org") == 250
    with pytest.raises(errors.AccountNotFoundError):
        await store.get_account("carol")


async def test_an_outage_defers_only_unknown_local_addresses(store, hook, gateway):
    """Nothing bounces or goes to a catch-all during an outage, and other mail is not affected."""
    await store.set_alias("@example.org", ["alice"])
    await hook.stop()
    for table in ("mailboxes", "aliases", "senders"):
        reply = await gateway.look_up(table, "carol@example.org")
        assert reply.startswith("TEMP the login back end hook is unavailable")
        assert await gateway.look_up(table, "somebody@example.com") == "NOTFOUND"
    assert await check_policy(gateway, "carol@example.org") == "action=DUNNO"
    assert await gateway.deliver("carol@example.org") == 451
    assert await gateway.deliver("alice+x@example.org") == 250
    await hook.start()
    assert await gateway.deliver("carol@example.org") == 250
    assert await count_messages(store, "carol") == 1


async def test_further_domains_keep_the_full_address(store, hook, gateway):
    """A user in one of the further recipient domains is not the local user of the same name."""
    hook.users["alice@example.net"] = "alice@example.net"
    assert await gateway.deliver("alice@example.net") == 250
    assert [await count_messages(store, each) for each in ("alice", "alice@example.net")] == [0, 1]


def test_only_plain_addresses_of_served_domains_are_looked_up():
    """Each of the other addresses lacks one of the conditions."""
    lookups = recipients.ExternalRecipients([], ["example.org"], GatewayMetrics())
    longest = "x" * (limits.ALIAS_TARGET_MAX_BYTES - len("@example.org"))
    assert lookups.is_served(MailAddress(longest, "example.org"))
    assert not lookups.is_served(MailAddress("a", "example.net"))
    for local_part in ("", longest + "x", "a\0b", "a\nb"):
        assert not lookups.is_served(MailAddress(local_part, "example.org"))


async def test_a_master_user_can_create_the_account(hook, gateway):
    """A migration tool can log in as a user who has neither logged in nor received mail."""
    hook.users["admin"] = "admin"
    assert await gateway.log_in("imap", "carol*admin", HOOK_PASSWORD) == "ok"
    assert gateway.attempts[-1].user.account_id == "carol"


async def test_answers_are_cached_for_a_limited_time(hook, monkeypatch):
    """Both answers expire, and unknown addresses neither accumulate nor evict known ones."""
    monkeypatch.setattr(recipients, "CACHED_ADDRESSES_MAX", 2)
    backend, now_s = hook.create_backend(), 0.0
    cache = recipients.ExternalRecipients(
        [backend], ["example.org"], GatewayMetrics(), lambda: now_s
    )

    async def count_requests(*users):
        hook.requests.clear()
        for user in users:
            await cache.look_up(MailAddress(user, "example.org"))
        return len(hook.requests)

    try:
        assert await count_requests("carol", "CAROL", "a", "a") == 2
        assert await count_requests("b", "c", "a", "carol") == 3
        now_s += recipients.UNKNOWN_TTL_S + 1
        assert await count_requests("a", "carol") == 1
        now_s += recipients.KNOWN_TTL_S
        assert await count_requests("carol") == 1
    finally:
        await backend.close()
