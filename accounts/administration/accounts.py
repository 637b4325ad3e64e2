"""Lists, creates, changes and deletes the accounts and team mailboxes of a caller's domains.

With `dry_run`, a function changes nothing, but raises the errors that the change would raise.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

from mailraft.accounts import search
from mailraft.accounts.addresses.directory import DirectoryEntry
from mailraft.accounts.administration import domain_limits, passwords
from mailraft.accounts.administration.context import AdminContext, check_etag
from mailraft.accounts.administration.deletions import plan_deletion, run_deletion
from mailraft.accounts.administration.errors import (
    InvalidValueError,
    NameInUseError,
    NotPermittedError,
    StateConflictError,
)
from mailraft.accounts.administration.mailbox_setup import MailboxSetup
from mailraft.accounts.administration.name_warnings import NewNameCheck
from mailraft.accounts.administration.names import check_search_text, parse_new_name, reserve_name
from mailraft.accounts.administration.quotas import AccountLimits, check_quota, complete_quota
from mailraft.accounts.administration.sender_effects import (
    SenderChange,
    report_new_entries,
    report_stranded_mail,
)
from mailraft.accounts.administration.shares import build_policy, provide_members
from mailraft.accounts.aliases.former_addresses import FormerAddress
from mailraft.accounts.aliases.references import AliasChange
from mailraft.accounts.conflicts import retry_on_conflict
from mailraft.accounts.dry_run import check_new_account
from mailraft.accounts.personal_names import (
    get_personal_name,
    parse_personal_name,
    with_personal_name,
)
from mailraft.accounts.renaming.intents import read_account
from mailraft.accounts.shares import teams
from mailraft.accounts.shares.grants import require_sharing
from mailraft.accounts.shares.names import TEAM_ATTRIBUTE
from mailraft.client import errors
from mailraft.client.ids import derive_named_id
from mailraft.v1.account_pb2 import Account
from mailraft.wire import feature_levels, reserved_attributes

NEW_MEMBERS_MAX: Final = 100
# This attribute lets the retry of an interrupted creation recognize its own account.
CREATION_ATTRIBUTE: Final = reserved_attributes.CREATION
_UNSPECIFIED: Final = AccountLimits()
_ONLY_INBOX: Final = MailboxSetup()


class CreatedAccount(NamedTuple):
    """A new account, with the warnings about its name. In a dry run it has only its id."""

    account: Account
    warnings: list[str]


async def list_accounts(
    context: AdminContext,
    text: str = "",
    *,
    kinds: search.Kinds = (search.USER, search.TEAM),
    domain: str | None = None,
    after: str = "",
    limit: int = 50,
    usage: search.UsageSelection = search.ANY_USAGE,
) -> search.NamePage[Account]:
    """Return one page of the caller's accounts that match a search text."""
    check_search_text(text)
    domains = context.select_domains(domain)
    return await search.search_accounts(
        context.client, text, domains=domains, kinds=kinds, after=after, limit=limit, usage=usage
    )


async def get_account(context: AdminContext, account_id: str) -> Account:
    """Return one of the caller's accounts. Raises AccountNotFoundError."""
    return await context.find_account(account_id)


async def create_account(
    context: AdminContext,
    account_id: str,
    wanted: AccountLimits = _UNSPECIFIED,
    password: str | None = None,
    *,
    setup: MailboxSetup = _ONLY_INBOX,
    attributes: Mapping[str, str] | None = None,
    personal_name: str = "",
    creation_id: str = "",
    names: NewNameCheck | None = None,
    dry_run: bool = False,
) -> CreatedAccount:
    """Create an account. A call with the same `creation_id` completes an interrupted one.

    A caller that creates many accounts passes the same `names`. If the name is in use, an operator
    gets AccountExistsError, and any other caller gets NameInUseError.
    """
    if attributes and not context.is_operator:  # They can hold unchecked forwarding addresses.
        raise NotPermittedError("only an operator can set the attributes of an account")
    name = parse_new_name(context, account_id, is_alias=False)
    await setup.check(context)
    attributes = dict(attributes or {})
    if personal_name:
        attributes = with_personal_name(attributes, _parse_personal_name(personal_name))
    stored = ""
    if password is not None:
        stored = await passwords.hash_new_password(context, name, password)
    created = await _create(context, name, wanted, attributes, creation_id, names, dry_run=dry_run)
    if dry_run or not (stored or setup.has_defaults):
        return created
    if stored:
        await _store_first_password(context, created.account, stored)
    await setup.apply(context, created.account)
    return created._replace(account=await context.find_account(name))


def _parse_personal_name(text: str) -> str:
    try:
        return parse_personal_name(text)
    except ValueError as error:
        raise InvalidValueError(str(error), "personal_name") from None


async def _store_first_password(context: AdminContext, account: Account, stored: str) -> None:
    client = context.bind_client(account)
    name = account.account_id
    request_id = derive_named_id(context.request_id, "password") if context.request_id else b""
    # A retry must not undo a later change of the password. Repeating a committed write changes
    # nothing, but fails if the caller has reused the request id with another password.
    is_missing = all(each.name for each in await client.list_passwords(name))
    if is_missing or (request_id and await client.wait_committed(name, request_id)):
        await client.set_password(name, stored, request_id=request_id)


