"""Calls LogIn and ResolveUser against slapd, a hook and oidc-provider."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from tests.compat.logins.directory_server import PASSWORD, Slapd
from tests.compat.logins.identity_provider import IdentityProvider

from api_site import run_api_site
from login_hook import HOOK_PASSWORD, run_hook
from login_settings import build_backend
from mailraft.accounts.logins import profile
from mailraft.client import AsyncClient, errors
from mailraft.cluster.ops.certs import authority
from mailraft.gateway.auth import throttle
from mailraft.gateway.auth.authenticator import Authenticator
from mailraft.gateway.auth.logins import LoginOptions
from mailraft.wire.server.access import Role

pytestmark = pytest.mark.asyncio(loop_scope="session")


@pytest.fixture(autouse=True)
def adjust_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let logins fail without a delay, and keep profiles complete on a slow machine."""
    monkeypatch.setattr(throttle, "FAILURE_DELAY_MAX_S", 0.0)
    monkeypatch.setattr(profile, "STEP_TIMEOUT_S", 60.0)


@asynccontextmanager
async def connect(
    directory: Path, backend: Authenticator, *accounts: str
) -> AsyncIterator[AsyncClient]:
    """Yield a service that may log some users in, and check that only they got an account."""
    logins = LoginOptions([backend])
    async with run_api_site(directory, logins=logins, domains=["example.org"]) as site:
        patterns = [*accounts, "first@example.org"]
        authority.issue(site.certs, "desk", Role.SERVICE, accounts=patterns, permissions=["login"])
        yield site.connect("desk", "router")
        created = site.connect().list_accounts(exclude_internal=True)
        assert {each.account_id async for each in created} == set(accounts)


async def test_ldap(slapd: Slapd, tmp_path: Path) -> None:
    """Users without an account are found within the scope, and an outage is temporary."""
    backend = build_backend("ldap", slapd.build_settings(name_attribute="uid"))
    async with connect(tmp_path, backend, "alice", "bob", "twice") as desk:
        login = await desk.log_in("ALICE@example.org", PASSWORD)
        assert login.user.principal.account_id == "alice"
        assert (await desk.resolve_user("bob")).principal.account_id == "bob"
        user = await desk.resolve_user("Second@example.org")
        assert "first@example.org" in {each.email for each in user.sender_addresses}
        assert (await desk.log_in("first@example.org", PASSWORD)).user.principal == user.principal
        for name, password in (("alice", "wrong"), ("alice", ""), ("carol", PASSWORD)):
            with pytest.raises(errors.LoginFailedError):
                await desk.log_in(name, password)
        for name in ("nobody", "al*", "carol"):
            with pytest.raises(errors.AccountNotFoundError):
                await desk.resolve_user(name)
        async with slapd.stopped():
            for call in (desk.log_in("alice", PASSWORD), desk.resolve_user("new@example.org")):
                with pytest.raises(errors.DependencyUnavailableError):
                    await call


async def test_hook(tmp_path: Path) -> None:
    """A user whom only the hook knows is resolved to the account of a later login."""
    async with run_hook() as hook, connect(tmp_path, hook.create_backend(), "carol") as desk:
        user = await desk.resolve_user("carol@example.org")
        login = await desk.log_in("carol", HOOK_PASSWORD, client_address="192.0.2.1")
        assert login.user.principal == user.principal
        [asked] = [each for each in hook.requests if each["operation"] == "authenticate"]
        assert (asked["client_address"], asked["protocol"]) == ("192.0.2.1", "grpc")
        with pytest.raises(errors.LoginFailedError):
            await desk.log_in("carol", "wrong")


async def test_oauth(provider: IdentityProvider, tmp_path: Path) -> None:
    """A token must be for this server and for a user in the scope, who is unknown until then."""
    alice = "alice@example.org"
    backend = build_backend("oauth", provider.build_settings())
    async with connect(tmp_path, backend, "alice") as desk:
        with pytest.raises(errors.AccountNotFoundError):
            await desk.resolve_user(alice)
        login = await desk.log_in(token=await provider.issue_token(alice))
        assert (await desk.resolve_user(alice)).principal == login.user.principal
        for token in (
            await provider.issue_token(alice, audience="https://wiki.example.org"),
            await provider.issue_token("bob@example.org"),
        ):
            with pytest.raises(errors.LoginFailedError):
                await desk.log_in(token=token)
