"""Deletes an account, and removes it from all aliases and forwarding addresses."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Self

from mailraft.accounts.aliases import warnings as alias_warnings
from mailraft.accounts.aliases.references import AliasChange
from mailraft.accounts.documents import is_queued_mail
from mailraft.accounts.queue import entries
from mailraft.client import AsyncClient
from mailraft.common.errors import SettingsError
from mailraft.v1 import account_pb2
from mailraft.wire import limits
from mailraft.wire.name_search import WEB_ACCOUNT


@dataclass(frozen=True, slots=True)
class AccountDeletion:
    """What the deletion of an account would remove, so that it can be confirmed before it runs."""

    account: account_pb2.Account
    alias_changes: list[AliasChange]
    queued_mails: int
    warnings: list[str]

    @classmethod
    async def plan(cls, client: AsyncClient, account_id: str, domains: Iterable[str] = ()) -> Self:
        """Plan a deletion. In `domains`, the target `user@domain` refers to the account `user`."""
        if account_id == WEB_ACCOUNT:  # The admins would keep their rights without being listed.
            raise SettingsError(f"{WEB_ACCOUNT} belongs to the web process and cannot be deleted")
        account = await client.get_account(account_id)
        references, warnings = await alias_warnings.load_references(
            client, domains, deleting=account_id
        )
        changes = await references.plan_deletion(account_id)
        warnings += await alias_warnings.describe_ambiguous(references, account_id)
        if queued_mails := await _count_queued_mails(client, account):
            warnings.append(
                f"deleting {account_id} discards {queued_mails} queued outgoing mails; "
                f"see: mailraft queue list --account {account_id}"
            )
        return cls(account, changes, queued_mails, warnings)

    async def run(self, client: AsyncClient) -> None:
        """Delete the account, but no later account of the same name."""
        account_id = self.account.account_id
        # The aliases come first, so that the deletion can be repeated if it is interrupted.
        for change in self.alias_changes:
            await change.apply(client)
        await client.for_incarnation(account_id, self.account.incarnation).delete_account(
            account_id, force=bool(self.account.usage.messages)
        )

    def describe_interruption(self) -> list[str]:
        """Return the sentences that tell an administrator what a failed `run` may have changed."""
        return [
            f"the alias {holder.name} may have been changed; its targets were: "
            + " ".join(holder.targets)
            for holder, _ in self.alias_changes
        ]


async def _count_queued_mails(client: AsyncClient, account: account_pb2.Account) -> int:
    # A cluster that is older than 0.5.0 reports no documents, and cannot list them.
    if not account.documents:
        return 0
    listing = client.list_documents(
        account.account_id, entries.PREFIX, page_size=limits.PAGE_SIZE_MAX
    )
    return sum([is_queued_mail(each.name) async for each in listing])
