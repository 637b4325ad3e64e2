"""Gives a command the domains and the address policy by which the gateways interpret names."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from mailraft.cluster.cli.connect import find_recipient_delimiter
from mailraft.cluster.cli.session import CommandSession
from mailraft.wire.addresses import unicode_domain

if TYPE_CHECKING:
    from mailraft.accounts.domains.table import DomainTable


async def load_domain_table(
    session: CommandSession,
    domains: Sequence[str] | None = None,
    *,
    across_domains: bool = False,
    required: bool = False,
) -> DomainTable:
    """Return the cluster's table, in which the command's options take precedence.

    Unless it is `required`, an unreadable table only causes a warning, so that the loss of one
    shard does not stop the administration of the accounts in all others.
    """
    from mailraft.accounts.domains.cache import read_domain_table
    from mailraft.accounts.domains.table import AddressOverrides, DomainTable
    from mailraft.wire import errors

    overrides = AddressOverrides(domains or (), find_recipient_delimiter(), across_domains or None)
    try:
        return await read_domain_table(session.client, overrides)
    except errors.PermissionDeniedError, errors.UnauthenticatedError:
        # The command's own calls report the problem if it also affects them.
        if required:
            raise
    except errors.MailraftError as error:
        if required:
            raise
        session.warn(f"the stored domains are ignored, because they cannot be read: {error}")
    return DomainTable(overrides)


async def load_extended_table(session: CommandSession, added: Sequence[str] | None) -> DomainTable:
    """Return the cluster's table with local domains in addition to those of the gateways."""
    table = await load_domain_table(session)
    return table.with_local_domains([*table.local_domains, *(added or ())])


def warn_of_suspension(session: CommandSession, table: DomainTable, account_id: str) -> None:
    """Print a warning if the domain of an account is suspended."""
    if table.is_account_suspended(account_id):
        domain = unicode_domain(table.get_home_domain(account_id))
        session.warn(
            f"the domain {domain} is suspended, so this account cannot log in, and its new mail "
            "is deferred"
        )


async def warn_if_not_moved(session: CommandSession, table: DomainTable, account_id: str) -> None:
    """Print a warning if a change of an account has no effect on the server that has its mail."""
    from mailraft.accounts.domains.stages import read_is_served_here

    if not await read_is_served_here(session.client, table, account_id):
        session.warn(
            f"{account_id} has not moved here; its old server has its own passwords, filters and "
            "out-of-office reply, so make each change there too"
        )
