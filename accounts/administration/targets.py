"""Checks the targets of an alias or the forwarding addresses of an account for a caller."""

from __future__ import annotations

import re
from collections.abc import Sequence
from difflib import SequenceMatcher
from typing import Final

from mailraft.accounts.addresses.directory import DirectoryEntry
from mailraft.accounts.addresses.typed import find_host_name_problem
from mailraft.accounts.administration.context import AdminContext
from mailraft.accounts.administration.errors import InvalidValueError, attribute_errors
from mailraft.accounts.aliases import table
from mailraft.accounts.aliases.owners import TargetOwners
from mailraft.wire.addresses import MailAddress, ascii_domain, fold, is_valid_domain, unicode_domain

# In a domain of usual length, this covers one wrong or missing letter, or two swapped ones.
_TYPO_SIMILARITY_MIN: Final = 0.9
_LISTED_TARGETS_MAX: Final = 10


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
            check_form(context, existing.name, each)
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


def check_form(context: AdminContext, holder: str, target: str) -> None:
    """Refuse a new target of `holder` that mail cannot reach, or that the caller may not use."""
    problem = _find_syntax_problem(target)
    if not problem and not context.authority.is_global:
        problem = _find_forbidden_route(context, holder, target)
    if problem:
        context.refuse_or_warn(InvalidValueError(f"{target!r} {problem}", "targets"))


def list_doubts(context: AdminContext, holder: str, targets: Sequence[str]) -> list[str]:
    """Return a warning for each domain of the targets that is permitted, but looks mistyped."""
    home = context.domain_table.get_home_domain(holder)
    doubts = []
    for domain, target in {_get_domain(each): each for each in targets}.items():
        if _is_incomplete(context, holder, domain):
            doubts.append(f"{target} has no complete domain, so Postfix needs a route for it")
        elif _is_external(context, holder, domain) and _is_similar(domain, home):
            doubts.append(f"{target} is an external address (did you mean {unicode_domain(home)}?)")
    return doubts


async def describe_unknown_targets(
    context: AdminContext, holder: str, targets: Sequence[str], owners: TargetOwners
) -> list[str]:
    """Return a warning about the targets that do not exist in the other hosted domains.

    They are permitted, because a login back end or another table of Postfix may know them.
    """
    checked = [each for each in targets if _may_report_absence(context, holder, each)]
    await owners.look_up(checked)
    unknown = list(filter(owners.is_unknown, checked))
    if not unknown:
        return []
    listed = ", ".join(unknown[:_LISTED_TARGETS_MAX])
    if len(unknown) > _LISTED_TARGETS_MAX:
        listed += f" and {len(unknown) - _LISTED_TARGETS_MAX:,} more"
    return [f"there is no account or alias named {listed}, so mail that is sent there may bounce"]


def _may_report_absence(context: AdminContext, holder: str, target: str) -> bool:
    domains = context.domain_table
    local_part, domain = MailAddress.parse(target)
    if not local_part or not domains.is_hosted(domain):
        return False
    if table.is_in_own_domain(domains, holder, target):  # An unknown target is an error there.
        return False
    # The warning would otherwise reveal which addresses another tenant has.
    resolved = domains.resolve_domain(domain)
    return context.authority.covers(f"@{resolved}") or resolved == domains.get_home_domain(holder)


def _find_syntax_problem(target: str) -> str:
    local_part, domain = MailAddress.parse(target)
    if not target.isprintable() or any(each in target for each in ' ,;<>"'):
        return "is not a single plain address"
    # A name without a domain must exist, and the id of an account can have any character.
    if not domain or (domain.startswith("[") and is_valid_domain(domain)):
        return ""
    if problem := find_host_name_problem(domain):
        return f"has no valid domain: {problem}"
    if special := re.search(r"[:()\[\]\\]", local_part):
        return f"must not contain the character {special[0]!r}"
    return ""


def _find_forbidden_route(context: AdminContext, holder: str, target: str) -> str:
    local_part, domain = MailAddress.parse(target)
    if not domain or domain.startswith("[") or _is_incomplete(context, holder, _get_domain(target)):
        return "must be a complete address, such as name@example.org"
    if any(each in local_part for each in "%!"):
        return "must not contain % or !, which select a route"
    if not local_part and not context.authority.covers(target):
        return "stands for a whole domain that you do not manage"
    return ""


def _get_domain(address: str) -> str:
    return ascii_domain(MailAddress.parse(address).domain)


def _is_external(context: AdminContext, holder: str, domain: str) -> bool:
    return domain not in ("", _get_domain(holder)) and not context.domain_table.is_hosted(domain)


def _is_incomplete(context: AdminContext, holder: str, domain: str) -> bool:
    is_single_label = "." not in domain and not domain.startswith("[")
    return is_single_label and _is_external(context, holder, domain)


def _is_similar(domain: str, other: str) -> bool:
    matcher = SequenceMatcher(None, domain, other)
    return matcher.quick_ratio() >= _TYPO_SIMILARITY_MIN and matcher.ratio() >= _TYPO_SIMILARITY_MIN
