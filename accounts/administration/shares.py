"""Lists, grants and revokes the rights in the caller's own account and in managed ones."""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import NamedTuple

from mailraft.accounts.administration.authority import (
    GLOBAL_AUTHORITY,
    NO_AUTHORITY,
    AdminAuthority,
)
from mailraft.accounts.administration.context import AdminContext, check_etag
from mailraft.accounts.administration.directory_users import provide_grantee
from mailraft.accounts.administration.errors import (
    InvalidValueError,
    NameInUseError,
    NotPermittedError,
    StateConflictError,
    attribute_errors,
)
from mailraft.accounts.administration.sender_effects import (
    SenderChange,
    report_stranded_mail,
)
from mailraft.accounts.conflicts import retry_on_conflict
from mailraft.accounts.shares import grants, names, reports, teams
from mailraft.accounts.shares.concurrent_changes import RightsPrecondition
from mailraft.accounts.shares.grantees import filter_current
from mailraft.accounts.shares.policy import SharingPolicy
from mailraft.client import Consistency, errors
from mailraft.client.paths import build_paths
from mailraft.v1.account_pb2 import Account
from mailraft.v1.common_pb2 import Grantee
from mailraft.v1.rights_pb2 import Grant
from mailraft.wire.name_search import is_hidden


class AccountShare(NamedTuple):
    """The rights of one grantee in one mailbox, or in the whole account if `mailbox` is ""."""

    id: str
    mailbox: str
    grantee: str
    rights: str
    send_as: bool
    mailbox_id: str

    @property
    def etag(self) -> str:
        """A value that changes with the rights."""
        return _digest(*self)


@dataclass(frozen=True, slots=True)
class _AuthorityPolicy(SharingPolicy):
    """A policy that also requires the grantee's account to be within the caller's authority.

    It is applied after aliases have been followed, so an alias cannot lead out of the domains.
    """

    authority: AdminAuthority = NO_AUTHORITY

    def allows(self, owner_id: str, grantee_id: str) -> bool:
        return (
            self.authority.covers(grantee_id)
            and (names.is_group_account(grantee_id) or not is_hidden(grantee_id))
            and SharingPolicy.allows(self, owner_id, grantee_id)
        )


def build_policy(context: AdminContext, owner_id: str = "") -> SharingPolicy:
    """Return the gateways' sharing policy, narrowed to the grantees that the caller manages.

    In the caller's own account, the same grantees are allowed as over IMAP.
    """
    is_own = context.user is not None and owner_id == context.user.account_id
    authority = GLOBAL_AUTHORITY if is_own else context.authority
    policy = context.policy
    return _AuthorityPolicy(
        policy.domains, policy.allow_other_domains, authority, table=context.domain_table
    )


async def provide_members(
    context: AdminContext, owner_id: str, members: Sequence[str], *, dry_run: bool = False
) -> Sequence[str]:
    """Return the new members of a team or a group, with accounts for the directory's users."""
    if dry_run:
        return members
    policy = build_policy(context)
    return [await provide_grantee(context, each, owner_id, policy) for each in members]


async def list_shares(context: AdminContext, owner_id: str) -> list[AccountShare]:
    """Return the effective grants of an account, sorted by mailbox and grantee."""
    return await _list(context, await context.find_account(owner_id, allow_own=True))


async def get_share(context: AdminContext, owner_id: str, share_id: str) -> AccountShare:
    """Return one grant of an account. Raises NotFoundError."""
    for each in await list_shares(context, owner_id):
        if each.id == share_id:
            return each
    raise errors.NotFoundError("the account has no such share")


def check_subtree(mailbox: str | None, *, send_as: bool = False) -> None:
    """Raise InvalidValueError unless a share with these values can include subfolders."""
    if not mailbox:
        text = "subfolders need a mailbox; a share of the whole account covers all mailboxes"
        raise InvalidValueError(text, "subfolders")
    if send_as:
        raise InvalidValueError("send-as needs a whole account", "send_as")


