"""Finds the recipients of the messages of an MTA, from the cache where that is safe.

A cached recipient is a guess. Its write carries a precondition, and if anything but that write is
needed, or the write does not succeed, the address is resolved and the delivery is repeated for it.
The repetition has the same request id, like a retry by the MTA, so it stores nothing twice.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence
from typing import Final

from mailraft.accounts.addresses.resolver import (
    AddressResolver,
    DeliveryTarget,
    ExternalTargetError,
)
from mailraft.client import AsyncClient
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.gateway.delivery.envelope import EnvelopePath
from mailraft.gateway.delivery.recipients import CONCURRENT_LOOKUPS_MAX, ResolvedRecipient
from mailraft.gateway.delivery.replies import UNKNOWN_USER, error_to_reply
from mailraft.gateway.filtering.service import MailFilter
from mailraft.gateway.quota.warning_mail import compute_percentage
from mailraft.wire import errors, feature_levels

# A write that exceeds the quota is repeated after a lookup, so a full account would cost two.
USAGE_MAX_PERCENTAGE: Final = 90


class RecipientLookups:
    """Resolves the addresses that an MTA has expanded, or guesses them from the cache."""

    def __init__(
        self,
        client: AsyncClient,
        addresses: AddressResolver,
        mail_filter: MailFilter | None,
        metrics: GatewayMetrics,
    ) -> None:
        self._client = client
        self._addresses = addresses
        self._cache = addresses.enable_cache()
        self._filter = mail_filter
        self._hits = metrics.cached_recipients.labels("confirmed")
        self._misses = metrics.cached_recipients.labels("resolved")

    async def resolve(self, path: EnvelopePath) -> ResolvedRecipient:
        """Look an address up in the store. A failure is returned as a refusal."""
        try:
            destinations = await self._addresses.resolve(path.address)
        except ExternalTargetError as error:
            refusal = f"451 4.3.5 the MTA has to expand this alias: {error}"
        except errors.MailraftError as error:
            refusal = error_to_reply(error)
        else:
            return ResolvedRecipient(path, destinations, (), "" if destinations else UNKNOWN_USER)
        return ResolvedRecipient(path, {}, (), refusal)

    async def guess(self, path: EnvelopePath) -> ResolvedRecipient | None:
        """Return a cached recipient whose delivery is likely to need only one write, or None."""
        if self._client.known_feature_level < feature_levels.RECIPIENT_PRECONDITIONS:
            return None
        try:
            local = await self._addresses.guess(path.address)
        except errors.MailraftError:  # The lookup that follows reports the error.
            return None
        if local is None:
            return None
        account = local.account
        if self._filter is not None and self._filter.applies_to_all_mail(account):
            return None
        if account.HasField("quota") and compute_percentage(account) >= USAGE_MAX_PERCENTAGE:
            return None
        return ResolvedRecipient(path, {DeliveryTarget(account.account_id): local}, is_cached=True)

    async def resolve_cached(
        self, recipients: Sequence[ResolvedRecipient]
    ) -> list[ResolvedRecipient]:
        """Return the recipients, with each cached one replaced by the result of a lookup."""
        slots = asyncio.Semaphore(CONCURRENT_LOOKUPS_MAX)

        async def resolve(recipient: ResolvedRecipient) -> ResolvedRecipient:
            if not recipient.is_cached:
                return recipient
            self._misses.inc()
            self._cache.discard(recipient.path.address)
            async with slots:
                return await self.resolve(recipient.path)

        return await asyncio.gather(*map(resolve, recipients))

    def record_confirmation(self) -> None:
        """Count a delivery that has needed no lookup."""
        self._hits.inc()

    def record_failure(self, error: errors.MailraftError | None) -> None:
        """Empty the cache if the write for a cached recipient has found its shard unavailable.

        Only the addresses of available shards enter the cache again. The others are deferred at
        RCPT, where they hold no write slot.
        """
        if isinstance(error, errors.UnavailableError | errors.TimedOutError):
            self._cache.clear()


def have_common_account(recipients: Sequence[ResolvedRecipient]) -> bool:
    """Return whether a cached recipient has the account of another recipient.

    Both would share one write, which can check the precondition of only one address.
    """
    if len(recipients) == 1:
        return False
    counts = Counter(target.account_id for each in recipients for target in each.destinations)
    return any(
        counts[target.account_id] > 1
        for each in recipients
        if each.is_cached
        for target in each.destinations
    )
