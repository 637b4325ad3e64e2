"""Asks the login back ends which user has an address or a login name."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final, NamedTuple

from mailraft.accounts.domains.table import DomainTable
from mailraft.gateway.auth.authenticator import Authenticator
from mailraft.gateway.auth.calls import BackendCalls
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.wire import limits
from mailraft.wire.addresses import (
    MailAddress,
    ascii_domain,
    fold,
    has_control_characters,
)
from mailraft.wire.caches import BudgetedTtlCache

# Postfix looks up one recipient several times. Mail for a new user bounces as long as the address
# is cached as unknown, so that time is short.
KNOWN_TTL_S, UNKNOWN_TTL_S = 60.0, 5.0
CACHED_ADDRESSES_MAX: Final = 10_000


class BackendUser(NamedTuple):
    """A user, under the name that one login back end uses."""

    name: str
    backend: Authenticator


class ExternalRecipients:
    """Looks up users in the back ends, and caches the answers about recipients.

    Postfix also looks up the recipients of outgoing mail. Limiting the domains keeps those
    addresses from the back ends, and keeps outgoing mail flowing while a back end is down.

    All lookups raise BackendUnavailableError. A later back end is not asked in that case, because
    it might name another user, and a delivery cannot be undone.
    """

    def __init__(
        self,
        backends: Sequence[Authenticator],
        domains: Sequence[str],
        metrics: GatewayMetrics,
        now: Callable[[], float] = time.monotonic,
        *,
        get_table: Callable[[], DomainTable] = DomainTable,
    ) -> None:
        self._get_table = get_table
        # These are the back ends that can be asked about a user who has sent no credentials.
        self.backends = [
            each for each in backends if each.knows_recipients or each.knows_login_names
        ]
        self._calls = {each: BackendCalls(each, "recipient", metrics) for each in self.backends}
        self._domains = {ascii_domain(each) for each in domains}
        # The caches are separate, so that mail to invented addresses evicts no real user.
        self._known: BudgetedTtlCache[str, Sequence[BackendUser]] = BudgetedTtlCache(
            "recipient_cache", CACHED_ADDRESSES_MAX, KNOWN_TTL_S, entry_bytes=1_000, now=now
        )
        self._unknown: BudgetedTtlCache[str, None] = BudgetedTtlCache(
            "recipient_cache", CACHED_ADDRESSES_MAX, UNKNOWN_TTL_S, now=now
        )

    def is_served(self, address: MailAddress) -> bool:
        """Return whether the back ends are asked about the address."""
        text = address.to_unquoted()
        domain = ascii_domain(address.domain)
        return (
            bool(address.local_part)
            and (domain in self._domains or self._get_table().is_hosted(domain))
            and len(text) <= limits.ALIAS_TARGET_MAX_BYTES
            and not has_control_characters(text)
        )

    async def look_up(self, address: MailAddress, *, cached: bool = True) -> Sequence[BackendUser]:
        """Return the users who have the address, according to the first back end that knows it."""
        if not self.is_served(address):
            return ()
        key = fold(address.to_unquoted())
        if cached and ((users := self._known.get(key, ())) or key in self._unknown):
            return users
        for backend in self.backends:
            if users := await self.look_up_in(backend, key):
                self._known[key] = users
                return users
        self._known.pop(key, None)
        self._unknown[key] = None
        return ()

    async def look_up_in(self, backend: Authenticator, address: str) -> Sequence[BackendUser]:
        """Return the users to whom one back end assigns an address in canonical form."""
        if not backend.knows_recipients:
            return ()
        names = await self._call(backend, partial(backend.find_recipients, address))
        users = [BackendUser(each, backend) for each in names]
        parsed = MailAddress.parse(address)
        if parsed.domain in self._domains or not self._get_table().is_hosted(parsed.domain):
            return users
        return [each for each in users if await self._confirm_owner(each, parsed)]

    async def _confirm_owner(self, user: BackendUser, address: MailAddress) -> bool:
        """Return whether a user has an address in a stored domain that no setting names.

        A back end that was configured for other domains may look only at the local part, and would
        then give a tenant's addresses to its own users.
        """
        if MailAddress.parse(fold(user.name)).domain == address.domain:
            return True
        return address in (await self.list_addresses(user) or ())

    async def find_login_name(self, login_name: str) -> BackendUser | None:
        """Return the user who logs in with this name, or None if no back end reports one."""
        if len(login_name) > limits.ACCOUNT_ID_MAX_BYTES:
            return None
        for backend in self.backends:
            if backend.knows_login_names and (
                name := await self._call(backend, partial(backend.find_login_name, login_name))
            ):
                return BackendUser(name, backend)
        return None

    async def list_addresses(self, user: BackendUser) -> Sequence[MailAddress] | None:
        """Return a user's addresses in the served domains, or None if the user is not reported."""
        if not user.backend.knows_login_names:
            return None
        texts = await self._call(user.backend, partial(user.backend.list_addresses, user.name))
        if texts is None:
            return None
        addresses = (MailAddress.parse(fold(each)) for each in texts)
        return [each for each in addresses if self.is_served(each)]

    async def _call[T](self, backend: Authenticator, call: Callable[[], Awaitable[T]]) -> T:
        calls = self._calls[backend]
        async with calls.acquire_slot():
            return await calls.run(call(), lambda found: "accepted" if found else "unknown_user")
