"""Previews and reports what the deletion of an account, an alias or a group removes."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from mailraft.accounts.addresses.directory import DirectoryEntry
from mailraft.accounts.administration import aliases, deletion_effects, deletions, groups
from mailraft.accounts.administration.deletion_effects import DeletionEffect
from mailraft.web.api.operations import ApiCall, ApiResult, OperationGroup
from mailraft.web.api.resources import ResourceModel

OPERATIONS: Final = OperationGroup("Deletions")


class DeletionEffectResource(ResourceModel):
    """One consequence of a deletion."""

    kind: str
    """`mail`, `queued_mail`, `alias_deleted`, `alias_changed`, `forwarding`, `recipient`,
    `broken_target`, `share_given`, `share_received`, `membership`, `team_without_members`,
    `script`, `admin`, or `unchecked` for what could not be read. Kinds may be added."""
    name: str
    """The affected alias, account, group, address or script. It can be empty."""
    description: str
    """The consequence in words."""


class DeletionResource(ResourceModel):
    """What a deletion removes."""

    effects: list[DeletionEffectResource]
    """The consequences in the domains of the token."""


def describe_effects(effects: Iterable[DeletionEffect]) -> DeletionResource:
    """Return the body of a preview or a report."""
    return DeletionResource(effects=[DeletionEffectResource(**each._asdict()) for each in effects])


@OPERATIONS.add("GET", "/accounts/{account}/deletion")
async def preview_account_deletion(call: ApiCall) -> ApiResult[DeletionResource]:
    """Show what deleting an account would remove."""
    plan = await deletions.plan_deletion(call.admin, call.path["account"])
    return ApiResult(describe_effects(plan.effects))


@OPERATIONS.add("GET", "/aliases/{alias}/deletion")
async def preview_alias_deletion(call: ApiCall) -> ApiResult[DeletionResource]:
    """Show whom deleting an alias would affect."""
    alias = DirectoryEntry.from_alias(await aliases.get_alias(call.admin, call.path["alias"]))
    return ApiResult(describe_effects(await deletion_effects.describe_alias(call.admin, alias)))


@OPERATIONS.add("GET", "/groups/{group}/deletion")
async def preview_group_deletion(call: ApiCall) -> ApiResult[DeletionResource]:
    """Show which memberships and rights would end with a group."""
    group = await groups.get_group(call.admin, call.path["group"])
    return ApiResult(describe_effects(await deletion_effects.describe_account(call.admin, group)))
