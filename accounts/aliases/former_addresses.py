"""Lets a new account replace the alias that a rename has left under the old name.

Grants and group memberships name an incarnation, and passwords moved with the account, so only
alias targets could pass to the new account. They are pointed at the renamed account first. The
store then exchanges the alias for the account in one command, so that no mail bounces.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Self

from mailraft.accounts.addresses.former_names import is_former_name
from mailraft.accounts.addresses.rename_intents import CopyMark, get_domain_intent_name
from mailraft.accounts.aliases.cleanup import redirect_references
from mailraft.accounts.aliases.references import AliasChange, AliasReference
from mailraft.accounts.aliases.warnings import load_references
from mailraft.accounts.domains.table import Domains
from mailraft.accounts.renaming.intents import get_domain, read_account, read_targets
from mailraft.accounts.renaming.tracing import read_deletion_time_ms
from mailraft.client import AsyncClient, errors
from mailraft.wire import feature_levels


@dataclass(frozen=True, slots=True)
class FormerAddress:
    """An alias that a rename has made, and the other aliases that lead to it.

    `ambiguous` holds the targets that lead to it only if a gateway treats their domain as local.
    With `can_detach`, the store can keep such targets from reaching the new account.
    """

    name: str
    target: str
    changes: list[AliasChange]
    ambiguous: list[AliasReference]
    domains: Domains
    can_detach: bool
    warnings: list[str]

    @classmethod
    async def find(cls, client: AsyncClient, name: str, domains: Domains = ()) -> Self | None:
        """Return the alias with exactly this name if a rename has made it, and else None.

        Raises AccountExistsError if the alias cannot be replaced safely.
        """
        target = await _find_renamed_account(client, name)
        if target is None:
            return None
        level = (await client.capabilities()).feature_level
        if level < feature_levels.RENAMES:
            return None
        await _check_finished(client, name, target)
        can_detach = level >= feature_levels.NEW_OWNERS
        references, warnings = await load_references(client, domains, name=name)
        if warnings and not can_detach:
            raise errors.AccountExistsError(f"{name} is an alias of {target}, and {warnings[0]}")
        ambiguous = await references.find_ambiguous(name)
        if ambiguous and not can_detach:
            raise errors.AccountExistsError(
                f"the alias {ambiguous[0].holder.name} has the target {ambiguous[0].target}, "
                f"which may mean {target}; change that target, or delete the alias {name}"
            )
        changes = await references.plan_rename(name, target)
        return cls(name, target, changes, ambiguous, references.domains, can_detach, warnings)

    async def redirect_aliases(self, client: AsyncClient) -> None:
        """Point the aliases that use the old name at the renamed account."""
        await redirect_references(client, self.name, self.target, self.domains)

    def describe(self, can_see: Callable[[str], bool] = lambda _: True) -> list[str]:
        """Return the sentences that tell an administrator what the replacement changes."""
        summary = (
            f"the new account replaces the alias {self.name}, which a rename left: mail and "
            f"logins for this name no longer reach {self.target}"
        )
        sentences = [summary, *self.warnings]
        sentences += [
            f"the alias {each.holder.name} now names {self.target} instead of {self.name}"
            for each in self.changes
            if can_see(each.holder.name)
        ]
        sentences += [
            f"the alias {holder.name} keeps the target {target}; if its domain is local, it "
            f"reaches neither account, so change it to {self.target}"
            for holder, target, _ in self.ambiguous
            if can_see(holder.name)
        ]
        return sentences


async def _find_renamed_account(client: AsyncClient, name: str) -> str | None:
    """Return the only target of an alias if the account with this name was renamed to it."""
    try:
        alias = await client.get_alias(name)
    except errors.AliasNotFoundError, errors.FeatureNotEnabledError, errors.UnimplementedError:
        return None
    if len(alias.targets) != 1:
        return None
    target = alias.targets[0]
    deleted_ms = await read_deletion_time_ms(client, name)
    if deleted_ms == alias.created_time_ms:  # One command has made both changes.
        return target
    # A second rename or a restore has written the alias again.
    try:
        return target if await is_former_name(client, target, name, deleted_ms) else None
    except (
        errors.AccountNotFoundError,
        errors.AccountNotAllowedError,
        errors.BadFieldError,
        errors.FeatureNotEnabledError,
        errors.UnimplementedError,
    ):
        return None


async def _check_finished(client: AsyncClient, name: str, target: str) -> None:
    """Refuse a name whose rename is unfinished, because a resumed run would find the newcomer."""
    account = await read_account(client, target)
    domain = get_domain(name)
    is_domain_moving = domain and await read_targets(client, get_domain_intent_name(domain))
    if is_domain_moving or (account is not None and CopyMark.read(account)):
        raise errors.AccountExistsError(f"the rename of {name} has not finished yet")
