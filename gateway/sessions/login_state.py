"""The login of one IMAP, POP3 or ManageSieve connection, and the limits that apply to it."""

from __future__ import annotations

import binascii
import enum
import time
from base64 import b64decode, b64encode
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from typing import Final, Protocol

from mailraft.accounts.domains.stages import AccountNotMovedError
from mailraft.gateway.auth import sasl
from mailraft.gateway.auth.authenticator import BackendUnavailableError
from mailraft.gateway.auth.logins import (
    AuthenticatedUser,
    AuthenticationError,
    AuthorizationError,
    LoginCredentials,
    LoginManager,
    LoginThrottledError,
)
from mailraft.gateway.common.connection_limit import ConnectionLimit
from mailraft.gateway.listeners.peer import RemoteClient
from mailraft.gateway.sessions.registry import ClientSession, SessionRegistry
from mailraft.wire import deletions

FAILED_LOGINS_MAX: Final = 5  # The connection is closed after this many failed logins.


class LoginFailure(enum.Enum):
    """The reason why a client has not been logged in, which each protocol reports in its way."""

    NEEDS_TLS = enum.auto()
    UNSUPPORTED = enum.auto()  # The server does not offer the SASL mechanism.
    MALFORMED = enum.auto()  # The client has sent an invalid response, or has canceled.
    WRONG = enum.auto()
    DENIED = enum.auto()  # The credentials do not permit a login as the requested user.
    THROTTLED = enum.auto()
    UNAVAILABLE = enum.auto()
    USER_LIMIT = enum.auto()
    ADDRESS_LIMIT = enum.auto()


# This returns the protocol's error for a failure and its text. The third argument is true if the
# connection has had too many failed logins, and must be closed.
CreateLoginError = Callable[[LoginFailure, str, bool], Exception]


class ConnectionOptions(Protocol):
    """The options that all protocols for mail clients have."""

    @property
    def plain_login(self) -> bool:
        """Whether passwords are accepted on connections without TLS."""

    @property
    def login_timeout_s(self) -> float:
        """The time that a client has to log in."""

    @property
    def idle_timeout_s(self) -> float:
        """The time that a client has for each command after it has logged in."""

    @property
    def write_timeout_s(self) -> float:
        """The time after which a client that has stopped reading is disconnected."""

    @property
    def connections_per_user_max(self) -> int:
        """The limit for the connections of one account, or 0."""

    @property
    def connections_per_address_max(self) -> int:
        """The limit for the sessions, and for the pending logins, of one IP address, or 0."""


class ProtocolLogins:
    """The login manager and the connection limits that all connections of one protocol share."""

    def __init__(
        self,
        protocol: str,
        manager: LoginManager,
        options: ConnectionOptions,
        sessions: SessionRegistry | None,
        create_error: CreateLoginError,
    ) -> None:
        def limit(maximum: int, description: str, failure: LoginFailure) -> ConnectionLimit:
            return ConnectionLimit(
                maximum, description, lambda text: create_error(failure, text, False)
            )

        self.protocol, self.manager, self.options = protocol, manager, options
        self.sessions, self.create_error = sessions or SessionRegistry(), create_error
        by_user = options.connections_per_user_max
        self.per_user = limit(by_user, "connections of this user", LoginFailure.USER_LIMIT)
        by_address, failure = options.connections_per_address_max, LoginFailure.ADDRESS_LIMIT
        self.per_address = limit(by_address, "connections from this address", failure)
        self.pending = limit(by_address, "pending logins from this address", failure)


