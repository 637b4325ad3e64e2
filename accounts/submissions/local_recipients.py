"""Decides which recipients a gateway without a relay can serve."""

from __future__ import annotations

import asyncio
from typing import Final

from mailraft.accounts.addresses.directory import UnusableNameError
from mailraft.accounts.addresses.resolver import AddressResolver, ExternalTargetError
from mailraft.accounts.submissions.records import RecipientState, SubmissionRecord
from mailraft.accounts.submissions.senders import FALLBACK_DOMAIN
from mailraft.client import AsyncClient, errors
from mailraft.wire.addresses import MailAddress, ascii_domain

_NO_RELAY: Final = "no SMTP relay is configured; set the gateway's setting smtp_relay"
# No stranger has an address in these domains (RFC 2606).
_RESERVED_DOMAINS: Final = (FALLBACK_DOMAIN, "example.com", "example.net", "example.org")
_UNABLE_TO_ROUTE: Final = "5.4.4"  # See RFC 3463 section 3.5.
_LOOKUPS_MAX: Final = 16


async def refuse_remote_recipients(
    client: AsyncClient, resolver: AddressResolver, record: SubmissionRecord
) -> SubmissionRecord:
    """Fail the recipients that need a relay. Raises RelayNotConfiguredError if all of them do."""
    addresses = record.list_pending()
    remote = []
    for start in range(0, len(addresses), _LOOKUPS_MAX):
        batch = addresses[start : start + _LOOKUPS_MAX]
        results = await asyncio.gather(
            *(_is_local(client, resolver, each, record.sender) for each in batch)
        )
        remote += [each for each, is_local in zip(batch, results, strict=True) if not is_local]
    if len(remote) == len(addresses):
        raise errors.RelayNotConfiguredError(f"<{remote[0]}> {_explain(remote[0], record.sender)}")
    by_reason: dict[str, list[str]] = {}
    for address in remote:
        by_reason.setdefault(_explain(address, record.sender), []).append(address)
    for reason, refused in by_reason.items():
        record = record.with_status(
            refused, RecipientState.FAILED, _UNABLE_TO_ROUTE, f"this {reason}"
        )
    return record


def _explain(address: str, sender: str) -> str:
    if _has_local_domain(address, sender):
        return f"is an unknown user here, and {_NO_RELAY}"
    return f"is not a local address, and {_NO_RELAY}"


def _has_local_domain(address: str, sender: str) -> bool:
    """Return whether the domain of a recipient counts as local even if it is not hosted."""
    domain = ascii_domain(MailAddress.parse(address).domain)
    return domain in (ascii_domain(MailAddress.parse(sender).domain), *_RESERVED_DOMAINS)


async def _is_local(
    client: AsyncClient, resolver: AddressResolver, address: str, sender: str
) -> bool:
    try:
        route = await resolver.find_route(address)
    except ExternalTargetError, UnusableNameError:
        return False
    domain = ascii_domain(MailAddress.parse(address).domain)
    if resolver.table.is_hosted(domain):
        return True  # The delivery reports an unknown user, whom no relay could reach either.
    if not route.account_ids:
        return False
    if _has_local_domain(address, sender):
        return True
    # Without the setting `domains`, the account "anna" matches anna@ in every domain. It must not
    # receive the mail for a stranger who has the same local part.
    strict = AddressResolver(
        client, resolver.table.with_local_domains([FALLBACK_DOMAIN]), resolver.look_up
    )
    return await strict.is_known(address)
