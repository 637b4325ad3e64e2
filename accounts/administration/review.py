"""Collects what an admin must review when the user of an account leaves.

The names of other domains appear only where the account itself stores them.
"""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

from mailraft.accounts.administration import aliases, forwarding, out_of_office, passwords, shares
from mailraft.accounts.administration.context import AdminContext
from mailraft.accounts.administration.filters import FilterSummary, summarize_filters
from mailraft.accounts.renaming.intents import read_account
from mailraft.accounts.shares import names, reports
from mailraft.accounts.shares.pointers import CONCURRENT_ACCOUNTS_MAX
from mailraft.accounts.shares.received import ShareFinder
from mailraft.common.concurrency import run_concurrently


class MailSources(NamedTuple):
    """The aliases and the forwarding accounts that have an account as a target."""

    aliases: list[str]
    forwarders: list[str]


class ReceivedAccess(NamedTuple):
    """A user's groups, and the user's rights in team mailboxes and in other accounts.

    The grantee of a grant is empty if it is a group outside the caller's domains.
    """

    groups: list[str]
    teams: list[reports.GrantDescription]
    shares: list[reports.GrantDescription]


class AccountReview(NamedTuple):
    """The ways in which mail reaches and leaves an account, and who has access to what."""

    sources: MailSources
    received: ReceivedAccess
    given: list[shares.AccountShare]
    forwarding: tuple[str, ...]
    filters: FilterSummary
    device_passwords: list[str]
    reply: out_of_office.ReplyStatus


async def review_account(context: AdminContext, account_id: str) -> AccountReview:
    """Return the review of an account, or raise the error of a part that cannot be read."""
    account = await context.find_changeable_account(account_id)
    name = account.account_id
    context = context.for_incarnation(name, account.incarnation)
    return AccountReview(
        await list_sources(context, name),
        await list_received(context, name),
        await shares.list_shares(context, name),
        (await forwarding.get_forwarding(context, name)).targets,
        await summarize_filters(context, name),
        [each.name for each in await passwords.list_passwords(context, name) if each.name],
        await out_of_office.get_reply(context, name),
    )


async def list_sources(context: AdminContext, account_id: str) -> MailSources:
    """Return the names in the caller's domains whose mail goes directly to an account."""
    account = await context.find_account(account_id)
    holders = await aliases.list_by_target(context, account.account_id)
    return MailSources(
        [each.name for each in holders if not each.is_account],
        [each.name for each in holders if each.is_account],
    )


async def list_received(context: AdminContext, account_id: str) -> ReceivedAccess:
    """Return the groups and the mailboxes of the caller's domains to which a user has access."""
    client = context.client
    user = await context.find_account(account_id)
    principal = (
        await ShareFinder(client).for_user(user.account_id, user.incarnation).get_principal()
    )
    groups = [each for each in principal.groups if context.authority.covers(each.name)]
    visible = {user.account_id, names.ANYONE, *map(names.format_identifier, groups)}
    grants = [
        each if each.grantee in visible else each._replace(grantee="")
        for each in await reports.list_received(client, user)
        if context.can_see(each.owner)
    ]
    reads = (partial(read_account, client, owner) for owner in {each.owner for each in grants})
    owners = await run_concurrently(reads, CONCURRENT_ACCOUNTS_MAX)
    teams = {each.account_id for each in owners if each and names.TEAM_ATTRIBUTE in each.attributes}
    return ReceivedAccess(
        [each.name for each in groups],
        [each for each in grants if each.owner in teams],
        [each for each in grants if each.owner not in teams],
    )