class LoginState:
    """Logs the client of one connection in. `session` is None until that has succeeded.

    The methods raise the errors that the protocol's `create_error` returns, and MailraftError if
    the store fails. `get_peer` is called each time, because STARTTLS changes its result.
    """

    def __init__(self, shared: ProtocolLogins, get_peer: Callable[[], RemoteClient]) -> None:
        self.session: ClientSession | None = None
        self._shared, self._get_peer = shared, get_peer
        self._slots = ExitStack()  # These are the connection's shares of the connection limits.
        self._failed_logins, self._deadline_s = 0, 0.0

    @property
    def is_allowed(self) -> bool:
        """Whether the client may send credentials, which normally requires TLS."""
        return self._get_peer().may_send_password(self._shared.options.plain_login)

    @property
    def mechanisms(self) -> list[str]:
        """The SASL mechanisms that the client may use at present."""
        return list(sasl.list_mechanisms(self._shared.manager)) if self.is_allowed else []

    @property
    def remaining_s(self) -> float:
        """The time that is left for the client to log in."""
        return self._deadline_s - time.monotonic()

    def begin(self) -> None:
        """End any session, count the connection as a pending login, and start the login timeout."""
        self.release()
        self.session = None
        self._slots.enter_context(self._shared.pending.acquire(self._get_peer().address))
        self._deadline_s = time.monotonic() + self._shared.options.login_timeout_s

    def require_tls(self) -> None:
        """Raise an error unless the client may send credentials."""
        if not self.is_allowed:
            raise self._create_error(
                LoginFailure.NEEDS_TLS, "Plaintext authentication requires TLS"
            )

    async def verify_password(self, name: str, password: str) -> AuthenticatedUser:
        """Return the user whom a command such as LOGIN has identified."""
        shared, credentials = self._shared, LoginCredentials(name, password)
        address = self._get_peer().address
        return await self._verify(shared.manager.log_in(credentials, address, shared.protocol))

    async def run_sasl(
        self, mechanism: str, initial_response: bytes | None, send_challenge: sasl.SendChallenge
    ) -> AuthenticatedUser:
        """Return the user whom a SASL exchange identifies.

        The initial response, the challenges and the further responses are all in base64.
        """

        async def exchange_base64(challenge: bytes) -> bytes:
            response = await send_challenge(b64encode(challenge))
            if response == b"*":
                raise self._create_error(LoginFailure.MALFORMED, "Authentication canceled")
            return self._decode(response)

        if initial_response is not None:
            initial_response = b"" if initial_response == b"=" else self._decode(initial_response)
        shared, address = self._shared, self._get_peer().address
        exchange = sasl.SaslExchange(shared.manager, exchange_base64)
        return await self._verify(
            exchange.run(mechanism, initial_response, address, shared.protocol)
        )

    def start_session(
        self, user: AuthenticatedUser, close: Callable[[str], None] | None = None
    ) -> None:
        """Register the user's session. At a connection limit, the login remains pending.

        See `SessionRegistry.register` for `close`.
        """
        shared, address = self._shared, self._get_peer().address
        with ExitStack() as slots:
            slots.enter_context(shared.per_user.acquire((user.account_id, user.incarnation)))
            slots.enter_context(shared.per_address.acquire(address))
            self.session = slots.enter_context(
                shared.sessions.register(user, shared.protocol, address, close)
            )
            self.release()
            self._slots = slots.pop_all()
        # The task serves only this connection, so no reset is needed.
        deletions.current_session.set(user.describe_session(shared.protocol))

    def release(self) -> None:
        """Stop counting this connection toward the connection limits, and end its session."""
        self._slots.close()

    async def _verify(self, attempt: Awaitable[AuthenticatedUser]) -> AuthenticatedUser:
        try:
            return await attempt
        except sasl.UnsupportedMechanismError as error:
            raise self._create_error(LoginFailure.UNSUPPORTED, str(error)) from None
        except sasl.MalformedResponseError as error:
            raise self._create_error(LoginFailure.MALFORMED, str(error)) from None
        except BackendUnavailableError:
            text = "Temporary authentication failure, try again later"
            raise self._create_error(LoginFailure.UNAVAILABLE, text) from None
        except AccountNotMovedError:
            text = "The mailbox has not moved to this server yet, try again later"
            raise self._create_error(LoginFailure.UNAVAILABLE, text) from None
        except AuthenticationError as error:
            failure, text = LoginFailure.WRONG, "Authentication failed"
            if isinstance(error, LoginThrottledError):
                failure, text = LoginFailure.THROTTLED, "Too many failed logins, try again later"
            elif isinstance(error, AuthorizationError):
                failure = LoginFailure.DENIED
            self._failed_logins += 1
            if self._failed_logins >= FAILED_LOGINS_MAX:
                raise self._shared.create_error(failure, "Too many failed logins", True) from None
            raise self._create_error(failure, text) from None

    def _decode(self, response: bytes) -> bytes:
        try:
            return b64decode(response, validate=True)
        except binascii.Error:
            text = "The SASL response is not valid base64"
            raise self._create_error(LoginFailure.MALFORMED, text) from None

    def _create_error(self, failure: LoginFailure, text: str) -> Exception:
        return self._shared.create_error(failure, text, False)
