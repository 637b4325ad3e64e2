"""Authenticates users by password, and throttles password guessing."""

from __future__ import annotations

import asyncio
import ipaddress
import time
from collections.abc import Callable, Hashable
from typing import Final, Literal, NamedTuple, Protocol

from cachetools import LRUCache

from mailraft.client import AsyncClient, Consistency, get_incarnation
from mailraft.gateway.common.address_syntax import fold
from mailraft.gateway.common.addresses import AddressResolver
from mailraft.wire import errors, limits

# After this many wrong passwords from one IP address or for one account, further passwords are not
# checked. The count decreases by one every FAILURE_DECAY_S seconds.
FAILURES_PER_NETWORK_MAX: Final = 60
FAILURES_PER_ACCOUNT_MAX: Final = 20
FAILURE_DECAY_S: Final = 30.0
# The delay of a rejection doubles with each failure.
FAILURE_DELAY_MIN_S, FAILURE_DELAY_MAX_S = (
    0.25,
    5.0,
)
TRACKED_KEYS_MAX: Final = 100_000  # The number of networks and of accounts that are tracked.
# Further attempts wait for a slot and are then subject to the failure limits, so that guessing in
# parallel gains nothing.
CONCURRENT_CHECKS_MAX: Final = 8
CHECK_TIMEOUT_S: Final = 30.0

LoginOutcome = Literal["ok", "wrong", "limited"]


class AuthenticatedUser(NamedTuple):
    """The identity of an authenticated user: an account id and the account's incarnation.

    The incarnation distinguishes the account from a later account with the same id.
    """

    account_id: str
    incarnation: str


class LoginAttempt(NamedTuple):
    """The record of one login attempt, for the metrics and the audit log.

    `account` is empty if the login name is unknown, because the user may have typed a password
    there.
    """

    listener: str
    account: str
    peer: str
    outcome: LoginOutcome


class AuthenticationError(Exception):
    """The login was rejected, normally because the name or the password is wrong."""


class LoginThrottledError(AuthenticationError):
    """The password was not checked, because too many recent logins have failed.

    Servers must report this as a temporary failure, or mail clients discard a correct password.
    """


class Authenticator(Protocol):
    """The interface through which the IMAP server checks a user's name and password."""

    async def authenticate(self, name: str, password: str, peer: str, /) -> AuthenticatedUser:
        """Return the account that the name and password identify.

        `peer` is the client's IP address. Raises LoginFailedError if the login is rejected, and
        MailraftError if the password cannot be checked at present.
        """


