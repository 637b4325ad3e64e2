"""The order of login back ends, their outages, account creation and master users."""

from __future__ import annotations

import asyncio

import pytest

from imap_gateway import PASSWORD, log_in_with_password
from login_gateway import PROTOCOLS, run_login_gateway
from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.accounts.domains.records import DomainRecord
from mailraft.accounts.domains.table import DomainTable
from mailraft.client import errors
from mailraft.gateway.auth import calls, throttle
from mailraft.gateway.auth.authenticator import (
    Accepted,
    Authenticator,
    BackendUnavailableError,
    Refusal,
    SecretKind,
)
from mailraft.gateway.auth.identity import create_resolver
from mailraft.gateway.auth.logins import (
    AccountDisabledError,
    AuthenticationError,
    AuthorizationError,
    LoginCredentials,
    LoginManager,
    LoginOptions,
    LoginThrottledError,
)
from mailraft.gateway.auth.recipients import ExternalRecipients
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.wire.feature_levels import NAME_POINTERS
from mailraft.wire.server.account_scope import AccountScope
from waiting import wait_until

TOKEN_EXPIRY_MS = 2**43


class FakeDirectory(Authenticator):
    """Accepts the password "right" for every name, and returns the name as it was typed."""

    def __init__(self, name="directory"):
        self.name, self.calls, self.is_down, self.timeout_s = name, 0, False, 60.0
        self.responsive = asyncio.Event()
        self.responsive.set()

    async def authenticate(self, request):
        self.calls += 1
        await self.responsive.wait()
        if self.is_down:
            raise BackendUnavailableError("down")
        return Accepted(request.name) if request.secret == "right" else Refusal.REJECTED  # noqa: S105


def create_manager(store, *backends, **options):
    """Return a login manager for example.org whose failure counts do not decay."""
    addresses = AddressResolver(store, ["example.org"])
    return LoginManager(
        store, addresses, now=lambda: 0.0, options=LoginOptions(backends, **options)
    )


async def list_account_ids(store):
    """Return the ids of all accounts."""
    return sorted([each.account_id async for each in store.list_accounts()])


async def test_backends_are_asked_in_order(store):
    """The first back end that accepts ends the chain, and one that is not listed is not asked."""
    directory = FakeDirectory()
    logins = create_manager(store, "store", directory)
    by_store = await logins.log_in(LoginCredentials("alice", PASSWORD), "", "imap")
    assert (directory.calls, by_store.password_name) == (0, "")
    by_directory = await logins.log_in(LoginCredentials("alice", "right"), "", "imap")
    assert (by_directory[:2], by_directory.password_name) == (by_store[:2], None)
    with pytest.raises(AuthenticationError):
        await log_in_with_password(create_manager(store, directory), "alice", PASSWORD)


async def test_spellings_and_gateways_share_one_account(store, monkeypatch):
    """Concurrent first logins through several gateways create one account with a canonical id."""
    names = ("Carol", "carol@example.org", "CAROL@Example.ORG", "carol")
    all_ready, create_account = asyncio.Barrier(len(names)), store.create_account

    async def create_together(account_id, **options):
        await asyncio.wait_for(all_ready.wait(), 60)
        return await create_account(account_id, **options)

    monkeypatch.setattr(store, "create_account", create_together)
    users = await asyncio.gather(
        *(log_in_with_password(create_manager(store, FakeDirectory()), n, "right") for n in names)
    )
    assert len(set(users)) == 1
    assert await list_account_ids(store) == ["alice", "carol"]


async def test_a_user_gets_only_the_own_account(store):
    """Existing accounts are found, but an alias, an extension or a foreign domain leads to none."""
    await store.create_account("Dave@example.org")
    await store.set_alias("info@example.org", ["alice"])
    await store.set_alias("sales", ["alice"])
    logins = create_manager(store, FakeDirectory())
    for name, account_id in {
        "dave": "Dave@example.org",
        "alice@example.org": "alice",
        "alice@example.com": "alice@example.com",
        "nobody+x": "nobody+x",
        "alice@example.com@example.org": "alice@example.com@example.org",
    }.items():
        assert (await log_in_with_password(logins, name, "right"))[0] == account_id
    for name in ("info@example.org", "sales", "@example.org", "alice+x", "sales+x", '"alice"'):
        with pytest.raises(errors.UnavailableError, match="has returned"):
            await log_in_with_password(logins, name, "right")