async def grant(
    context: AdminContext,
    owner_id: str,
    grantee: str,
    rights: str,
    *,
    mailbox: str | None = None,
    send_as: bool = False,
    subfolders: bool = False,
) -> AccountShare:
    """Create a share of one mailbox or of the whole account.

    With `subfolders`, each existing subfolder of the mailbox gets the same share. Raises
    NameInUseError if the grantee already has other rights in one of these places.
    """
    if subfolders:
        check_subtree(mailbox, send_as=send_as)
    letters = _parse_rights(rights, send_as)
    async with _open_access_list(context, owner_id, "grantee") as (owner, acl):
        mailbox_id = "" if mailbox is None else await _find_mailbox_id(context, owner, mailbox)
        if send_as:
            _check_send_as(context, owner.account_id)
        policy = build_policy(context, owner.account_id)
        grantee = await provide_grantee(context, grantee, owner.account_id, policy)
        found = await grants.resolve_grantee(context.client, grantee, owner.account_id, policy)
        mailbox_ids = await acl.list_subtree(mailbox_id) if subfolders else [mailbox_id]
        share_ids = {_compute_id(owner, each, found) for each in mailbox_ids}

        async def check_unused() -> None:
            for each in await _list(context, owner):
                if each.id in share_ids and (each.rights, each.send_as) != (letters, send_as):
                    place = each.mailbox or "the whole account"
                    text = f"{each.grantee} already has the share {each.id}"
                    raise NameInUseError(f"{text}, with other rights in {place}", "grantee")

        await check_unused()
        acl.precondition = RightsPrecondition(check_unused, strict=False)
        written = await _write(acl, mailbox_id, grantee, letters, send_as, subfolders)
        found = written[0].grantee
        return await get_share(context, owner_id, _compute_id(owner, mailbox_id, found))


async def update_share(
    context: AdminContext,
    owner_id: str,
    share_id: str,
    *,
    rights: str | None = None,
    send_as: bool | None = None,
    subfolders: bool = False,
    etag: str = "",
) -> AccountShare:
    """Change the specified values of a share. With `subfolders`, these get the same rights."""

    async def attempt() -> AccountShare:
        async with _open_access_list(context, owner_id, "rights") as (owner, acl):
            share = await get_share(context, owner_id, share_id)
            check_etag(share.etag, etag)
            if send_as and not share.send_as:
                _check_send_as(context, owner_id)
            can_send = share.send_as if send_as is None else send_as
            letters = _parse_rights(share.rights if rights is None else rights, can_send)
            acl.precondition = _require_unchanged(context, owner_id, share, strict=bool(etag))
            await _write(acl, share.mailbox_id, share.grantee, letters, can_send, subfolders)
            if share.send_as and not can_send:
                await _report_revoked(context, owner.account_id, [share.grantee])
            return await get_share(context, owner_id, share_id)

    return await retry_on_conflict(owner_id, attempt, has_etag=bool(etag))


def _require_unchanged(
    context: AdminContext, owner_id: str, share: AccountShare, *, strict: bool
) -> RightsPrecondition:
    async def check() -> None:
        check_etag((await get_share(context, owner_id, share.id)).etag, share.etag)

    return RightsPrecondition(check, strict=strict)


async def revoke(
    context: AdminContext, owner_id: str, share_id: str, *, subfolders: bool = False, etag: str = ""
) -> None:
    """Remove one share, even if its grantee is in another domain.

    With `subfolders`, the grantee also loses the shares of all subfolders of the mailbox.
    """
    async with _open_access_list(context, owner_id, "") as (owner, acl):
        share = await get_share(context, owner_id, share_id)
        check_etag(share.etag, etag)
        if etag:
            acl.precondition = _require_unchanged(context, owner_id, share, strict=True)
        if subfolders:
            check_subtree(share.mailbox)
            await acl.revoke_subtree(share.mailbox_id, share.grantee)
        else:
            await acl.change(share.mailbox_id, share.grantee, "")
        if share.send_as:
            await _report_revoked(context, owner.account_id, [share.grantee])


