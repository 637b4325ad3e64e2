"""Imports the access rights of folders, without giving anybody more than the source gave.

mailraft has only positive rights, and unites those of a user, the user's groups and `anyone`. An
entry that another entry restricts in the source is therefore reported instead of being imported.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from contextlib import suppress

from mailraft.accounts.renaming.intents import get_domain
from mailraft.accounts.shares import groups, names
from mailraft.accounts.shares.errors import SharingError, UnknownGranteeError
from mailraft.accounts.shares.grantees import find_grantee_account
from mailraft.accounts.shares.grants import AccessList, require_sharing
from mailraft.accounts.shares.policy import SharingPolicy
from mailraft.client import errors
from mailraft.migrate.acl_files import ForeignAclEntry, IdentifierKind
from mailraft.migrate.imports.account import ImportAccount
from mailraft.migrate.imports.mailboxes import TargetMailbox
from mailraft.v1 import common_pb2
from mailraft.v1.account_pb2 import Account
from mailraft.wire.rights import LETTERS

_STATE_PREFIX = "rights of "


class RightsImport:
    """One import of access rights. A later run applies only what has changed in the source."""

    def __init__(self, account: ImportAccount, policy: SharingPolicy, *, dry_run: bool) -> None:
        self._client, self._owner_id = account.client, account.name
        self._state, self._report = account.state, account.report
        self._policy, self._dry_run = policy, dry_run
        self._accounts: dict[tuple[IdentifierKind, str], Account | None] = {}

    async def run(self, targets: Iterable[TargetMailbox]) -> None:
        """Import the rights of the folders, and add those that are left out to the report."""
        try:
            await require_sharing(self._client)
        except errors.FeatureNotEnabledError as error:
            self._report.skipped.append(f"access rights: {error.message}")
            return
        for target in targets:
            entries = target.folder.acl
            if invalid := [each for each in entries if each.kind is IdentifierKind.INVALID]:
                self._skip(target, "all users", f"{invalid[0].name} cannot be read")
            else:
                await self._apply(target, await self._convert(target, entries))

    async def _convert(
        self, target: TargetMailbox, entries: Sequence[ForeignAclEntry]
    ) -> dict[str, str]:
        """Return the rights that can be carried, by the identifier of their grantee."""
        entries = [each for each in entries if not await self._is_owner(each)]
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
        if entry.kind is not IdentifierKind.ANYONE:
            if (account := await self._find_account(entry)) is None:
                return "there is no such user or group; create it, and import again"
            grantee = names.to_grantee(account)
            if names.parse_identifier(names.format_identifier(grantee)).kind != grantee.kind:
                return "the user's name is reserved for groups or for anyone"
            if not self._policy.allows(self._owner_id, account.account_id):
                return "the grantee is in another domain; add --across-domains"
        rights = set(entry.rights) & set(LETTERS) - {"p"}
        for other in entries:
            if other.is_negative:
                restricts = bool(rights & set(other.rights))
            else:
                is_narrower = other.kind > entry.kind or (entry.name, other.name) == (
                    "anyone",
                    "authenticated",
                )
                restricts = is_narrower and not rights <= set(other.rights)
            if restricts and await self._may_overlap(*sorted((entry, other))):
                return f"the entry {other.identifier} restricts them, which is not supported"
        return ""

    async def _may_overlap(self, wider: ForeignAclEntry, narrower: ForeignAclEntry) -> bool:
        """Return whether two entries can apply to the same person."""
        first, second = await self._find_account(wider), await self._find_account(narrower)
        if narrower.kind is not IdentifierKind.USER or wider.kind is IdentifierKind.ANYONE:
            return True
        if wider.kind is IdentifierKind.USER:
            return bool(first and second and first.account_id == second.account_id)
        if first is None or second is None or groups.is_external(first):
            return True
        user = common_pb2.Principal(account_id=second.account_id, incarnation=second.incarnation)
        return await groups.is_member(self._client, user, first.account_id, first.incarnation)

    async def _is_owner(self, entry: ForeignAclEntry) -> bool:
        account = await self._find_account(entry)
        name = entry.name if account is None else account.account_id
        return entry.kind is IdentifierKind.USER and name == self._owner_id

    async def _find_account(self, entry: ForeignAclEntry) -> Account | None:
        if entry.kind is IdentifierKind.ANYONE:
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