async def ensure_account(
    context: AdminContext,
    account_id: str,
    names: NewNameCheck,
    *,
    keep_former_address: bool = False,
    dry_run: bool = False,
) -> list[str]:
    """Create an account unless its name is in use, and return the warnings about a new name.

    With `keep_former_address`, the old name of a renamed account raises StateConflictError. A name
    from an outdated source would otherwise divert that user's mail to a second account.
    """
    if await read_account(context.client, account_id) is not None:
        return []
    try:
        if keep_former_address and (former := await FormerAddress.find(context.client, account_id)):
            raise StateConflictError(
                f"{account_id} was renamed to {former.target}; use that name, or create "
                f"{account_id} first if it is meant for somebody else"
            )
        return (await create_account(context, account_id, names=names, dry_run=dry_run)).warnings
    except errors.AccountExistsError, NameInUseError:
        return []


async def create_team(
    context: AdminContext,
    account_id: str,
    members: Sequence[str],
    wanted: AccountLimits = _UNSPECIFIED,
    *,
    setup: MailboxSetup = _ONLY_INBOX,
    personal_name: str = "",
    creation_id: str = "",
    may_exist: bool = False,
    dry_run: bool = False,
) -> CreatedAccount:
    """Create a team mailbox. A call with the same `creation_id` completes an interrupted one.

    With `may_exist`, an existing team mailbox only gets the members.
    """
    await require_sharing(context.client)
    name = parse_new_name(context, account_id, is_alias=False)
    await setup.check(context)
    attributes = with_personal_name({TEAM_ATTRIBUTE: "true"}, _parse_personal_name(personal_name))
    if len(members) > NEW_MEMBERS_MAX and not context.is_operator:
        raise InvalidValueError(f"add at most {NEW_MEMBERS_MAX} members at a time", "members")
    existing = await read_account(context.client, name) if may_exist else None
    with context.attribute_errors("members"):
        # A mistyped name must not open a user's own mail to the members.
        if existing is not None and TEAM_ATTRIBUTE not in existing.attributes:
            raise errors.AccountExistsError("an account with this id already exists")
        members = await provide_members(context, name, members, dry_run=dry_run)
        grantees = await teams.resolve_members(context.client, name, members, build_policy(context))
        if existing is None:
            team = await _create(context, name, wanted, attributes, creation_id, dry_run=dry_run)
        else:
            team = CreatedAccount(await context.find_changeable_account(name), [])
        if dry_run:
            return team
        if existing is None:
            await setup.apply(context, team.account)
        await teams.admit_members(context.client, name, team.account.incarnation, grantees)
    return team._replace(account=await context.find_account(name))


async def _create(
    context: AdminContext,
    name: str,
    wanted: AccountLimits,
    attributes: dict[str, str],
    creation_id: str,
    names: NewNameCheck | None = None,
    *,
    dry_run: bool,
) -> CreatedAccount:
    """Store a new account. Every way in which an administrator creates one leads here."""
    check_quota(context, wanted)
    if creation_id:
        attributes = attributes | {CREATION_ATTRIBUTE: creation_id}
        existing = await read_account(context.client, name)
        if existing is not None and existing.attributes.get(CREATION_ATTRIBUTE) == creation_id:
            return CreatedAccount(await context.find_changeable_account(name), [])
    try:
        former = await FormerAddress.find(context.client, name, context.domain_table)
        warnings = await domain_limits.check_hosted(context, name, "id")
        async with (
            domain_limits.admit_account(context, name, wanted, dry_run=dry_run) as admitted,
            reserve_name(context, name, is_alias=False, replaces_alias=bool(former)),
        ):
            account = await _store(context, name, admitted, attributes, former, dry_run=dry_run)
    except errors.AccountExistsError as error:
        if context.is_operator:
            raise
        raise NameInUseError(f"{name} cannot be created: {error.message}", "id") from None
    # An import, which passes `names`, creates the users of the old server on purpose.
    notes = describe_migration(context, name) if names is None else []
    if names is None:
        notes += context.describe_suspensions(name)
    entry = DirectoryEntry(name, is_account=True)
    if former is not None:
        alias = DirectoryEntry(name, is_account=False, targets=(former.target,))
        await report_new_entries(context, [(alias, entry)])
        return CreatedAccount(account, notes + former.describe(context.can_see))
    names = names or NewNameCheck(
        context.client, can_see=context.can_see, domains=context.domain_table
    )
    if conflicts := await names.check_account(name):  # It may have taken another's address.
        await report_new_entries(context, [(None, entry)])
    return CreatedAccount(account, notes + warnings + conflicts)