async def describe_remaining(
    context: AdminContext, owner_id: str, revoked: AccountShare
) -> list[str]:
    """Return a warning for each way in which the grantee of a revoked share still has rights."""
    remaining = [each.grantee for each in await list_shares(context, owner_id)]
    policy = build_policy(context, owner_id)
    warnings = await reports.describe_other_access(
        context.client, owner_id, revoked.mailbox_id, revoked.grantee, policy
    )
    if revoked.grantee in remaining:
        warnings.append(f"{revoked.grantee} still has other shares in this account")
    return warnings


async def hand_over(
    context: AdminContext, owner_id: str, colleague: str, *, send_as: bool = False
) -> AccountShare:
    """Give a user or a group all rights in a managed account, which may be disabled."""
    await context.find_changeable_account(owner_id)
    if colleague.lower() == names.ANYONE:
        raise InvalidValueError("a mailbox can be handed only to a user or a group", "grantee")
    async with _open_access_list(context, owner_id, "grantee") as (owner, acl):
        policy = build_policy(context, owner.account_id)
        colleague = await provide_grantee(context, colleague, owner.account_id, policy)
        before = await _read_senders(context, owner)
        found = await acl.change("", colleague, grants.RIGHTS_BY_LEVEL["full"], send_as=send_as)
        if not send_as:
            await _report_replaced(context, owner.account_id, before, found)
        return await get_share(context, owner_id, _compute_id(owner, "", found))


async def set_rights(
    context: AdminContext,
    owner_id: str,
    grantee: str,
    letters: str | None,
    *,
    mailbox_id: str = "",
    send_as: bool = False,
    subfolders: bool = False,
    dry_run: bool = False,
) -> list[Grant]:
    """Create or replace a share, and return the grants. Without `letters`, only add send-as."""
    async with _open_access_list(context, owner_id, "grantee", dry_run=dry_run) as (owner, acl):
        if send_as:
            _check_send_as(context, owner_id)
        if not dry_run:
            policy = build_policy(context, owner_id)
            grantee = await provide_grantee(context, grantee, owner_id, policy)
        before = [] if mailbox_id or send_as else await _read_senders(context, owner)
        written = await _write(acl, mailbox_id, grantee, letters, send_as, subfolders)
        if before:
            await _report_replaced(context, owner.account_id, before, written[0].grantee)
        return written


async def remove_rights(
    context: AdminContext,
    owner_id: str,
    grantee: str,
    *,
    mailbox_id: str = "",
    subfolders: bool = False,
    dry_run: bool = False,
) -> list[Grant]:
    """Remove the grants of a grantee in one mailbox, or else in all, and return them."""
    async with _open_access_list(context, owner_id, "grantee", dry_run=dry_run) as (_, acl):
        if not subfolders:
            removed = await acl.revoke(grantee, mailbox_id)
            await _report_revoked(context, owner_id, _list_senders(removed))
            return removed
        check_subtree(mailbox_id)
        return await acl.revoke_subtree(mailbox_id, grantee)


async def _write(
    acl: grants.AccessList,
    mailbox_id: str,
    grantee: str,
    letters: str | None,
    send_as: bool,
    subfolders: bool,
) -> list[Grant]:
    if subfolders:
        check_subtree(mailbox_id, send_as=send_as)
        return await acl.grant_subtree(mailbox_id, grantee, letters or "")
    mode = "+" if letters is None else "="
    found = await acl.change(mailbox_id, grantee, letters or "", mode, send_as=send_as)
    return [Grant(mailbox_id=mailbox_id, grantee=found, rights=letters or "", send_as=send_as)]


async def add_member(context: AdminContext, team_id: str, member: str) -> None:
    """Give a user or a group all rights in a team mailbox, including send-as."""
    async with _open_access_list(context, team_id, "members") as (team, _):
        client, name = context.client, team.account_id
        if names.TEAM_ATTRIBUTE not in team.attributes:
            raise StateConflictError(f"{name} is not a team mailbox")
        members = await provide_members(context, name, [member])
        grantees = await teams.resolve_members(client, name, members, build_policy(context))
        await teams.admit_members(client, name, team.incarnation, grantees)


