"""One person has one account, whichever back end, address or token identifies that person."""

from __future__ import annotations

from itertools import permutations

import pytest

from login_gateway import run_login_gateway
from login_hook import HOOK_PASSWORD
from mailraft.accounts.addresses.delimiter import RecipientDelimiter
from mailraft.accounts.addresses.directory import with_forwarding
from mailraft.accounts.renaming.account import rename_account
from mailraft.gateway.auth.authenticator import (
    Accepted,
    Authenticator,
    BackendUnavailableError,
    Refusal,
    SecretKind,
)
from mailraft.gateway.auth.logins import LoginOptions
from managesieve_client import PASSWORD, PASSWORD_HASH


class FakeDirectory(Authenticator):
    """Behaves like an LDAP directory that names its users by `uid`. Each password is "right"."""

    name, timeout_s, knows_recipients, knows_login_names = "directory", 60.0, True, True

    def __init__(self):
        self.users, self.is_down = {"bstone": ["bea.stone@example.org", "bea@example.org"]}, False

    async def authenticate(self, request):
        name = await self.find_login_name(request.name)
        return Accepted(name) if name and request.secret == "right" else Refusal.REJECTED  # noqa: S105

    async def find_recipients(self, address):
        if self.is_down:
            raise BackendUnavailableError("down")
        return [uid for uid, addresses in self.users.items() if address.lower() in addresses]

    async def find_login_name(self, login_name):
        names = await self.find_recipients(login_name)
        return login_name.lower() if login_name.lower() in self.users else next(iter(names), None)

    async def list_addresses(self, name):
        return self.users.get(name.lower())


class FakeProvider(Authenticator):
    """Accepts every token, which is the name of its user."""

    name, timeout_s, secret_kind = "provider", 60.0, SecretKind.TOKEN

    async def authenticate(self, request):
        return Accepted(request.secret)


@pytest.fixture
async def store(store):
    """Return the store, with a password for alice whose hash is quick to check."""
    await store.set_password("alice", PASSWORD_HASH)
    return store


@pytest.fixture
def directory():
    """Return a directory in which bstone has two addresses."""
    return FakeDirectory()


@pytest.fixture
async def gateway(store, directory):
    """Yield a gateway with the directory, the store and a provider of tokens."""
    options = LoginOptions([directory, "store", FakeProvider()], ["alice"])
    async with run_login_gateway(store, options) as running:
        yield running


async def open_with_token(gateway, name, user=None):
    """Return the account that a token opens, or the kind of failure."""
    response = f"user={name if user is None else user}\1auth=Bearer {name}\1\1"
    result = await gateway.authenticate("imap", "XOAUTH2", response)
    return gateway.attempts[-1].account if result == "ok" else result


async def open_with_password(gateway, name, password="right"):  # noqa: S107
    """Return the account that a password opens, or the kind of failure."""
    result = await gateway.log_in("imap", name, password)
    return gateway.attempts[-1].account if result == "ok" else result


async def count_messages(store):
    """Return the number of messages in each account other than alice, who always exists."""
    counts = {each.account_id: each.usage.messages async for each in store.list_accounts()}
    assert counts.pop("alice") == 0
    return counts


@pytest.mark.parametrize("order", ["tpd", "pdt", "dtp"])
async def test_the_first_contact_does_not_matter(store, gateway, order):
    """A token, a password and a delivery reach one account, with every address and spelling."""
    for step in order:
        for address in ("Bea.Stone@Example.org", "bea@example.org"):
            if step == "t":
                assert await open_with_token(gateway, address) == "bstone"
            elif step == "p":
                assert await open_with_password(gateway, address) == "bstone"
            else:
                assert await gateway.deliver(address) == 250
    assert await open_with_token(gateway, "BStone", "bea@example.org") == "bstone"
    assert await open_with_token(gateway, "bea@example.org", "bstone") == "bstone"
    assert await open_with_token(gateway, "bea@example.org", "alice") == "failed"
    await store.set_password("bstone", PASSWORD_HASH)
    assert await open_with_password(gateway, "bea@example.org", PASSWORD) == "bstone"
    assert await count_messages(store) == {"bstone": 2}


