"""The limits and the SASL framing that all protocols for mail clients apply to a login."""

from __future__ import annotations

from base64 import b64encode
from types import SimpleNamespace

import pytest

from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.gateway.auth.logins import AuthenticatedUser, LoginManager
from mailraft.gateway.listeners.peer import RemoteClient
from mailraft.gateway.sessions.login_state import LoginFailure, LoginState, ProtocolLogins
from managesieve_client import PASSWORD

ALICE = AuthenticatedUser("alice", "1")
BOB = AuthenticatedUser("bob", "1")
HOME = "192.0.2.1"
OFFICE = "192.0.2.2"


class LoginError(Exception):
    """The error of a protocol, with the failure, its text, and whether the connection ends."""


@pytest.fixture
async def connect(admin):
    """Yield a function that accepts a connection. An address may have two, and a user one."""
    options = SimpleNamespace(
        plain_login=True,
        login_timeout_s=60,
        connections_per_user_max=1,
        connections_per_address_max=2,
    )
    manager = LoginManager(admin, AddressResolver(admin))
    shared = ProtocolLogins("imap", manager, options, None, LoginError)
    states = []

    def accept(address=HOME):
        state = LoginState(shared, lambda: RemoteClient(address))
        states.append(state)
        state.begin()
        return state

    yield accept
    for state in states:
        state.release()


def expect_failure(function, *arguments) -> tuple[LoginFailure, str, bool]:
    """Return the arguments of the error that a function raises."""
    with pytest.raises(LoginError) as raised:
        function(*arguments)
    return raised.value.args


async def test_an_address_has_a_limited_number_of_pending_logins(connect):
    """A login stops counting when it succeeds or its connection ends, but not at another limit."""
    full = (
        LoginFailure.ADDRESS_LIMIT,
        "Too many pending logins from this address (maximum 2)",
        False,
    )
    first = connect()
    second = connect()
    assert expect_failure(connect) == full
    connect(OFFICE)
    first.start_session(ALICE)
    third = connect()
    assert expect_failure(second.start_session, ALICE)[0] is LoginFailure.USER_LIMIT
    assert expect_failure(connect) == full
    third.release()
    connect()


async def test_a_connection_that_logs_out_becomes_a_pending_login(connect):
    """The command UNAUTHENTICATE frees the user's share of the limits, and takes a pending one."""
    first = connect()
    first.start_session(ALICE)
    assert first.session is not None
    connect().start_session(BOB)
    third = connect()
    _, text, _ = expect_failure(third.start_session, AuthenticatedUser("carol", "1"))
    assert text == "Too many connections from this address (maximum 2)"
    first.begin()
    assert first.session is None
    assert expect_failure(connect)[0] is LoginFailure.ADDRESS_LIMIT
    third.start_session(ALICE)


@pytest.mark.parametrize(
    ("mechanism", "responses", "text"),
    [
        ("PLAIN", [b"*"], "Authentication canceled"),
        ("LOGIN", [b64encode(b"alice"), b"*"], "Authentication canceled"),
        ("PLAIN", [b"AGFs*aWNlAHg="], "The SASL response is not valid base64"),
    ],
)
async def test_a_canceled_exchange_is_not_a_failed_login(connect, mechanism, responses, text):
    """A client may cancel at any challenge (RFC 9051 section 6.2.2), and can then log in."""
    state = connect()
    remaining = iter(responses)

    async def send_challenge(_):
        return next(remaining)

    with pytest.raises(LoginError) as raised:
        await state.run_sasl(mechanism, None, send_challenge)
    assert raised.value.args == (LoginFailure.MALFORMED, text, False)
    plain = b64encode(f"\0alice\0{PASSWORD}".encode())
    assert (await state.run_sasl("PLAIN", plain, send_challenge)).account_id == "alice"
