"""Authenticates users by password, and throttles password guessing."""

from __future__ import annotations

import asyncio
import ipaddress
import time
from collections.abc import Callable, Hashable
from typing import Final, Literal, NamedTuple, Protocol

from cachetools import LRUCache

from mailraft.client import AsyncClient, Consistency, incarnation_of
from mailraft.gateway.common.address_syntax import fold
from mailraft.gateway.common.addresses import Addresses
from mailraft.wire import errors, limits

# After this many wrong passwords from one IP address or for one account, further passwords are not
# checked. The count decreases by one every FAILURE_DECAY_S seconds.
FROM_ADDRESS_MAX: Final = 60
FOR_ACCOUNT_MAX: Final = 20
FORGET_S: Final = 30.0
SLOW_FIRST_S, SLOW_MAX_S = 0.25, 5.0  # The delay of a rejection doubles with each failure.
REMEMBERED_MAX: Final = 100_000  # The number of networks and of accounts that are tracked.
# Further attempts wait for a slot and are then subject to the failure limits, so that guessing in
# parallel gains nothing.
CHECKS_AT_ONCE: Final = 8
WAIT_S: Final = 30.0

Outcome = Literal["ok", "wrong", "limited"]


class Login(NamedTuple):
    """The identity of an authenticated user: an account id and the account's incarnation.

    The incarnation distinguishes the account from a later account with the same id.
    """

    account_id: str
    incarnation: str


class Attempt(NamedTuple):
    """The record of one login attempt, for the metrics and the audit log.

    `account` is empty if the login name is unknown, because the user may have typed a password
    there.
    """

    door: str
    account: str
    peer: str
    outcome: Outcome


class LoginFailedError(Exception):
    """The login was rejected, normally because the name or the password is wrong."""


class LoginThrottledError(LoginFailedError):
    """The password was not checked, because too many recent logins have failed.

    Servers must report this as a temporary failure, or mail clients discard a correct password.
    """


class Authenticator(Protocol):
    """The interface through which the IMAP server checks a user's name and password."""

    async def authenticate(self, name: str, password: str, peer: str, /) -> Login:
        """Return the account that the name and password identify.

        `peer` is the client's IP address. Raises LoginFailedError if the login is rejected, and
        MailraftError if the password cannot be checked at present.
        """


class Logins:
    """Checks login names and passwords against the store, and throttles repeated failures.

    `record` is called with the outcome of each login attempt.
    """

    def __init__(
        self,
        mail: AsyncClient,
        addresses: Addresses,
        record: Callable[[Attempt], None] = lambda _: None,
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        self._mail, self._addresses, self._record = mail, addresses, record
        self._slots = asyncio.Semaphore(CHECKS_AT_ONCE)
        self._by_network, self._by_account = _Failures(now), _Failures(now)
        # This holds the networks from which each user has logged in successfully. A stranger's
        # guesses must not lock the user out of those networks.
        self._known: LRUCache[tuple[str, Login], None] = LRUCache(REMEMBERED_MAX)

    async def authenticate(self, name: str, password: str, peer: str, door: str = "imap") -> Login:
        """Return the account that the login name and password identify.

        `peer` is the client's IP address, and `listener` names the protocol for the metrics and the
        audit log. Raises LoginFailedError, after a delay that grows with each failure, and
        MailraftError if the store fails.
        """
        account_id, network = await self._addresses.login_account(name), _network(peer)
        # An unknown name is also checked and throttled, so that a client cannot tell it from an
        # existing account.
        claimed = Login(fold(name[: limits.ACCOUNT_ID_MAX_BYTES + 1]), "")
        if account_id:
            claimed = Login(account_id, await self._read_incarnation(account_id))
        try:
            async with asyncio.timeout(WAIT_S), self._slots:
                login = await self._check(claimed, password, network)
        except TimeoutError:
            raise errors.OverloadedError(
                "too many password checks are waiting; retry later"
            ) from None
        except LoginFailedError as error:
            outcome: Outcome = "limited" if isinstance(error, LoginThrottledError) else "wrong"
            self._record(Attempt(door, account_id, peer, outcome))
            doublings = min(self._by_network.count(network), 10)
            await asyncio.sleep(min(SLOW_MAX_S, SLOW_FIRST_S * 2**doublings))
            raise
        self._record(Attempt(door, account_id, peer, "ok"))
        return login

    async def _check(self, claimed: Login, password: str, network: str) -> Login:
        if self._by_network.count(network) >= FROM_ADDRESS_MAX:
            raise LoginThrottledError
        known = (network, claimed) in self._known
        if not known and self._by_account.count(claimed) >= FOR_ACCOUNT_MAX:
            self._by_network.add(network)
            raise LoginThrottledError
        login = await self._verify(claimed, password)
        if login is None:
            self._by_network.add(network)
            self._by_account.add(claimed)
            raise LoginFailedError
        self._known[network, login] = None
        return login

    async def _verify(self, claimed: Login, password: str) -> Login | None:
        """Check the password in the store. Return the verified identity, or None if it is wrong."""
        try:
            reply = await self._mail.verify_login(claimed.account_id, password)
        except (errors.LoginFailedError, errors.BadFieldError):  # A field is empty or too long.
            return None
        if not claimed.incarnation:  # The name is not a login name, even if an account has this id.
            return None
        if reply.state:
            return Login(claimed.account_id, incarnation_of(reply.state))
        # Nodes before 0.5.0 return no state. Incarnations never recur, so if the incarnation is the
        # same before and after the check, it is the one that was checked.
        if await self._read_incarnation(claimed.account_id) != claimed.incarnation:
            raise errors.UnavailableError("the account was deleted or recreated during the login")
        return claimed

    async def _read_incarnation(self, account_id: str) -> str:
        """Return the account's current incarnation, or "" if the account does not exist."""
        try:
            account = await self._mail.get_account(account_id, consistency=Consistency.LINEARIZABLE)
        except errors.AccountNotFoundError:
            return ""
        return account.incarnation


def _network(peer: str) -> str:
    """Return the network under which a client's failed logins are counted.

    That is the address itself for IPv4, and its /64 prefix for IPv6, because one client usually
    controls a whole prefix.
    """
    try:
        address = ipaddress.IPv6Address(peer)
    except ValueError:
        return peer
    return str(address.ipv4_mapped or ipaddress.IPv6Network((int(address), 64), strict=False))


class _Failures:
    """Counts failed logins for each network or account. The counts decay over time."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        # Each value is a count and the time of the last failure.
        self._counts: LRUCache[Hashable, tuple[float, float]] = LRUCache(REMEMBERED_MAX)

    def count(self, key: Hashable) -> int:
        return round(self._decayed(key))

    def _decayed(self, key: Hashable) -> float:
        count, then_s = self._counts.get(key, (0.0, 0.0))
        return max(0.0, count - (self._now() - then_s) / FORGET_S)

    def add(self, key: Hashable) -> None:
        self._counts[key] = self._decayed(key) + 1.0, self._now()
