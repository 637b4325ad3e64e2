"""Reads the name pointers, which lead from a folded name to its spellings
(docs/design/gateway.md).

These alternatives were rejected:

- A cache in the gateway would hide a new alias, and would rarely hit at 40 messages per mailbox and
  day.
- With an index of spellings in each name's own shard, an unknown recipient would cost a read of
  every shard.
- Deleting a pointer with its name would race with the creation of that name in the other shard.
  Nodes therefore remove it later (node/mailstore/accounts/pointer_expiry.py).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Final

from mailraft.client import AsyncClient, Consistency
from mailraft.v1 import login_pb2
from mailraft.wire import errors, target_pointers
from mailraft.wire.addresses import get_base_name

UNSUPPORTED_RETRY_S: Final = 10.0
DOMAINS_MAX: Final = 10_000
# The causes are an unfinished upgrade, a certificate that is limited to some accounts, and a router
# of release 0.5.0, which takes the call for an empty item if it is part of a batch.
_UNSUPPORTED: Final = (
    errors.FeatureNotEnabledError,
    errors.PermissionDeniedError,
    errors.UnimplementedError,
    errors.BadFieldError,
)


class PointerReader:
    """Calls LookUpName, and predicts for which addresses that call is the only one needed.

    The prediction affects only the order of reads, and never their result.
    """

    def __init__(self, mail: AsyncClient, now: Callable[[], float]) -> None:
        self._client, self._now = mail, now
        self._retry_at_s = -math.inf
        self._retry_holders_at_s = -math.inf
        self._bare_domains: set[str] = set()

    async def look_up(self, folded: str) -> login_pb2.LookUpNameResponse | None:
        """Read a folded name and its base name. Return None if this client cannot use pointers."""
        if self._now() < self._retry_at_s:
            return None
        base = get_base_name(folded)
        try:
            return await self._client.look_up_name(
                base, "" if folded == base else folded, consistency=Consistency.LEASE
            )
        except _UNSUPPORTED:
            self._retry_at_s = self._now() + UNSUPPORTED_RETRY_S
            return None

    async def list_holders(
        self, folded: str, delimiters: str, domains: Sequence[str]
    ) -> Sequence[str] | None:
        """Return the names that have had a folded name as a target, or None if that is unknown."""
        if self._now() < self._retry_holders_at_s:
            return None
        query = login_pb2.HolderQuery(delimiters=delimiters)
        if len(domains) <= target_pointers.QUERY_DOMAINS_MAX:
            query.domains.extend(domains)
        try:
            response = await self._client.look_up_name(
                get_base_name(folded), folded, holders=query, consistency=Consistency.LEASE
            )
        except _UNSUPPORTED:
            self._retry_holders_at_s = self._now() + UNSUPPORTED_RETRY_S
            return None
        return response.address_spellings if response.holders_complete else None

    def expects_bare_account(self, domain: str) -> bool:
        """Return whether the last account that was found for a domain had no domain in its id."""
        return domain.lower() in self._bare_domains

    def record_match(self, domain: str, account_id: str) -> None:
        """Record the account that an address in a domain has matched."""
        if "@" in account_id:
            self._bare_domains.discard(domain.lower())
            return
        if len(self._bare_domains) >= DOMAINS_MAX:
            self._bare_domains.clear()
        self._bare_domains.add(domain.lower())