def describe_migration(context: AdminContext, name: str) -> list[str]:
    """Return the warning for a new account whose domain is being migrated."""
    if not context.domain_table.get_old_server(name):
        return []
    warning = (
        "its domain is being migrated, so its mail goes to the old server; for a new user, run "
        f"`mailraft migration move {name} --no-import`"
    )
    return [warning]


async def _store(
    context: AdminContext,
    name: str,
    wanted: AccountLimits,
    attributes: dict[str, str],
    former: FormerAddress | None,
    *,
    dry_run: bool,
) -> Account:
    if dry_run:
        if former is None:
            await check_new_account(context.client, name)
        return Account(account_id=name)
    wanted = await complete_quota(context, wanted)
    if former is not None:
        await former.redirect_aliases(context.client)
    return await context.client.create_account(
        name,
        max_bytes=wanted.max_bytes,
        max_messages=wanted.max_messages,
        attributes=attributes,
        undelete_window_ms=wanted.undelete_window_ms or 0,
        replaced_alias_targets=[former.target] if former else (),
        new_owner=former is not None and former.can_detach,
        request_id=context.request_id,
    )


async def update_account(
    context: AdminContext,
    account_id: str,
    wanted: AccountLimits = _UNSPECIFIED,
    *,
    disabled: bool | None = None,
    personal_name: str | None = None,
    etag: str = "",
    dry_run: bool = False,
) -> Account:
    """Change the specified values. The gateways close the connections of a disabled account.

    A quota below the usage removes no mail. An empty `personal_name` removes the name.
    """
    update = partial(_update, wanted=wanted, disabled=disabled, etag=etag, dry_run=dry_run)
    if personal_name is None:
        return await update(context, account_id, None)
    personal_name = _parse_personal_name(personal_name)
    account = await context.find_account(account_id)
    pinned = context.for_incarnation(account.account_id, account.incarnation)
    attempt = partial(update, pinned, account.account_id, personal_name)
    return await retry_on_conflict(account.account_id, attempt, has_etag=bool(etag))


async def _update(
    context: AdminContext,
    account_id: str,
    personal_name: str | None,
    *,
    wanted: AccountLimits,
    disabled: bool | None,
    etag: str,
    dry_run: bool,
) -> Account:
    if disabled is not None:
        level = (await context.client.capabilities()).feature_level
        feature_levels.require(feature_levels.SESSIONS, level)
    account = await context.find_changeable_account(account_id)
    name = account.account_id
    check_etag(account.etag, etag)
    # A form sends back a quota that an admin with a higher limit may have set.
    if wanted.max_bytes == account.quota.max_bytes:
        wanted = replace(wanted, max_bytes=None)
    check_quota(context, wanted)
    changes_login = disabled not in (None, account.disabled)
    # Queued mail and received shares are documents, so an import's new accounts need no scan.
    if disabled and changes_login and (account.documents or account.grants):
        await report_stranded_mail(context, SenderChange.for_disabling(account))
    attributes = None
    if personal_name is not None and personal_name != get_personal_name(account):
        attributes = with_personal_name(account.attributes, personal_name)
        # The write replaces all attributes, so it must not undo a change of the forwarding.
        etag = account.etag
    if dry_run or (wanted == _UNSPECIFIED and not changes_login and attributes is None):
        async with domain_limits.admit_quota(context, name, wanted.max_bytes, dry_run=True):
            return _predict_update(account, wanted, disabled, attributes)
    if etag and wanted == _UNSPECIFIED:
        # DisableAccount has no etag, so a write of the same quota decides between two callers.
        wanted = AccountLimits(max_messages=account.quota.max_messages)
    context = context.for_incarnation(name, account.incarnation)
    client = context.client
    if wanted != _UNSPECIFIED or attributes is not None:
        async with domain_limits.admit_quota(context, name, wanted.max_bytes):
            await client.update_account(
                name,
                max_bytes=wanted.max_bytes,
                max_messages=wanted.max_messages,
                attributes=attributes,
                keep_reserved_attributes=False,
                undelete_window_ms=wanted.undelete_window_ms,
                etag=etag,
            )
    if changes_login:
        await (client.disable_account if disabled else client.enable_account)(name)
    return await context.find_account(name)


def _predict_update(
    account: Account,
    wanted: AccountLimits,
    disabled: bool | None,
    attributes: Mapping[str, str] | None,
) -> Account:
    after = deepcopy(account)
    if attributes is not None:
        after.attributes.clear()
        after.attributes.update(attributes)
    if wanted.max_bytes is not None:
        after.quota.max_bytes = wanted.max_bytes
    if wanted.max_messages is not None:
        after.quota.max_messages = wanted.max_messages
    if wanted.undelete_window_ms is not None:
        after.undelete_window_ms = wanted.undelete_window_ms
    if disabled is not None:
        after.disabled = disabled
    return after


async def delete_account(
    context: AdminContext, account_id: str, *, etag: str = ""
) -> list[AliasChange]:
    """Delete an account with its mail, and return the changes to the caller's aliases."""
    plan = await plan_deletion(context, account_id)
    return (await run_deletion(context, plan, etag=etag)).alias_changes