@pytest.mark.parametrize("node", [NAME_POINTERS - 1], indirect=True)
async def test_an_outdated_name_index_creates_no_second_account(store, monkeypatch):
    """While the names cannot be listed, `dave` is not created, because `Dave` may exist."""
    logins = create_manager(store, FakeDirectory())
    await log_in_with_password(logins, "carol", "right")
    await store.create_account("Dave")

    def fail(**_):
        raise errors.UnavailableError

    monkeypatch.setattr(store, "list_accounts", fail)
    with pytest.raises(errors.UnavailableError):
        await log_in_with_password(logins, "dave", "right")


class FakeProvider(Authenticator):
    """Accepts every token, which is the name of its user."""

    name, secret_kind = "provider", SecretKind.TOKEN

    async def authenticate(self, request):
        return Accepted(request.secret, expire_time_ms=TOKEN_EXPIRY_MS)


async def test_a_token_creates_no_account_in_a_foreign_domain(store):
    """A guest of the OpenID provider gets no account, with which the guest could relay mail."""
    await store.create_account("erin@example.com")
    logins = create_manager(store, FakeProvider(), recipient_domains=["Example.NET"])

    async def log_in(name):
        return await logins.log_in(LoginCredentials("", name, kind=SecretKind.TOKEN), "", "imap")

    for name in ("carol@example.org", "dave@example.net", "erin@example.com"):
        assert (await log_in(name)).expire_time_ms == TOKEN_EXPIRY_MS
    with pytest.raises(AuthorizationError):
        await log_in("guest@example.com")
    assert "guest@example.com" not in await list_account_ids(store)


async def test_each_cause_alone_revokes_a_login(store):
    """A master login depends on both users, and on the master's privilege."""
    logins = create_manager(store, "store", FakeDirectory(), master_users=["admin"])
    alice = await logins.log_in(LoginCredentials("alice", PASSWORD), "", "imap")
    as_alice = await logins.log_in(LoginCredentials("alice*admin", "right"), "", "imap")
    only_alice = AccountScope(["alice"])
    assert not await logins.is_revoked(alice._replace(expire_time_ms=TOKEN_EXPIRY_MS), only_alice)
    assert not await logins.is_revoked(as_alice)
    assert await logins.is_revoked(alice._replace(expire_time_ms=1))
    assert await logins.is_revoked(alice, AccountScope(["admin"]))
    assert await logins.is_revoked(as_alice, only_alice)
    assert await create_manager(store, "store").is_revoked(as_alice)
    await store.delete_password("alice", "")
    assert (await logins.is_revoked(alice), await logins.is_revoked(as_alice)) == (True, False)
    await store.delete_account("admin")
    await store.create_account("admin")
    assert await logins.is_revoked(as_alice)


async def test_a_suspended_domain_admits_nobody(store):
    """No login creates an account there, not even that of a master user, and earlier ones end."""
    earlier = await create_manager(store, FakeDirectory()).log_in(
        LoginCredentials("ann@club.test", "right"), "", "imap"
    )
    table = DomainTable(records={"club.test": DomainRecord("club.test", suspended=True)})
    options = LoginOptions([FakeDirectory()], master_users=["admin"])
    logins = LoginManager(store, AddressResolver(store, table), options=options)
    for name in ("ann@club.test", "new@club.test", "ann@club.test*admin"):
        with pytest.raises(AccountDisabledError):
            await logins.log_in(LoginCredentials(name, "right"), "", "imap")
    with pytest.raises(AccountDisabledError):
        await logins.resolve("ann@club.test")
    assert await logins.is_revoked(earlier)
    assert "new@club.test" not in await list_account_ids(store)


