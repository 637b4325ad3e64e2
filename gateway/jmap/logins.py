"""Authenticates HTTP requests, and keeps their logins as sessions of the gateway.

Every request carries credentials, whose verification is slow by design. The requests with the same
credentials and address therefore share a login. It is in the session registry, so `who` lists it,
and `kick`, a new password or a disabled account ends it together with its requests.
"""

from __future__ import annotations

import asyncio
import base64
import hmac
import math
import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final
from weakref import WeakValueDictionary

from mailraft.accounts.domains.stages import AccountNotMovedError
from mailraft.gateway.auth.authenticator import SecretKind
from mailraft.gateway.auth.logins import (
    AuthenticatedUser,
    AuthenticationError,
    LoginCredentials,
    LoginThrottledError,
)
from mailraft.gateway.jmap.core.errors import HttpProblemError
from mailraft.gateway.jmap.core.user import JmapServices, JmapUser
from mailraft.gateway.jmap.settings import JmapOptions
from mailraft.gateway.jmap.subscriptions.credentials import PushCredential
from mailraft.gateway.mailboxes.defaults import create_default_mailboxes
from mailraft.gateway.sessions.registry import SessionRegistry
from mailraft.wire import deletions

PROTOCOL: Final = "jmap"
IDLE_S = 300.0
# The store reports a changed password, but a directory or the issuer of a token does not.
EXTERNAL_VALID_S = 60.0
LOGINS_PER_USER_MAX: Final = 100


class JmapLogin:
    """One session. `valid_until_s` is the time at which its credentials are verified again."""

    def __init__(
        self, services: JmapServices, authenticated: AuthenticatedUser, sent: LoginCredentials
    ) -> None:
        self.authenticated = authenticated
        self.user = JmapUser(
            services, authenticated, PushCredential.from_login(authenticated, sent)
        )
        self._session = authenticated.describe_session(PROTOCOL)
        self.valid_until_s = 0.0
        self.used_s = time.monotonic()
        self.ended = asyncio.Event()
        self._aborts: list[Callable[[], None]] = []

    @property
    def is_busy(self) -> bool:
        """Whether a request or a push stream uses the login."""
        return bool(self._aborts)

    @contextmanager
    def attach(self, abort: Callable[[], None]) -> Iterator[None]:
        """Serve a request of this login in the block, and call `abort` if the login ends first."""
        if self.ended.is_set():
            raise HttpProblemError(401, "the session has ended")
        self._aborts.append(abort)
        try:
            with deletions.act_for_session(self._session):
                yield
        finally:
            self._aborts.remove(abort)
            self.used_s = time.monotonic()

    def end(self, _reason: str = "") -> None:
        """End the session and its requests."""
        self.ended.set()
        for abort in self._aborts:
            abort()

    async def wait_until_unused(self) -> None:
        """Return when the login has ended or has been idle for a long time."""
        while not self.ended.is_set() and (self.is_busy or time.monotonic() < self.used_s + IDLE_S):
            with suppress(TimeoutError):
                await asyncio.wait_for(self.ended.wait(), IDLE_S / 5)


