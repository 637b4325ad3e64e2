"""The steps that `account rename` and `domain rename` share."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING

from mailraft.cluster.cli.output import print_text
from mailraft.cluster.cli.session import CommandSession
from mailraft.cluster.errors import ClusterError
from mailraft.common.progress import ProgressBar
from mailraft.wire import errors

if TYPE_CHECKING:
    from mailraft.accounts.aliases.references import AliasChange
    from mailraft.client import AsyncClient


async def choose_password_client(session: CommandSession, account: str) -> AsyncClient:
    """Return a client that may export the account's passwords, if it has any."""
    if not await session.client.list_passwords(account):
        return session.client
    try:
        await session.admin_client.export_passwords(account)
    except (ClusterError, errors.PermissionDeniedError, errors.UnimplementedError) as error:
        raise ClusterError(
            f"the passwords of {account} cannot be copied: {error.message}",
            "this requires the admin certificate, and routers and nodes of 0.5.0 or later",
        ) from None
    return session.admin_client


async def rename_account(
    session: CommandSession,
    old: str,
    new: str,
    bar: ProgressBar,
    operator: AsyncClient,
    plan_aliases: Callable[[], Awaitable[Sequence[AliasChange]]],
) -> tuple[int, Sequence[AliasChange]]:
    """Rename one account, and return the number of its messages and the changes to aliases.

    If the rename fails, this prints what it has left behind.
    """
    from mailraft.accounts.renaming.account import AccountRename

    renaming = AccountRename(session.client, old, new, bar, operator, plan_aliases)
    try:
        count = await renaming.run()
    except BaseException:
        if status := renaming.describe_interruption():
            print_text(status, err=True)
        raise
    for note in renaming.notes:
        print_text(note, err=True)
    return count, renaming.alias_changes
