"""Checks the targets of an alias or the forwarding addresses of an account for a caller."""

from __future__ import annotations

from collections.abc import Sequence

from mailraft.accounts.addresses.directory import DirectoryEntry
from mailraft.accounts.administration.context import AdminContext
from mailraft.accounts.administration.errors import InvalidValueError, attribute_errors
from mailraft.accounts.aliases import table
from mailraft.accounts.aliases.owners import TargetOwners
from mailraft.wire.addresses import MailAddress, fold


async def build_checked_entry(
    context: AdminContext,
    existing: DirectoryEntry,
    targets: Sequence[str],
    owners: TargetOwners | None = None,
) -> DirectoryEntry:
    """Return an entry with new targets, without duplicates. Raises InvalidValueError.

    Any complete address is a permitted target, because anybody can send mail to it. The result does
    not reveal whether an address of another domain exists.
    """
    for each in targets:
        if each not in existing.targets:
            _check_form(context, each)
    distinct = tuple({fold(each): each for each in targets}.values())
    entry = DirectoryEntry(existing.name, existing.is_account, distinct)
    with attribute_errors("targets"):
        table.check_entry(entry)
        try:
            await table.check_targets(context.create_resolver(), entry, owners)
        except table.AliasExpansionError:
            if context.authority.is_global:
                raise
            # The original message can name an alias of another domain.
            raise InvalidValueError(
                "the targets form a loop, are nested too deeply or have too many recipients",
                "targets",
            ) from None
    return entry


def _check_form(context: AdminContext, target: str) -> None:
    address = MailAddress.parse(target)
    if not target.isprintable() or any(each in target for each in ' ,;<>"'):
        problem = "is not a single plain address"
    elif context.authority.is_global:
        return
    elif not address.domain or address.domain.startswith("["):
        problem = "must be a complete address, such as name@example.org"
    elif any(each in address.local_part for each in "%!"):
        problem = "must not contain % or !, which select a route"
    elif not address.local_part and not context.authority.covers(target):
        problem = "stands for a whole domain that you do not manage"
    else:
        return
    raise InvalidValueError(f"{target!r} {problem}", "targets")
