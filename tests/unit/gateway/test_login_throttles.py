"""Tests that logins and login throttles belong to one incarnation of an account."""

from __future__ import annotations

import asyncio
from base64 import b64encode
from collections.abc import AsyncIterator

import pytest

from doors import open_door
from mailraft.client import AsyncClient, errors
from mailraft.gateway.auth import logins
from mailraft.gateway.auth.logins import Login, LoginFailedError, Logins, LoginThrottledError
from mailraft.gateway.common.addresses import Addresses
from mailraft.gateway.postfix.sasl import Sasl
from mailraft.v1 import login_pb2
from mailraft.wire import passwords

HOME, STRANGER = "192.0.2.1", "198.51.100.7"
HASH = passwords.hashed("secret")


@pytest.fixture
async def mail(node: str, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[AsyncClient]:
    """Yield a client on which alice has a password. Two failed logins throttle an account."""
    monkeypatch.setattr(logins, "SLOW_FIRST_S", 0.0)
    monkeypatch.setattr(logins, "FOR_ACCOUNT_MAX", 2)
    async with AsyncClient(node, insecure=True) as client:
        await client.set_password("alice", HASH)
        yield client


@pytest.fixture
def gate(mail: AsyncClient) -> Logins:
    """Return an authenticator whose clock does not advance, so that failures are never
    forgotten.
    """
    return Logins(mail, Addresses(mail), now=lambda: 0.0)


async def recreate(mail: AsyncClient) -> Login:
    """Replace alice with a new account that has the same password, and return its identity."""
    await mail.delete_account("alice")
    account = await mail.create_account("alice")
    await mail.set_password("alice", HASH)
    return Login("alice", account.incarnation)


async def guess(gate: Logins, *names: str) -> None:
    """Log in with a wrong password for each name, and assert that no attempt is throttled."""
    for name in names:
        with pytest.raises(LoginFailedError) as refused:
            await gate.authenticate(name, "wrong", STRANGER)
        assert not isinstance(refused.value, LoginThrottledError)


async def test_a_new_account_is_not_throttled(mail: AsyncClient, gate: Logins) -> None:
    """Failed logins for a deleted account do not throttle a new account with the same name."""
    await guess(gate, "alice", "Alice@example.org")
    with pytest.raises(LoginThrottledError):
        await gate.authenticate("alice", "secret", HOME)
    successor = await recreate(mail)
    assert await gate.authenticate("alice", "secret", HOME) == successor


async def test_a_former_owners_address_is_not_exempt(mail: AsyncClient, gate: Logins) -> None:
    """An IP address that the previous account's owner used does not bypass the new account's
    throttle.
    """
    await gate.authenticate("alice", "secret", HOME)
    await recreate(mail)
    await guess(gate, "alice", "alice")
    with pytest.raises(LoginThrottledError):
        await gate.authenticate("alice", "secret", HOME)


async def test_an_unknown_name_is_throttled_like_an_account(gate: Logins) -> None:
    """An unknown login name is throttled too, so that responses do not reveal which accounts
    exist.
    """
    await guess(gate, "nobody", "NOBODY")
    with pytest.raises(LoginThrottledError):
        await gate.authenticate("Nobody", "wrong", STRANGER)


async def test_a_catch_all_is_no_login_name(mail: AsyncClient, gate: Logins) -> None:
    """An address that only a catch-all matches cannot log in, and does not throttle the target."""
    await mail.set_alias("@example.org", ["alice"])
    with pytest.raises(LoginFailedError):
        await gate.authenticate("anybody@example.org", "secret", HOME)
    await guess(gate, "a@example.org", "b@example.org")
    await gate.authenticate("alice", "secret", HOME)


@pytest.mark.parametrize("old_node", [False, True])
async def test_a_login_never_yields_a_later_account(
    mail: AsyncClient, gate: Logins, monkeypatch: pytest.MonkeyPatch, old_node: bool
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
            await gate.authenticate("alice", "secret", HOME)
    else:
        assert await gate.authenticate("alice", "secret", HOME) == ("alice", first.incarnation)


async def ask_sasl(gate: Logins, message: str) -> list[str]:
    """Authenticate with PLAIN as Postfix does, and return the fields of the reply."""
    async with open_door(Sasl(gate).serve) as port:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        await reader.readuntil(b"DONE\n")
        writer.write(b"AUTH\t1\tPLAIN\tservice=smtp\tresp=%b\n" % b64encode(message.encode()))
        line = await reader.readline()
        writer.close()
    return line.decode().removesuffix("\n").split("\t")


async def test_sasl_reports_a_throttle_as_temporary(gate: Logins) -> None:
    """SASL reports a throttled login as a temporary failure, so Postfix replies 454 instead of
    535.
    """
    await guess(gate, "alice", "alice")
    reply = await ask_sasl(gate, "\0alice\0secret")
    assert reply[0] == "FAIL"
    assert {"temp", "code=temp_fail"} <= set(reply)


async def test_sasl_names_stay_in_their_field(mail: AsyncClient, gate: Logins) -> None:
    """SASL replies percent-encode separators in user names, so a name cannot add fields or
    lines.
    """
    assert (await ask_sasl(gate, "\0a\tb\nc\0wrong"))[:3] == ["FAIL", "1", "user=a%09b%0Ac"]
    await mail.create_account("al ice")
    await mail.set_password("al ice", HASH)
    assert await ask_sasl(gate, "\0al ice\0secret") == ["OK", "1", "user=al%20ice"]


@pytest.mark.parametrize("message", ["bob\0alice\0secret", "alice\0secret", "\0alice\0secret\0"])
async def test_sasl_refuses_other_identities_and_bad_messages(gate: Logins, message: str) -> None:
    """SASL PLAIN rejects a different authorization identity and malformed messages (RFC 4616)."""
    assert (await ask_sasl(gate, message))[0] == "FAIL"
