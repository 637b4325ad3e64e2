"""ResolveUser tells a service when the login behind its session has been revoked."""

from __future__ import annotations

import base64
from unittest.mock import AsyncMock

import grpc
import pytest

from mailraft.accounts.renaming.account import rename_account
from mailraft.client import errors
from mailraft.gateway.auth.authenticator import Accepted, Authenticator, SecretKind
from mailraft.gateway.auth.logins import LoginOptions
from mailraft.v1 import identity_pb2, identity_pb2_grpc

pytestmark = pytest.mark.slow

ANNA = "anna@example.org"
BEN = "ben@example.org"
WEAK_HASH = "{SSHA}sgbW9fZo06qDRCKMbO0niHiwm6W3byVD"  # This is the hash of "geheim".


class TokenBackend(Authenticator):
    """Accepts a number as a token of Anna that expires at that time."""

    name = "oauth"
    secret_kind = SecretKind.TOKEN

    async def authenticate(self, request):
        return Accepted(ANNA, expire_time_ms=int(request.secret))


class DirectoryBackend(Authenticator):
    """Accepts every password."""

    name = "hook"

    async def authenticate(self, request):
        return Accepted(request.name)


@pytest.fixture(autouse=True)
async def gateway(site):
    """Return a gateway that has every kind of back end, and Ben as its master user."""
    backends = ["store", DirectoryBackend(), TokenBackend()]
    options = LoginOptions(backends, master_users=[BEN])
    return await site.start_gateway(logins=options, default_mailboxes=True)


@pytest.fixture
async def logins(admin):
    """Return a login of Anna with each kind of credential. The first one causes a rehash."""
    await admin.set_password(ANNA, WEAK_HASH)
    await admin.change_password(ANNA, "for the phone", name="phone")
    await admin.set_password(BEN, WEAK_HASH)
    return {
        "main": await admin.log_in(ANNA, "geheim"),
        "phone": await admin.log_in(ANNA, "for the phone"),
        "master": await admin.log_in(f"{ANNA}*{BEN}", "geheim"),
        "directory": await admin.log_in(ANNA, "directory"),
        "token": await admin.log_in(token=str(2**50)),
    }


async def list_ended(client, logins, name=ANNA):
    """Return the logins whose sessions a service ends if it follows the manual."""
    ended = set()
    for kind, login in logins.items():
        try:
            await client.resolve_user(name, login_state=login.login_state)
        except errors.LoginFailedError:
            ended.add(kind)
    return ended


async def test_a_password_ends_only_its_own_sessions(admin, logins, connect_service):
    """A rehash, a repeated import and a further password end none, and an expired token ends."""
    desk = connect_service(permissions=["login"])
    assert [kind for kind, each in logins.items() if each.external_password] == ["directory"]
    rehashed = (await admin.export_passwords(ANNA))[""]
    assert rehashed != WEAK_HASH
    await admin.set_password(ANNA, rehashed)
    await admin.set_password(ANNA, WEAK_HASH, name="tablet")
    await admin.enable_account(ANNA)
    assert await list_ended(desk, logins) == set()
    await admin.change_password(ANNA, "a new password")
    assert await list_ended(desk, logins) == {"main"}
    await admin.delete_password(ANNA, "phone")
    await admin.change_password(ANNA, "for the phone", name="phone")
    assert await list_ended(desk, logins) == {"main", "phone"}
    await admin.delete_password(BEN)
    assert await list_ended(desk, logins) == {"main", "phone", "master"}
    assert await list_ended(desk, {"expired": await admin.log_in(token=str(1))})


async def test_enabling_an_account_resumes_no_session(admin, logins):
    """A service need not refresh while the account, or that of the master user, is disabled."""
    for name, expected in ((BEN, {"master"}), (ANNA, set(logins))):
        await admin.disable_account(name)
        await admin.enable_account(name)
        await admin.record_login(name, 2**47)
        logins["later"] = await admin.log_in(ANNA, "geheim")
        assert await list_ended(admin, logins) == expected
        del logins["later"]


async def test_a_session_belongs_to_one_account(site, gateway, admin, logins, connect_service):
    """It does not pass to another user, a new name or a successor, or outlive a master's role."""
    assert await list_ended(admin, logins, BEN) == set(logins)
    assert await list_ended(connect_service(domains=["example.net"]), logins) == set(logins)
    await site.stop_gateway(gateway)
    await site.start_gateway()
    assert await list_ended(admin, logins) == {"master"}
    await rename_account(admin, ANNA, "amy@example.org")
    assert await list_ended(admin, logins) == set(logins)
    await admin.delete_alias(ANNA)
    await admin.create_account(ANNA)
    assert await list_ended(admin, logins) == set(logins)


async def test_an_unchecked_login_does_not_pass(site, admin, monkeypatch):
    """An empty or damaged state is an error, and so is the response of an older gateway."""
    stub = identity_pb2_grpc.IdentityServiceStub(site.open_channel())
    for content in (b"", b"\xff", b"1", b"[]", b"[[1]]", b"[" * 5_000):
        state = base64.urlsafe_b64encode(content).decode()
        with pytest.raises(grpc.aio.AioRpcError, match="login_state"):
            await stub.ResolveUser(identity_pb2.ResolveUserRequest(name=ANNA, login_state=state))
    older_gateway = AsyncMock(return_value=identity_pb2.ResolveUserResponse())
    monkeypatch.setattr(type(admin), "_send", older_gateway)
    with pytest.raises(errors.UnimplementedError):
        await admin.resolve_user(ANNA, login_state="state")


async def test_a_resolved_user_has_the_default_mailboxes(admin):
    """ResolveUser can replace LogIn."""
    await admin.resolve_user(ANNA)
    assert "Trash" in {each.name for each in await admin.list_mailboxes(ANNA)}