async def test_a_user_without_an_account_is_resolved_by_a_backend(store, hook):
    """The account is created only for a user whom the back end knows, and within the scope."""
    backend = hook.create_backend()
    recipients = ExternalRecipients([backend], ["example.org"], GatewayMetrics())
    addresses = create_resolver(store, ["example.org"], recipients)
    logins = LoginManager(store, addresses, options=LoginOptions([backend]))
    try:
        for name, scope in (("nobody", AccountScope()), ("carol", AccountScope(["alice"]))):
            with pytest.raises(errors.AccountNotFoundError):
                await logins.resolve(f"{name}@example.org", scope)
        assert await list_account_ids(store) == ["alice"]
        assert (await logins.resolve("carol@example.org")).account_id == "carol"
        assert await logins.list_backend_addresses("nobody") == []
    finally:
        await backend.close()


async def test_a_refused_creation_is_temporary(store, monkeypatch):
    """A node that does not let the gateway create accounts causes a temporary failure."""

    async def refuse(*_, **_options):
        raise errors.MethodNotAllowedError

    monkeypatch.setattr(store, "create_account", refuse)
    with pytest.raises(BackendUnavailableError, match="cannot be created"):
        await log_in_with_password(create_manager(store, FakeDirectory()), "carol", "right")


async def test_unsafe_credentials_reach_no_external_backend(store):
    """Empty fields, control characters and overlong names are rejected without a request."""
    directory = FakeDirectory()
    logins = create_manager(store, directory)
    for name, password in (("a", ""), ("", "x"), ("a\0b", "x"), ("a", "x\0"), ("a" * 256, "x")):
        with pytest.raises(AuthenticationError):
            await log_in_with_password(logins, name, password)
    assert directory.calls == 0


async def test_spellings_share_a_failure_count(store, monkeypatch):
    """A user without an account is throttled under every spelling that a directory accepts."""
    monkeypatch.setattr(throttle, "FAILURES_PER_ACCOUNT_MAX", 3)
    logins = create_manager(store, FakeDirectory())
    for name in ("carol ", "Carol@example.org", "\uff43arol"):
        with pytest.raises(AuthenticationError):
            await log_in_with_password(logins, name, "wrong")
    with pytest.raises(LoginThrottledError):
        await log_in_with_password(logins, "carol", "right")


async def test_an_outage_allows_no_unlimited_guessing(store, monkeypatch):
    """Guesses at one back end stay limited while another is down, and lock nobody out of it."""
    monkeypatch.setattr(throttle, "FAILURES_PER_ACCOUNT_MAX", 3)
    monkeypatch.setattr(throttle, "FAILURES_PER_NETWORK_MAX", 3)
    first, second = FakeDirectory("first"), FakeDirectory("second")
    logins = create_manager(store, first, second)
    second.is_down = True
    for _ in range(10):
        with pytest.raises(BackendUnavailableError):
            await log_in_with_password(logins, "alice", "guess")
    assert first.calls == 3
    await log_in_with_password(logins, "bob", "right")
    second.is_down = False
    await log_in_with_password(logins, "alice", "right")


async def test_logins_of_a_later_backend_do_not_block_the_store(store, monkeypatch):
    """The store's refusals of a directory password do not count against the store's password."""
    monkeypatch.setattr(throttle, "FAILURES_PER_ACCOUNT_MAX", 1)
    logins = create_manager(store, "store", FakeDirectory())
    await log_in_with_password(logins, "alice", "right", "192.0.2.1")
    await log_in_with_password(logins, "alice", PASSWORD, "192.0.2.2")


async def test_a_hanging_backend_holds_no_slot_of_the_store(store, monkeypatch):
    """The store accepts logins while all slots of a later back end are taken."""
    monkeypatch.setattr(calls, "CONCURRENT_CALLS_MAX", 1)
    directory = FakeDirectory()
    directory.responsive.clear()
    logins = create_manager(store, "store", directory)
    waiting = asyncio.gather(*(log_in_with_password(logins, n, "right") for n in "ab"))
    await wait_until(lambda: directory.calls >= 1, 60)
    await log_in_with_password(logins, "alice", PASSWORD)
    assert (directory.calls, waiting.done()) == (1, False)
    directory.responsive.set()
    await waiting


