"""The operations for the account of somebody who leaves."""

from __future__ import annotations

from typing import Final

from pydantic import Field

from mailraft.accounts.administration import filters, review
from mailraft.accounts.shares.reports import GrantDescription
from mailraft.web.api.operations import ApiCall, ApiResult, OperationGroup
from mailraft.web.api.resources import ResourceModel

OPERATIONS: Final = OperationGroup("Accounts")


class ReceivedShareResource(ResourceModel):
    """The rights of a user in another account."""

    owner: str = Field(examples=["info@example.org"])
    """The account that has given the rights."""
    mailbox: str | None
    """The path of the mailbox, or null for the whole account."""
    grantee: str | None
    """The user, `group:NAME` or `anyone`. It is null for a group outside the token's domains."""
    rights: str = Field(examples=["lr"])
    """The letters of RFC 4314."""
    send_as: bool
    """Whether the user may send from the owner's addresses."""


class ReferencesResource(ResourceModel):
    """The aliases, groups and other accounts that refer to an account."""

    aliases: list[str]
    """The aliases that have the account as a target."""
    forwarded_from: list[str]
    """The accounts that forward their mail to it."""
    groups: list[str]
    """The groups of which it is a member."""
    teams: list[ReceivedShareResource]
    """Its rights in team mailboxes."""
    shares: list[ReceivedShareResource]
    """Its rights in the accounts of other users."""


class FiltersResource(ResourceModel):
    """What the active Sieve script of an account, with its includes, may do with a message."""

    scripts: list[str]
    """The names of all stored scripts."""
    active: str | None
    """The name of the active script, or null if there is none."""
    redirects: list[str] = Field(examples=[["alice@example.net"]])
    """The addresses of the `redirect` commands. Variables are not expanded."""
    notifications: list[str]
    """The recipients of the `notify` commands."""
    vacation: bool
    """Whether there is a `vacation` command."""
    complete: bool
    """False if a script could not be examined, such as a global one."""


@OPERATIONS.add("GET", "/accounts/{account}/references")
async def get_references(call: ApiCall) -> ApiResult[ReferencesResource]:
    """Find the aliases, groups, teams and received shares of an account.

    A token with domains sees only those in its domains.
    """
    sources = await review.list_sources(call.admin, call.path["account"])
    received = await review.list_received(call.admin, call.path["account"])
    body = ReferencesResource(
        aliases=sources.aliases,
        forwarded_from=sources.forwarders,
        groups=received.groups,
        teams=[*map(_describe, received.teams)],
        shares=[*map(_describe, received.shares)],
    )
    return ApiResult(body)


@OPERATIONS.add("GET", "/accounts/{account}/filters")
async def get_filters(call: ApiCall) -> ApiResult[FiltersResource]:
    """Find out where the Sieve scripts of an account send mail."""
    summary = await filters.summarize_filters(call.admin, call.path["account"])
    body = FiltersResource(
        scripts=summary.scripts,
        active=summary.active or None,
        redirects=summary.redirects,
        notifications=summary.notifications,
        vacation=summary.has_vacation,
        complete=summary.is_complete,
    )
    return ApiResult(body)


@OPERATIONS.add("DELETE", "/accounts/{account}/filters/active")
async def deactivate_filters(call: ApiCall) -> ApiResult[None]:
    """Deactivate the active Sieve script of an account.

    The scripts remain stored. Forwarding and the out-of-office reply are not affected.
    """
    await filters.deactivate_filters(call.admin, call.path["account"])
    return ApiResult(None)


def _describe(grant: GrantDescription) -> ReceivedShareResource:
    return ReceivedShareResource(
        owner=grant.owner,
        mailbox=grant.mailbox or None,
        grantee=grant.grantee or None,
        rights=grant.rights,
        send_as=grant.send_as,
    )
