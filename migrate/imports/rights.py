"""Imports the access rights of folders, without giving anybody more than the source gave.

mailraft has only positive rights, and unites those of a user, the user's groups and `anyone`. An
entry that another entry restricts in the source is therefore reported instead of being imported.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from mailraft.accounts.renaming.intents import get_domain
from mailraft.accounts.shares import groups, names
from mailraft.accounts.shares.errors import SharingError, UnknownGranteeError
from mailraft.accounts.shares.exported_groups import format_domain_group
from mailraft.accounts.shares.grantees import find_grantee_account
from mailraft.accounts.shares.grants import AccessList, require_sharing
from mailraft.accounts.shares.policy import SharingPolicy
from mailraft.client import errors
from mailraft.migrate.acl_files import AclOrigin, ForeignAclEntry, IdentifierKind
from mailraft.migrate.global_acl import GlobalAcl
from mailraft.migrate.imports.account import ImportAccount
from mailraft.migrate.imports.mailboxes import TargetMailbox
from mailraft.v1 import common_pb2
from mailraft.v1.account_pb2 import Account
from mailraft.wire.rights import LETTERS

_STATE_PREFIX = "rights of "
_GLOBAL_ACL_NOTE = (
    "Dovecot's global ACL file and its acl settings may restrict the imported rights; if it has "
    "any, import again with --global-acl"
)


@dataclass(frozen=True, slots=True)
class SourceAclSettings:
    """What is known about how the old server applied the entries of one owner."""

    owner: str  # This is the owner's name on that server.
    master_user: str = ""
    has_domains: bool = False  # Its user names are known to include the domain.
    global_acl: GlobalAcl | None = None


class RightsImport:
    """One import of access rights. A later run applies only what has changed in the source."""

    def __init__(
        self,
        account: ImportAccount,
        policy: SharingPolicy,
        source: SourceAclSettings,
        *,
        dry_run: bool,
    ) -> None:
        self._client, self._owner_id = account.client, account.name
        self._state, self._report = account.state, account.report
        self._policy, self._dry_run = policy, dry_run
        self._source = source
        self._has_granted = False
        self._accounts: dict[tuple[IdentifierKind, str], Account | None] = {}

    async def run(self, targets: Sequence[TargetMailbox]) -> None:
        """Import the rights of the folders, and add those that are left out to the report."""
        try:
            await require_sharing(self._client)
        except errors.FeatureNotEnabledError as error:
            self._report.skipped.append(f"access rights: {error.message}")
            return
        first_folders: dict[str, TargetMailbox] = {}
        merged = set()
        for target in targets:
            first = first_folders.setdefault(target.id, target)
            if self._list_entries(first) != self._list_entries(target):
                merged.add(target.id)
        for target in first_folders.values():
            entries = self._list_entries(target)
            if invalid := [each for each in entries if each.kind is IdentifierKind.INVALID]:
                self._skip(target, "all users", f"{invalid[0].name} cannot be read")
            elif target.id in merged:
                self._skip(target, "all users", "a folder with other rights has the same mailbox")
                await self._apply(target, {})
            else:
                await self._apply(target, await self._convert(target, entries))
        if self._has_granted and self._source.global_acl is None:
            self._report.notes.append(_GLOBAL_ACL_NOTE)

    def _list_entries(self, target: TargetMailbox) -> list[ForeignAclEntry]:
        entries = list(target.folder.acl)
        if (global_acl := self._source.global_acl) is not None:
            entries = [each for each in entries if not each.is_global]
            entries += global_acl.find_entries(self._source.owner, target.folder.path)
        return entries

    async def _convert(
        self, target: TargetMailbox, entries: Sequence[ForeignAclEntry]
    ) -> dict[str, str]:
        """Return the rights that can be carried, by the identifier of their grantee."""
        own = [each for each in entries if await self._is_owner(each)]
        if any(each.withholds_rights for each in own):
            self._report.notes.append(
                f"the source restricts the owner of {'/'.join(target.folder.path)}, but in "
                "mailraft an owner has all rights"
            )
        entries = [each for each in entries if each not in own]
        wanted: dict[str, str] = {}
        for entry in entries:
            if not entry.rights.strip("p"):  # Cyrus lets anyone post, which has no effect here.
                continue
            if reason := await self._find_obstacle(entry, entries):
                self._skip(target, entry.identifier, reason)
                continue
            if unknown := "".join(sorted(set(entry.rights) - set(LETTERS))):
                self._report.record_ignored(
                    f"{entry.identifier} in {'/'.join(target.folder.path)}",
                    f"the rights {unknown} are not supported",
                )
            account = await self._find_account(entry)
            identifier = names.ANYONE
            if account is not None:
                identifier = names.format_identifier(
                    names.to_grantee(account), names.IMAP_GROUP_PREFIX
                )
            rights = wanted.get(identifier, "") + entry.rights
            wanted[identifier] = "".join(each for each in LETTERS if each in rights)
        return wanted

    async def _find_obstacle(
        self, entry: ForeignAclEntry, entries: Sequence[ForeignAclEntry]
    ) -> str:
        """Return why an entry cannot be imported, or "" if it can."""
        if entry.is_negative or entry.kind is IdentifierKind.GROUP_OVERRIDE:
            return "negative and overriding rights are not supported"
        if entry.origin is AclOrigin.UNCONFIRMED and not _is_granted_by_folder(entry, entries):
            return "the global entry may not apply in the shared namespace; see --global-acl"
        if not self._is_anyone(entry) and (reason := await self._check_grantee(entry)):
            return reason
        rights = set(entry.rights) & set(LETTERS) - {"p"}
        for other in entries:
            if other.is_negative:
                restricts = bool(rights & set(other.rights))
            else:
                restricts = _may_replace(other, entry) and not rights <= set(other.rights)
            if restricts and await self._may_overlap(*sorted((entry, other))):
                kind = "global entry" if other.is_global else "entry"
                return f"the {kind} {other.identifier} restricts them, which is not supported"
        return ""

    def _is_anyone(self, entry: ForeignAclEntry) -> bool:
        if entry.kind is IdentifierKind.GROUP:
            return entry.name == format_domain_group(self._owner_id)
        return entry.kind is IdentifierKind.ANYONE

    async def _check_grantee(self, entry: ForeignAclEntry) -> str:
        """Return why the user or group of an entry cannot get its rights, or "" if it can."""
        is_user = entry.kind is IdentifierKind.USER
        if is_user and entry.name == self._source.master_user:
            return "Dovecot may report the owner's rights under the name of the master user"
        if (account := await self._find_account(entry)) is None:
            return "there is no such user or group; create it, and import again"
        if is_user and await self._may_mean_another(entry.name, account):
            return f"the source compares names exactly, so this may not be {account.account_id}"
        grantee = names.to_grantee(account)
        if names.parse_identifier(names.format_identifier(grantee)).kind != grantee.kind:
            return "the user's name is reserved for groups or for anyone"
        if not self._policy.allows(self._owner_id, account.account_id):
            return "the grantee is in another domain; add --across-domains"
        return ""

    async def _may_mean_another(self, name: str, account: Account) -> bool:
        """Return whether a name finds an account here, but was not its login on the old server."""
        if name == account.account_id:
            return False
        if name != name.lower() or (self._source.has_domains and "@" not in name):
            return True
        # The lookup prefers the owner's domain to an account with exactly this name.
        try:
            await self._client.get_account(name)
        except errors.AccountNotFoundError, errors.AccountNotAllowedError:
            return False
        return True

    async def _may_overlap(self, wider: ForeignAclEntry, narrower: ForeignAclEntry) -> bool:
        """Return whether two entries can apply to the same person."""
        first, second = await self._find_account(wider), await self._find_account(narrower)
        if narrower.kind is not IdentifierKind.USER:
            return True
        if self._is_anyone(wider):  # In mailraft, this covers only the owner's domain.
            return second is None or get_domain(second.account_id) == get_domain(self._owner_id)
        if wider.kind is IdentifierKind.USER:
            return bool(first and second and first.account_id == second.account_id)
        if first is None or second is None or groups.is_external(first):
            return True
        user = common_pb2.Principal(account_id=second.account_id, incarnation=second.incarnation)
        return await groups.is_member(self._client, user, first.account_id, first.incarnation)

    async def _is_owner(self, entry: ForeignAclEntry) -> bool:
        if entry.kind is IdentifierKind.OWNER:
            return True
        account = await self._find_account(entry)
        name = entry.name if account is None else account.account_id
        return entry.kind is IdentifierKind.USER and name == self._owner_id

    async def _find_account(self, entry: ForeignAclEntry) -> Account | None:
        if self._is_anyone(entry):
            return None
        if (key := (entry.kind, entry.name)) not in self._accounts:
            is_user = entry.kind is IdentifierKind.USER
            kind = common_pb2.GRANTEE_KIND_ACCOUNT if is_user else common_pb2.GRANTEE_KIND_GROUP
            # Without any local domain, bob@partner.example would be taken for the account `bob`.
            domains = self._policy.domains or [get_domain(self._owner_id)]
            # An alias may forward the mail of a former user to somebody who never had the rights.
            self._accounts[key] = await find_grantee_account(
                self._client,
                common_pb2.Grantee(kind=kind, name=entry.name),
                self._owner_id,
                domains,
                follow_aliases=False,
            )
        return self._accounts[key]

    async def _apply(self, target: TargetMailbox, wanted: dict[str, str]) -> None:
        key = _STATE_PREFIX + target.id
        imported: dict[str, str] = json.loads(self._state.get_document_digest(key) or b"{}")
        for identifier in sorted(wanted.keys() | imported.keys()):
            before, after = set(imported.get(identifier, "")), set(wanted.get(identifier, ""))
            if before == after:
                continue
            try:
                # Only the difference is written, so that a revocation in the account stays.
                with suppress(UnknownGranteeError):
                    await self._change(target, identifier, before - after, "-")
                await self._change(target, identifier, after - before, "+")
            except (SharingError, errors.LimitReachedError, errors.MailboxNotFoundError) as error:
                self._skip(target, identifier, error.message)
                continue
            self._has_granted |= bool(after - before)
            imported[identifier] = rights = wanted.get(identifier, "")
            self._state.save_document_digests({key: json.dumps(imported).encode()})
            self._report.notes.append(
                f"imported the rights of {identifier} in {'/'.join(target.folder.path)}: "
                + (rights or "none")
            )

    async def _change(
        self, target: TargetMailbox, identifier: str, rights: set[str], mode: str
    ) -> None:
        if rights and not self._dry_run:
            incarnation = (await self._client.get_account(self._owner_id)).incarnation
            acl = AccessList(self._client, self._owner_id, incarnation, self._policy)
            await acl.change(target.id, identifier, "".join(rights), mode)

    def _skip(self, target: TargetMailbox, identifier: str, reason: str) -> None:
        path = "/".join(target.folder.path)
        self._report.skipped.append(f"the rights of {identifier} in {path}: {reason}")


def _may_replace(other: ForeignAclEntry, entry: ForeignAclEntry) -> bool:
    """Return whether Dovecot may apply another entry instead of this one to a user of both."""
    # A narrower entry counts even against a global one, which may stand for an acl setting of
    # Dovecot 2.4. Those settings have no precedence.
    if other.kind > entry.kind or (entry.name, other.name) == ("anyone", "authenticated"):
        return True
    if entry.origin is AclOrigin.UNCONFIRMED:  # It may amount to an entry of the folder.
        return other.is_global
    return other.is_global and not entry.is_global


def _is_granted_by_folder(entry: ForeignAclEntry, entries: Sequence[ForeignAclEntry]) -> bool:
    """Return whether the folder's own entry gives the same grantee at least the same rights."""
    return any(
        each.identifier == entry.identifier and set(each.rights) >= set(entry.rights)
        for each in entries
        if not each.is_global
    )