class JmapLogins:
    """The logins of one server."""

    def __init__(
        self, services: JmapServices, options: JmapOptions, sessions: SessionRegistry
    ) -> None:
        self._services = services
        self._options = options
        self._sessions = sessions
        self._hash_key = secrets.token_bytes(32)
        # The keys are an address with a login name, and then a keyed hash of the credentials.
        self._logins: dict[tuple[str, str], dict[bytes, JmapLogin]] = {}
        self._locks: WeakValueDictionary[tuple[str, bytes], asyncio.Lock] = WeakValueDictionary()
        self._tasks: dict[asyncio.Task[None], JmapLogin] = {}

    @property
    def challenges(self) -> list[str]:
        """The values of WWW-Authenticate."""
        schemes = {
            SecretKind.PASSWORD: 'Basic realm="JMAP", charset="UTF-8"',
            SecretKind.TOKEN: 'Bearer realm="JMAP"',
        }
        return [
            each for kind, each in schemes.items() if kind in self._services.logins.secret_kinds
        ]

    async def authenticate(self, authorization: str, address: str) -> JmapLogin:
        """Return the login for an Authorization field. Raises HttpProblemError or MailraftError."""
        credentials = self._parse(authorization)
        client = (address, credentials.name)
        digest = hmac.digest(self._hash_key, authorization.encode(), "sha256")
        async with self._locks.setdefault((address, digest), asyncio.Lock()):
            known = self._logins.get(client, {})
            login = known.get(digest)
            if login and not login.ended.is_set() and time.monotonic() < login.valid_until_s:
                return login
            if login is None and credentials.kind is SecretKind.PASSWORD:
                # Otherwise a right guess from the user's address would evade the throttle.
                for other in known.values():
                    other.valid_until_s = 0
            user = await self._verify(credentials, address, login)
            if login and login.authenticated[:2] != user[:2]:
                login.end()  # The name now belongs to another account.
            if login is None or login.ended.is_set():
                login = await self._start(user, credentials, client, digest)
            # The monitor knows only the first login, which another back end may have verified.
            first = login.authenticated
            is_watched = (first.master or first).password_name is not None
            login.valid_until_s = math.inf if is_watched else time.monotonic() + EXTERNAL_VALID_S
            return login

    async def close(self) -> None:
        """End all logins."""
        for login in self._tasks.values():
            login.end()
        if self._tasks:
            await asyncio.wait(self._tasks)

    def _parse(self, authorization: str) -> LoginCredentials:
        scheme, _, value = authorization.partition(" ")
        if authorization.isascii():
            if (
                scheme.lower() == "bearer"
                and SecretKind.TOKEN in self._services.logins.secret_kinds
            ):
                return LoginCredentials("", value.strip(), kind=SecretKind.TOKEN)
            if scheme.lower() == "basic":
                with suppress(ValueError):
                    decoded = base64.b64decode(value.strip(), validate=True).decode()
                    name, password = decoded.split(":", 1)
                    return LoginCredentials(name, password)
        raise HttpProblemError(401, "the request needs credentials of a scheme in WWW-Authenticate")

    async def _verify(
        self, credentials: LoginCredentials, address: str, earlier: JmapLogin | None
    ) -> AuthenticatedUser:
        try:
            return await self._services.logins.log_in(credentials, address, PROTOCOL)
        except LoginThrottledError:
            raise HttpProblemError(429, "too many logins have failed; try again later") from None
        except AccountNotMovedError as error:
            if earlier is not None:
                earlier.end()
            raise HttpProblemError(503, f"{error.message}; try again later") from None
        except AuthenticationError:
            if earlier is not None:
                earlier.end()
            raise HttpProblemError(401, "authentication has failed") from None

    async def _start(
        self,
        user: AuthenticatedUser,
        sent: LoginCredentials,
        client: tuple[str, str],
        digest: bytes,
    ) -> JmapLogin:
        if self._services.default_mailboxes:
            mail = self._services.client.for_incarnation(user.account_id, user.incarnation)
            await create_default_mailboxes(mail, user.account_id)
        self._evict(user.account_id)
        login = JmapLogin(self._services, user, sent)
        task = asyncio.create_task(self._keep(login, client, digest))
        self._tasks[task] = login
        task.add_done_callback(self._tasks.pop)
        await asyncio.sleep(0)  # The task registers the login in its first step.
        return login

    async def _keep(self, login: JmapLogin, client: tuple[str, str], digest: bytes) -> None:
        self._logins.setdefault(client, {})[digest] = login
        try:
            with self._sessions.register(login.authenticated, PROTOCOL, client[0], login.end):
                await login.wait_until_unused()
        finally:
            login.end()
            known = self._logins.get(client, {})
            if known.get(digest) is login:
                del known[digest]
                if not known:
                    del self._logins[client]

    def _evict(self, account_id: str) -> None:
        """End the least recently used login at a limit. The connections bound the busy ones."""
        idle = [e for e in self._tasks.values() if not e.is_busy and not e.ended.is_set()]
        own = [each for each in idle if each.authenticated.account_id == account_id]
        if len(own) >= LOGINS_PER_USER_MAX:
            min(own, key=lambda each: each.used_s).end()
        elif len(idle) >= self._options.connections_max:
            min(idle, key=lambda each: each.used_s).end()