async def remove_member(context: AdminContext, team_id: str, member: str) -> None:
    """Remove all grants that a user or a group has in a team mailbox."""
    async with _open_access_list(context, team_id, "members") as (team, acl):
        removed = await acl.revoke(member)
        await _report_revoked(context, team.account_id, _list_senders(removed))


async def _read_senders(context: AdminContext, owner: Account) -> list[str]:
    """Return the grantees who have send-as, without depending on their shards."""
    stored = await context.bind_client(owner).list_rights(
        owner.account_id, account_wide_only=True, consistency=Consistency.LINEARIZABLE
    )
    return _list_senders(stored)


def _list_senders(given: Sequence[Grant]) -> list[str]:
    return [names.format_identifier(each.grantee) for each in given if each.send_as]


async def _report_replaced(
    context: AdminContext, owner_id: str, before: Sequence[str], grantee: Grantee
) -> None:
    """Report the effect of a share without send-as, if it has replaced one with send-as."""
    name = names.format_identifier(grantee)
    if name in before:
        await _report_revoked(context, owner_id, [name])


async def _report_revoked(context: AdminContext, owner_id: str, grantees: Sequence[str]) -> None:
    if grantees:
        await report_stranded_mail(context, SenderChange(owner_id=owner_id, grantees=grantees))


@asynccontextmanager
async def _open_access_list(
    context: AdminContext, owner_id: str, field: str, *, dry_run: bool = False
) -> AsyncIterator[tuple[Account, grants.AccessList]]:
    owner = await context.find_changeable_account(owner_id, allow_own=True)
    policy = build_policy(context, owner.account_id)
    acl = grants.AccessList(
        context.client, owner.account_id, owner.incarnation, policy, dry_run=dry_run
    )
    with context.attribute_errors(field):
        yield owner, acl


async def _list(context: AdminContext, owner: Account) -> list[AccountShare]:
    client, level = context.bind_client(owner), Consistency.LINEARIZABLE
    stored, paths = await client.list_rights(owner.account_id, consistency=level), {"": ""}
    if any(each.mailbox_id for each in stored):
        paths |= build_paths(await client.list_mailboxes(owner.account_id, consistency=level))
    shares = [
        AccountShare(
            _compute_id(owner, each.mailbox_id, each.grantee),
            paths[each.mailbox_id],
            names.format_identifier(each.grantee),
            each.rights,
            each.send_as,
            each.mailbox_id,
        )
        for each in await filter_current(client, stored)
        if each.mailbox_id in paths
    ]
    return sorted(shares, key=lambda each: (each.mailbox, each.grantee))


async def _find_mailbox_id(context: AdminContext, owner: Account, path: str) -> str:
    client, level = context.bind_client(owner), Consistency.LINEARIZABLE
    try:
        if path:  # An unset variable in a script must not share the whole account.
            return (await client.find_mailbox(owner.account_id, path, consistency=level)).id
    except errors.MailboxNotFoundError, errors.BadFieldError:
        pass  # The original message can name other mailboxes of the user.
    raise InvalidValueError(f"the account has no mailbox {path!r}", "mailbox")


def _check_send_as(context: AdminContext, owner_id: str) -> None:
    # The grantee could also send as the aliases that an admin has given to the owner.
    if not context.can_see(owner_id):
        raise NotPermittedError("only an admin can let others send from your address", "send_as")


def _parse_rights(rights: str, send_as: bool) -> str:
    with attribute_errors("rights"):
        return "" if send_as and not rights else grants.parse_rights(rights)


def _compute_id(owner: Account, mailbox_id: str, grantee: Grantee) -> str:
    return _digest(owner.incarnation, mailbox_id, *names.get_grantee_key(grantee))


def _digest(*values: object) -> str:
    return hashlib.sha256(ascii(values).encode()).hexdigest()[:24]