async def test_an_outage_creates_no_second_account(store, directory, gateway):
    """A token waits for the directory, while the passwords in the store continue to work."""
    directory.is_down = True
    assert await open_with_token(gateway, "bea@example.org") == "temporary"
    assert await open_with_password(gateway, "alice@example.org", PASSWORD) == "alice"
    assert await count_messages(store) == {}
    directory.is_down = False
    assert await open_with_token(gateway, "bea@example.org") == "bstone"


@pytest.mark.parametrize("order", list(permutations(["bea", "bstone"])))
async def test_a_new_account_takes_no_address_of_another_user(store, directory, gateway, order):
    """The user `bea` neither receives nor can send as bea@example.org, which belongs to bstone."""
    directory.users["bea"] = ["b.jones@example.org"]
    accounts = {"bea": "bea@login.invalid", "bstone": "bstone"}
    for name in order:
        assert await open_with_password(gateway, name) == accounts[name]
    for address, name in (("bea@example.org", "bstone"), ("b.jones@example.org", "bea")):
        assert await gateway.deliver(address) == 250
        assert await open_with_token(gateway, address) == accounts[name]
        assert await gateway.look_up("senders", address) == f"OK {accounts[name]}"
    assert await open_with_password(gateway, "bea*alice", PASSWORD) == accounts["bea"]
    assert await open_with_token(gateway, accounts["bea"]) == "temporary"
    assert await count_messages(store) == dict.fromkeys(accounts.values(), 1)
    directory.users["bstone"].remove("bea@example.org")
    assert await open_with_token(gateway, "bea@example.org") == "temporary"
    assert await open_with_password(gateway, "bea") == accounts["bea"]


async def test_a_token_never_opens_the_account_of_another_person(store, directory, gateway):
    """An account's name, a shared address or a similar spelling does not prove who somebody is."""
    directory.users |= {"bea": ["b.jones@example.org"], "bob": ["robert@example.org"]}
    for name in ("bea", "bob"):
        await store.create_account(name)
    assert await open_with_token(gateway, "bea@example.org") == "bstone"
    directory.users["bstone"] += ["alice@example.org", "team@example.org"]
    directory.users["bob"].append("team@example.org")
    for name in ("bob", "alice", "team", "bea.stone+x", '"bea.stone"', "\uff42ea.stone"):
        assert await open_with_token(gateway, f"{name}@example.org") == "temporary", name
    assert await open_with_token(gateway, "bea.stone") == "temporary"
    assert await open_with_token(gateway, "bstone@example.com") == "failed"
    assert set(await count_messages(store)) == {"bea", "bob", "bstone"}


async def test_a_token_follows_a_reassigned_address_at_once(directory, gateway):
    """The cache of recipients does not give the new owner of an address the previous account."""
    assert await open_with_token(gateway, "bea@example.org") == "bstone"
    directory.users["bnew"] = [directory.users["bstone"].pop()]
    assert await open_with_token(gateway, "bea@example.org") == "bnew"


async def test_an_account_named_after_the_address_gets_no_twin(store, gateway, caplog):
    """No second account is created beside the one that already receives the user's mail."""
    await store.create_account("Bea.Stone")
    assert await open_with_token(gateway, "bea.stone@example.org") == "Bea.Stone"
    assert await open_with_password(gateway, "bstone") == "temporary"
    assert await gateway.deliver("bea@example.org") == 451
    assert "rename it" in caplog.text
    assert await count_messages(store) == {"Bea.Stone": 0}


async def test_a_bare_name_finds_its_account_in_every_local_domain(store, directory):
    """The user `dan` gets the existing account dan@example.net instead of a second one."""
    directory.users["dan"] = []
    await store.create_account("dan@example.net")
    domains = ["example.org", "example.net"]
    async with run_login_gateway(store, LoginOptions([directory]), domains) as gateway:
        assert await open_with_password(gateway, "dan") == "dan@example.net"