async def test_one_slow_call_among_answered_ones_is_no_hang():
    """Further calls start at once, although another one is still running."""
    backend_calls = calls.BackendCalls(FakeDirectory(), "login", GatewayMetrics())
    loop = asyncio.get_running_loop()

    async def call(result):
        async with backend_calls.acquire_slot():
            return await backend_calls.run(result, str)

    slow = loop.create_future()
    running = loop.create_future()
    answered = loop.create_future()
    answered.set_result(None)
    tasks = [asyncio.create_task(call(each)) for each in (slow, running)]
    await wait_until(lambda: backend_calls._active_calls == 2)
    await call(answered)
    slow.set_exception(TimeoutError())
    with pytest.raises(BackendUnavailableError, match="no response within"):
        await tasks[0]
    await call(answered)
    running.set_result(None)
    await tasks[1]


async def test_one_login_at_a_time_waits_for_a_hanging_backend(store):
    """After a timeout, other logins skip an earlier back end until it responds again."""
    directory = FakeDirectory()
    directory.responsive.clear()
    directory.timeout_s = 0.01
    logins = create_manager(store, directory, "store")
    await log_in_with_password(logins, "alice", PASSWORD)
    directory.timeout_s = 600.0
    probe = asyncio.create_task(log_in_with_password(logins, "carol", "right"))
    await wait_until(lambda: directory.calls >= 2, 60)
    async with asyncio.timeout(60):
        await asyncio.gather(*(log_in_with_password(logins, "alice", PASSWORD) for _ in range(10)))
    assert directory.calls == 2
    directory.responsive.set()
    await probe
    await asyncio.gather(*(log_in_with_password(logins, "carol", "right") for _ in range(3)))


@pytest.mark.slow
async def test_master_users(store):
    """Only a master user can act as another user, and each attempt is recorded with both names."""
    options = LoginOptions([FakeDirectory()], master_users=["admin"])
    async with run_login_gateway(store, options) as gateway:
        for protocol in PROTOCOLS:
            for name, act_as in (("admin", "alice"), ("Alice@example.org*admin", "")):
                assert await gateway.log_in(protocol, name, "right", act_as) == "ok"
                attempt = gateway.attempts[-1]
                assert (attempt.account, attempt.master) == ("alice", "admin")
                assert (attempt.user.account_id, attempt.user.master.account_id) == (
                    "alice",
                    "admin",
                )
                assert await gateway.log_in(protocol, name, "wrong", act_as) == "failed"
            assert await gateway.log_in(protocol, "bob", "right", "alice") == "failed"
            attempt = gateway.attempts[-1]
            assert (attempt.outcome, attempt.account, attempt.master) == ("denied", "alice", "bob")
        assert await gateway.log_in("imap", "nobody*admin", "right") == "failed"
        # A name is not split if the client has also sent another authorization identity.
        assert await gateway.log_in("imap", "alice*admin", "right", "bob") == "failed"
        assert await gateway.log_in("imap", "alice*admin", "right", "alice*admin") == "ok"
        assert (gateway.attempts[-1].account, gateway.attempts[-1].mechanism) == ("alice", "PLAIN")
        assert await gateway.log_in("imap", "bob", "right", "Bob@example.org") == "ok"
        assert gateway.attempts[-1].user.master is None
        await store.create_account("admin@example.org")
        assert await gateway.log_in("imap", "alice*admin@example.org", "right") == "failed"
        # A name that does not end in a master user is not split.
        assert await gateway.log_in("imap", "alice*bob", "right") == "ok"
        assert gateway.attempts[-1].account == "alice*bob"


@pytest.mark.slow
@pytest.mark.parametrize("disabled", ["alice", "admin"])
async def test_a_master_login_needs_both_accounts_enabled(store, disabled):
    """Disabling either the user or the master user rejects a master login in every protocol."""
    await store.create_account("admin")
    await store.disable_account(disabled)
    options = LoginOptions([FakeDirectory()], master_users=["admin"])
    async with run_login_gateway(store, options) as gateway:
        for protocol in PROTOCOLS:
            for name in (disabled, "alice*admin"):
                assert await gateway.log_in(protocol, name, "right") == "failed"
                assert gateway.attempts[-1].outcome == "disabled"