class PasswordAuthenticator:
    """Checks login names and passwords against the store, and throttles repeated failures.

    `record` is called with the outcome of each login attempt.
    """

    def __init__(
        self,
        mail: AsyncClient,
        addresses: AddressResolver,
        record: Callable[[LoginAttempt], None] = lambda _: None,
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        self._client, self._addresses, self._record = mail, addresses, record
        self._slots = asyncio.Semaphore(CONCURRENT_CHECKS_MAX)
        self._by_network, self._by_account = _FailureCounter(now), _FailureCounter(now)
        # This holds the networks from which each user has logged in successfully. A stranger's
        # guesses must not lock the user out of those networks.
        self._trusted_networks: LRUCache[tuple[str, AuthenticatedUser], None] = LRUCache(
            TRACKED_KEYS_MAX
        )

    async def authenticate(
        self, name: str, password: str, peer: str, listener: str = "imap"
    ) -> AuthenticatedUser:
        """Return the account that the login name and password identify.

        `peer` is the client's IP address, and `listener` names the protocol for the metrics and the
        audit log. Raises LoginFailedError, after a delay that grows with each failure, and
        MailraftError if the store fails.
        """
        account_id, network = (
            await self._addresses.find_login_account(name),
            _throttling_network(peer),
        )
        # An unknown name is also checked and throttled, so that a client cannot tell it from an
        # existing account.
        claimed = AuthenticatedUser(fold(name[: limits.ACCOUNT_ID_MAX_BYTES + 1]), "")
        if account_id:
            claimed = AuthenticatedUser(account_id, await self._read_incarnation(account_id))
        try:
            async with asyncio.timeout(CHECK_TIMEOUT_S), self._slots:
                login = await self._check(claimed, password, network)
        except TimeoutError:
            raise errors.OverloadedError(
                "too many password checks are waiting; retry later"
            ) from None
        except AuthenticationError as error:
            outcome: LoginOutcome = "limited" if isinstance(error, LoginThrottledError) else "wrong"
            self._record(LoginAttempt(listener, account_id, peer, outcome))
            doublings = min(self._by_network.count(network), 10)
            await asyncio.sleep(min(FAILURE_DELAY_MAX_S, FAILURE_DELAY_MIN_S * 2**doublings))
            raise
        self._record(LoginAttempt(listener, account_id, peer, "ok"))
        return login

    async def _check(
        self, claimed: AuthenticatedUser, password: str, network: str
    ) -> AuthenticatedUser:
        if self._by_network.count(network) >= FAILURES_PER_NETWORK_MAX:
            raise LoginThrottledError
        is_trusted = (network, claimed) in self._trusted_networks
        if not is_trusted and self._by_account.count(claimed) >= FAILURES_PER_ACCOUNT_MAX:
            self._by_network.add(network)
            raise LoginThrottledError
        login = await self._verify(claimed, password)
        if login is None:
            self._by_network.add(network)
            self._by_account.add(claimed)
            raise AuthenticationError
        self._trusted_networks[network, login] = None
        return login

    async def _verify(self, claimed: AuthenticatedUser, password: str) -> AuthenticatedUser | None:
        """Check the password in the store. Return the verified identity, or None if it is wrong."""
        try:
            reply = await self._client.verify_login(claimed.account_id, password)
        except (errors.LoginFailedError, errors.BadFieldError):  # A field is empty or too long.
            return None
        if not claimed.incarnation:  # The name is not a login name, even if an account has this id.
            return None
        if reply.state:
            return AuthenticatedUser(claimed.account_id, get_incarnation(reply.state))
        # Nodes before 0.5.0 return no state. Incarnations never recur, so if the incarnation is the
        # same before and after the check, it is the one that was checked.
        if await self._read_incarnation(claimed.account_id) != claimed.incarnation:
            raise errors.UnavailableError("the account was deleted or recreated during the login")
        return claimed

    async def _read_incarnation(self, account_id: str) -> str:
        """Return the account's current incarnation, or "" if the account does not exist."""
        try:
            account = await self._client.get_account(
                account_id, consistency=Consistency.LINEARIZABLE
            )
        except errors.AccountNotFoundError:
            return ""
        return account.incarnation


def _throttling_network(peer: str) -> str:
    """Return the network under which a client's failed logins are counted.

    That is the address itself for IPv4, and its /64 prefix for IPv6, because one client usually
    controls a whole prefix.
    """
    try:
        address = ipaddress.IPv6Address(peer)
    except ValueError:
        return peer
    return str(address.ipv4_mapped or ipaddress.IPv6Network((int(address), 64), strict=False))


class _FailureCounter:
    """Counts failed logins for each network or account. The counts decay over time."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        # Each value is a count and the time of the last failure.
        self._counts: LRUCache[Hashable, tuple[float, float]] = LRUCache(TRACKED_KEYS_MAX)

    def count(self, key: Hashable) -> int:
        return round(self._decayed_count(key))

    def _decayed_count(self, key: Hashable) -> float:
        count, last_failure_s = self._counts.get(key, (0.0, 0.0))
        return max(0.0, count - (self._now() - last_failure_s) / FAILURE_DECAY_S)

    def add(self, key: Hashable) -> None:
        self._counts[key] = self._decayed_count(key) + 1.0, self._now()