async def test_two_backends_name_one_person_differently(store, directory, hook):
    """The back end that decides about deliveries also names the account, or none is created."""
    hook.users |= dict.fromkeys(("bea", "bea@example.org"), "Bea@example.org")
    async with run_login_gateway(
        store, LoginOptions([directory, hook.create_backend()])
    ) as gateway:
        directory.is_down = True
        assert await open_with_password(gateway, "bea", HOOK_PASSWORD) == "temporary"
        directory.is_down = False
        assert await open_with_password(gateway, "bea", HOOK_PASSWORD) == "bstone"
    await store.delete_account("bstone")
    async with run_login_gateway(
        store, LoginOptions([hook.create_backend(), directory])
    ) as gateway:
        assert await open_with_password(gateway, "bstone") == "temporary"
    assert await count_messages(store) == {}


async def test_a_token_reaches_the_user_of_a_hook(store, hook):
    """The hook decides who has a token's address, as it does for a delivery."""
    hook.users["c.smith@example.org"] = "carol"
    options = LoginOptions([FakeProvider(), hook.create_backend()])
    async with run_login_gateway(store, options) as gateway:
        assert await open_with_token(gateway, "C.Smith@example.org") == "carol"
        assert await open_with_password(gateway, "carol", HOOK_PASSWORD) == "carol"


async def test_a_shared_address_reaches_each_user(store, directory, gateway):
    """Every user who has an address receives its mail, which also follows their forwarding."""
    directory.users |= {name: ["team@example.org"] for name in ("team", "tom")}
    assert await gateway.look_up("aliases", "team@example.org") == "NOTFOUND"
    for address in ("team@example.org", "team+x@example.org"):
        assert await gateway.deliver(address) == 250
    assert await count_messages(store) == {"team@login.invalid": 2, "tom": 2}
    attributes = with_forwarding(await store.get_account("tom"), ["tom@example.com"])
    await store.update_account("tom", attributes=attributes)
    reply = await gateway.look_up("aliases", "team@example.org")
    assert reply == "OK team@example.org, tom@example.com"


async def test_an_extension_does_not_hide_a_user(store, directory):
    """With the delimiter `-`, the account alice does not take the mail of alice-maria."""
    directory.users["amaria"] = ["alice-maria@example.org"]
    options, delimiter = LoginOptions([directory]), RecipientDelimiter("-")
    async with run_login_gateway(store, options, recipient_delimiter=delimiter) as gateway:
        directory.is_down = True
        assert await gateway.deliver("alice-maria@example.org") == 451
        directory.is_down = False
        assert await gateway.deliver("alice-maria@example.org") == 250
    assert await count_messages(store) == {"amaria": 1}


async def test_an_old_name_opens_the_renamed_account(gateway, store):
    """Back ends that still return the name from before one or two renames open the same account."""
    assert await open_with_password(gateway, "bstone") == "bstone"
    assert await open_with_token(gateway, "carl@example.org") == "carl"
    for old, new in (("bstone", "bea.s"), ("carl", "carl.m"), ("carl.m", "carl.n")):
        await rename_account(store, old, new)
    assert await open_with_password(gateway, "bstone") == "bea.s"
    assert await open_with_token(gateway, "bea@example.org") == "bea.s"
    assert await open_with_token(gateway, "carl@example.org") == "carl.n"
    assert await open_with_token(gateway, "carl.m@example.org") == "carl.n"


async def test_a_reused_name_does_not_open_the_renamed_account(gateway, store):
    """A later owner of the old name never opens the account to which that name now forwards."""
    await store.create_account("carl")
    await rename_account(store, "carl", "carl.m")
    await store.delete_alias("carl")
    await store.create_account("carl")
    await store.delete_account("carl")
    await store.set_alias("carl", ["carl.m"])
    await store.set_alias("info", ["carl.m"])
    refusal = await open_with_token(gateway, "info@example.org")
    assert refusal != "carl.m"
    assert await open_with_token(gateway, "carl@example.org") == refusal
