"""Reads and sets the forwarding of the caller's own account, or of one that the caller manages.

The addresses are stored in the account, so a user never replaces an alias that an admin has set.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final, NamedTuple

from mailraft.accounts.addresses.directory import (
    DirectoryEntry,
    forwarding_targets,
    keeps_copy,
    with_forwarding,
)
from mailraft.accounts.administration.context import AdminContext, check_etag
from mailraft.accounts.administration.errors import InvalidValueError
from mailraft.accounts.administration.target_updates import TargetUpdate
from mailraft.accounts.conflicts import retry_on_conflict
from mailraft.wire.addresses import MailAddress

TARGETS_MAX: Final = 20
_CHECKED_DOMAINS_MAX: Final = 20


class Forwarding(NamedTuple):
    """The addresses to which an account forwards its mail, and whether it also stores the mail."""

    targets: tuple[str, ...]
    keep_copy: bool


async def get_forwarding(context: AdminContext, account_id: str) -> Forwarding:
    """Return the forwarding of an account."""
    account = await context.find_account(account_id, allow_own=True)
    return Forwarding(forwarding_targets(account), keeps_copy(account))


async def set_forwarding(
    context: AdminContext,
    account_id: str,
    targets: Sequence[str],
    *,
    keep_copy: bool = True,
    etag: str = "",
) -> list[str]:
    """Replace the forwarding addresses, and return warnings. No addresses turn forwarding off."""
    account = await context.find_account(account_id, allow_own=True)
    name = account.account_id
    pinned = context.for_incarnation(name, account.incarnation)
    attempt = partial(_set_forwarding, pinned, name, targets, keep_copy, etag)
    return await retry_on_conflict(name, attempt, has_etag=bool(etag))


async def _set_forwarding(
    context: AdminContext, account_id: str, targets: Sequence[str], keep_copy: bool, etag: str
) -> list[str]:
    account = await context.find_changeable_account(account_id, allow_own=True)
    check_etag(account.etag, etag)
    if len(targets) > TARGETS_MAX:
        raise InvalidValueError(f"mail can go to at most {TARGETS_MAX} addresses", "targets")
    update = TargetUpdate(context, DirectoryEntry.from_account(account))
    entry = await update.check(targets, is_edit=bool(etag))
    directory = context.create_resolver().create_directory()
    for each in entry.targets:
        found = await directory.find(MailAddress.parse(each))
        if found is not None and found.name == entry.name and not found.extension:
            raise InvalidValueError(
                f"{each} is an address of this account; keep a copy instead", "targets"
            )
    # The targets could otherwise send as this user, and as every alias that includes the user.
    attributes = with_forwarding(account, entry.targets, keep_copy=keep_copy, send_as=False)
    await context.client.update_account(entry.name, attributes=attributes, etag=account.etag)
    warnings = await update.verify(entry)
    domains = () if "@" in entry.name else context.policy.domains[:_CHECKED_DOMAINS_MAX]
    return warnings + [
        f"an admin has set an alias for {alias.name}, which applies before this forwarding"
        for domain in domains
        if (alias := await directory.find_name(f"{entry.name}@{domain}")) and not alias.is_account
    ]
