"""Asks the login back ends which user receives the mail for an address, and caches the answers."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Final

from cachetools import TTLCache

from mailraft.accounts.addresses.syntax import (
    MailAddress,
    ascii_domain,
    fold,
    has_control_characters,
)
from mailraft.gateway.auth.authenticator import Authenticator
from mailraft.gateway.auth.calls import BackendCalls
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.wire import limits

# Postfix looks up one recipient several times. Mail for a new user bounces as long as the address
# is cached as unknown, so that time is short.
KNOWN_TTL_S, UNKNOWN_TTL_S = 60.0, 5.0
CACHED_ADDRESSES_MAX: Final = 10_000


class ExternalRecipients:
    """Looks up the addresses of some domains in the back ends that know recipients.

    Postfix also looks up the recipients of outgoing mail. Limiting the domains keeps those
    addresses from the back ends, and keeps outgoing mail flowing while a back end is down.
    """

    def __init__(
        self,
        backends: Sequence[Authenticator],
        domains: Sequence[str],
        metrics: GatewayMetrics,
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        self._chain = [
            BackendCalls(each, "recipient", metrics) for each in backends if each.knows_recipients
        ]
        self._domains = {ascii_domain(each) for each in domains} if self._chain else set()
        # The caches are separate, so that mail to invented addresses evicts no real user.
        self._known: TTLCache[str, str] = TTLCache(CACHED_ADDRESSES_MAX, KNOWN_TTL_S, now)
        self._unknown: TTLCache[str, None] = TTLCache(CACHED_ADDRESSES_MAX, UNKNOWN_TTL_S, now)

    async def look_up(self, address: MailAddress) -> str | None:
        """Return the name of the user who has the address, or None.

        Raises BackendUnavailableError. A later back end is not asked in that case, because it might
        assign the address to another user, and a delivery cannot be undone.
        """
        if not address.local_part or ascii_domain(address.domain) not in self._domains:
            return None
        key = address.to_unquoted()
        if len(key) > limits.ALIAS_TARGET_MAX_BYTES or has_control_characters(key):
            return None
        key = fold(key)
        if (name := self._known.get(key)) or key in self._unknown:
            return name
        for calls in self._chain:
            async with calls.acquire_slot():
                name = await calls.run(calls.backend.find_recipient(key), _get_outcome)
            if name:
                self._known[key] = name
                return name
        self._unknown[key] = None
        return None


def _get_outcome(name: str | None) -> str:
    return "accepted" if name else "unknown_user"
