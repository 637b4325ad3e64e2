"""Plans and runs the deletion of an account or a team mailbox, for every kind of caller."""

from __future__ import annotations

from dataclasses import dataclass, replace

from mailraft.accounts.administration import deletion_effects
from mailraft.accounts.administration.context import AdminContext, check_etag
from mailraft.accounts.administration.deletion_effects import DeletionEffect
from mailraft.accounts.administration.errors import StateConflictError
from mailraft.accounts.aliases.changes import AliasChange
from mailraft.accounts.deletion import AccountDeletion
from mailraft.accounts.renaming.intents import RenameConflictError


@dataclass(frozen=True, slots=True)
class DeletionReport:
    """What a deletion will remove or has removed. Only `deletion` names other domains' aliases."""

    deletion: AccountDeletion
    alias_changes: list[AliasChange]
    account_effects: list[DeletionEffect]

    @property
    def effects(self) -> list[DeletionEffect]:
        """All consequences that the caller may know about."""
        return [
            *deletion_effects.describe_mail(self.deletion.account, self.deletion.queued_mails),
            *deletion_effects.describe_alias_changes(self.alias_changes),
            *self.account_effects,
        ]


async def plan_deletion(context: AdminContext, account_id: str) -> DeletionReport:
    """Return what the deletion of an account would remove, without changing anything."""
    account = await context.find_account(account_id)
    client = context.bind_client(account)
    deletion = await AccountDeletion.plan(client, account.account_id, context.domain_table)
    effects = await deletion_effects.describe_account(context, deletion.account)
    return DeletionReport(deletion, _select_visible(context, deletion.alias_changes), effects)


async def run_deletion(
    context: AdminContext, plan: DeletionReport, *, etag: str = ""
) -> DeletionReport:
    """Delete the planned account, and report the aliases that have actually changed.

    The account is also removed from the aliases of other domains, whose mail would bounce.
    """
    planned = plan.deletion.account
    pinned = context.for_incarnation(planned.account_id, planned.incarnation)
    account = await pinned.find_changeable_account(planned.account_id)
    check_etag(account.etag, etag)
    # The final search must be able to see a new account with the same name.
    client = context.unpinned_client or context.client
    try:
        changes = await plan.deletion.run(client, etag=etag)
    except RenameConflictError:
        if context.is_operator:
            raise
        raise StateConflictError(
            f"{planned.account_id} is being renamed; try again later"
        ) from None
    return replace(plan, alias_changes=_select_visible(context, changes))


def _select_visible(context: AdminContext, changes: list[AliasChange]) -> list[AliasChange]:
    return [each for each in changes if context.can_see(each.holder.name)]
