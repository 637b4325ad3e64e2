"""Tests that logins and login throttles belong to one incarnation of an account."""

from __future__ import annotations

import asyncio
from base64 import b64encode
from collections.abc import AsyncIterator

import pytest

from imap_gateway import log_in_with_password
from listeners import run_listener
from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.client import AsyncClient, errors
from mailraft.gateway.auth import throttle
from mailraft.gateway.auth.logins import (
    AuthenticationError,
    LoginManager,
    LoginThrottledError,
)
from mailraft.gateway.postfix.sasl import SaslServer
from mailraft.passwords import hashes as passwords
from mailraft.v1 import login_pb2

HOME, UNKNOWN_ADDRESS = "192.0.2.1", "198.51.100.7"
HASH = passwords.hash_password("secret")


@pytest.fixture
async def mail(node: str, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[AsyncClient]:
    """Yield a client on which alice has a password. Two failed logins throttle an account."""
    monkeypatch.setattr(throttle, "FAILURE_DELAY_MIN_S", 0.0)
    monkeypatch.setattr(throttle, "FAILURES_PER_ACCOUNT_MAX", 2)
    async with AsyncClient(node, insecure=True) as client:
        await client.set_password("alice", HASH)
        yield client


@pytest.fixture
def authenticator(mail: AsyncClient) -> LoginManager:
    """Return an authenticator whose clock does not advance, so that failures are never
    forgotten.
    """
    return LoginManager(mail, AddressResolver(mail), now=lambda: 0.0)


async def recreate(mail: AsyncClient) -> tuple[str, str]:
    """Replace alice with a new account that has the same password, and return its identity."""
    await mail.delete_account("alice")
    account = await mail.create_account("alice")
    await mail.set_password("alice", HASH)
    return "alice", account.incarnation


async def guess_wrong_password(authenticator: LoginManager, *names: str) -> None:
    """Log in with a wrong password for each name, and assert that no attempt is throttled."""
    for name in names:
        with pytest.raises(AuthenticationError) as failure:
            await log_in_with_password(authenticator, name, "wrong", UNKNOWN_ADDRESS)
        assert not isinstance(failure.value, LoginThrottledError)


async def test_a_new_account_is_not_throttled(
    mail: AsyncClient, authenticator: LoginManager
) -> None:
    """Failed logins for a deleted account do not throttle a new account with the same name."""
    await guess_wrong_password(authenticator, "alice", "Alice@example.org")
    with pytest.raises(LoginThrottledError):
        await log_in_with_password(authenticator, "alice", "secret", HOME)
    successor = await recreate(mail)
    assert await log_in_with_password(authenticator, "alice", "secret", HOME) == successor


@pytest.mark.slow
async def test_a_former_owners_address_is_not_exempt(
    mail: AsyncClient, authenticator: LoginManager
) -> None:
    """An IP address that the previous account's owner used does not bypass the new account's
    throttle.
    """
    await log_in_with_password(authenticator, "alice", "secret", HOME)
    await recreate(mail)
    await guess_wrong_password(authenticator, "alice", "alice")
    with pytest.raises(LoginThrottledError):
        await log_in_with_password(authenticator, "alice", "secret", HOME)


@pytest.mark.slow
async def test_an_unknown_name_is_throttled_like_an_account(
    authenticator: LoginManager,
) -> None:
    """An unknown login name is throttled too, so that responses do not reveal which accounts
    exist.
    """
    await guess_wrong_password(authenticator, "nobody", "NOBODY")
    with pytest.raises(LoginThrottledError):
        await log_in_with_password(authenticator, "Nobody", "wrong", UNKNOWN_ADDRESS)


@pytest.mark.slow
async def test_a_catch_all_is_no_login_name(mail: AsyncClient, authenticator: LoginManager) -> None:
    """An address that only a catch-all matches cannot log in, and does not throttle the target."""
    await mail.set_alias("@example.org", ["alice"])
    with pytest.raises(AuthenticationError):
        await log_in_with_password(authenticator, "anybody@example.org", "secret", HOME)
    await guess_wrong_password(authenticator, "a@example.org", "b@example.org")
    await log_in_with_password(authenticator, "alice", "secret", HOME)


@pytest.mark.parametrize("old_node", [False, True])
async def test_a_login_never_yields_a_later_account(
    mail: AsyncClient,
    authenticator: LoginManager,
    monkeypatch: pytest.MonkeyPatch,
    old_node: bool,
) -> None:
    """If an account is recreated just after its password is checked, the login is not for the new
    one.

    Nodes before 0.5.0 return no state, so the login then fails temporarily.
    """
    first, verify = await mail.get_account("alice"), mail.verify_login

    async def verify_and_replace(account_id: str, password: str) -> login_pb2.CheckPasswordResponse:
        reply = await verify(account_id, password)
        await recreate(mail)
        if old_node:
            reply.ClearField("state")
        return reply

    monkeypatch.setattr(mail, "verify_login", verify_and_replace)
    if old_node:
        with pytest.raises(errors.UnavailableError):
            await log_in_with_password(authenticator, "alice", "secret", HOME)
    else:
        assert await log_in_with_password(authenticator, "alice", "secret", HOME) == (
            "alice",
            first.incarnation,
        )


async def authenticate_with_sasl(authenticator: LoginManager, message: str) -> list[str]:
    """Authenticate with PLAIN as Postfix does, and return the fields of the reply."""
    async with run_listener(SaslServer(authenticator).serve) as port:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        await reader.readuntil(b"DONE\n")
        writer.write(b"AUTH\t1\tPLAIN\tservice=smtp\tresp=%b\n" % b64encode(message.encode()))
        line = await reader.readline()
        writer.close()
    return line.decode().removesuffix("\n").split("\t")


@pytest.mark.slow
async def test_sasl_reports_a_throttle_as_temporary(authenticator: LoginManager) -> None:
    """SASL reports a throttled login as a temporary failure to a client other than Postfix."""
    await guess_wrong_password(authenticator, "alice", "alice")
    reply = await authenticate_with_sasl(authenticator, "\0alice\0secret")
    assert reply[0] == "FAIL"
    assert {"temp", "code=temp_fail"} <= set(reply)


async def test_sasl_names_stay_in_their_field(
    mail: AsyncClient, authenticator: LoginManager
) -> None:
    """SASL replies percent-encode separators in user names, so a name cannot add fields or
    lines.
    """
    assert (await authenticate_with_sasl(authenticator, "\0a\tb\nc\0wrong"))[:3] == [
        "FAIL",
        "1",
        "user=a%09b%0Ac",
    ]
    await mail.create_account("al ice")
    await mail.set_password("al ice", HASH)
    assert await authenticate_with_sasl(authenticator, "\0al ice\0secret") == [
        "OK",
        "1",
        "user=al%20ice",
    ]


@pytest.mark.parametrize("message", ["bob\0alice\0secret", "alice\0secret", "\0alice\0secret\0"])
async def test_sasl_refuses_other_identities_and_bad_messages(
    authenticator: LoginManager, message: str
) -> None:
    """SASL PLAIN rejects a different authorization identity and malformed messages (RFC 4616)."""
    assert (await authenticate_with_sasl(authenticator, message))[0] == "FAIL"
