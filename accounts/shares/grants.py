"""Lists, grants and revokes the rights in one account, by the names that people use."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from mailraft.accounts.addresses.rename_intents import CopyMark
from mailraft.accounts.retry import write_once
from mailraft.accounts.shares import names
from mailraft.accounts.shares.concurrent_changes import (
    RightsPrecondition,
    confirm_grants,
    find_missed_changes,
)
from mailraft.accounts.shares.errors import InvalidGrantError, UnknownGranteeError
from mailraft.accounts.shares.grantees import filter_current, find_grantee_account
from mailraft.accounts.shares.pointers import add_pointer
from mailraft.accounts.shares.policy import SharingPolicy
from mailraft.accounts.shares.unfinished_copies import revoke_in_copy
from mailraft.client import AsyncClient, Consistency, errors
from mailraft.v1 import common_pb2, rights_pb2
from mailraft.v1.common_pb2 import Grantee, Principal
from mailraft.v1.rights_pb2 import Grant, RightsChange
from mailraft.wire import feature_levels, limits
from mailraft.wire.rights import LETTERS, format_letters, parse_letters

RIGHTS_BY_LEVEL: Final = {"read": "lr", "write": "lrswipte", "full": LETTERS}
_MODES: Final = {
    "=": rights_pb2.RIGHTS_MODE_REPLACE,
    "+": rights_pb2.RIGHTS_MODE_ADD,
    "-": rights_pb2.RIGHTS_MODE_REMOVE,
}
_SUBTREE_PASSES_MAX: Final = 10


class AclEntry(NamedTuple):
    """The rights of one grantee in a mailbox, as GETACL reports them."""

    identifier: str
    rights: str


class _NamedGrantee(NamedTuple):
    """The meaning of an identifier. `current` is None if no rights can be granted to it."""

    current: Grantee | None
    grants: list[Grant]
    outage: errors.MailraftError | None = None  # This is why the grantee could not be read.


def parse_rights(text: str) -> str:
    """Return the letters for `read`, `write`, `full` or letters. Raises InvalidGrantError."""
    if level := RIGHTS_BY_LEVEL.get(text.lower()):
        return level
    # Words such as "all" and "list" consist of valid letters, but would grant something else.
    if not text or text != "".join(each for each in LETTERS if each in text):
        raise InvalidGrantError(
            f"rights must be read, write, full, or letters in the order {LETTERS}"
        )
    return text


def split_changes[T](changes: Sequence[T]) -> Iterator[Sequence[T]]:
    """Yield changes of rights in batches that each fit into one call."""
    for start in range(0, len(changes), limits.RIGHTS_CHANGES_MAX):
        yield changes[start : start + limits.RIGHTS_CHANGES_MAX]


def build_revocation(grant: Grant) -> Grant:
    """Return the change that removes a grant."""
    return Grant(mailbox_id=grant.mailbox_id, grantee=grant.grantee)


async def require_sharing(client: AsyncClient) -> None:
    """Raise FeatureNotEnabledError unless the cluster can store rights."""
    feature_levels.require(feature_levels.SHARING, (await client.capabilities()).feature_level)


async def resolve_grantee(
    client: AsyncClient, identifier: str, owner_id: str, policy: SharingPolicy
) -> Grantee:
    """Return the grantee to which an owner, who need not exist yet, may give rights.

    Raises UnknownGranteeError or InvalidGrantError.
    """
    grantee = (await _look_up(client, identifier, owner_id, policy, ())).current
    if grantee is None:
        raise _build_unknown_error(identifier)
    return grantee


class AccessList:
    """The grants of one incarnation of an account. The mailbox id "" means the whole account.

    With an `actor`, the node requires that user to have the right `a`. With `dry_run`, changes are
    checked but not written. `on_grant` is called after rights have been granted. The methods raise
    SharingError or MailraftError.
    """

    def __init__(
        self,
        client: AsyncClient,
        owner_id: str,
        incarnation: str,
        policy: SharingPolicy,
        actor: Principal | None = None,
        *,
        dry_run: bool = False,
        on_grant: Callable[[], object] = lambda: None,
    ) -> None:
        self._client, self._owner_id, self._incarnation = client, owner_id, incarnation
        self._policy, self._dry_run, self._on_grant = policy, dry_run, on_grant
        owner = client.for_incarnation(owner_id, incarnation)
        self._owner = owner if actor is None else owner.for_principal(actor)
        self.precondition: RightsPrecondition | None = None  # It applies to the next write.
        # These are the mailbox and the result of the read on which the next write is based.
        self._last_read: tuple[str, list[Grant]] = ("", [])

    async def list_entries(self, mailbox_id: str) -> list[AclEntry]:
        """Return the rights that each grantee has in a mailbox or in the whole account."""
        letters: defaultdict[str, str] = defaultdict(str)
        for each in await filter_current(self._client, await self._read(mailbox_id)):
            letters[names.format_identifier(each.grantee, names.IMAP_GROUP_PREFIX)] += each.rights
        return sorted(AclEntry(name, _sort_letters(each)) for name, each in letters.items() if each)

    async def change(
        self,
        mailbox_id: str,
        identifier: str,
        rights: str,
        mode: str = "=",
        *,
        send_as: bool = False,
    ) -> Grantee:
        """Replace ("="), add ("+") or remove ("-") rights, and return the grantee."""
        rights = _sort_letters(rights)
        current, existing, outage = await self._look_up(mailbox_id, identifier)
        if send_as and (mailbox_id or identifier.lower() == names.ANYONE):
            raise InvalidGrantError("send-as needs a whole account, and a user or a group")
        if mailbox_id:
            await self._check_account_grants(existing, rights, mode)
        own = [each for each in existing if each.mailbox_id == mailbox_id]
        is_granting = mode != "-" and bool(rights or send_as)
        if is_granting and current is not None:
            await self._add_pointer(current)
            grantees = [current]
        elif is_granting and not (own and set(rights) <= set(own[0].rights) and not send_as):
            # Rights that the policy would no longer allow can be reduced, but not extended.
            raise outage or _build_unknown_error(identifier)
        else:
            grantees = [each.grantee for each in own[: 1 if is_granting else None]]
        changes = [
            RightsChange(grant=build_revocation(each))
            for each in own
            if mode == "=" and each.grantee not in grantees
        ]
        for each in grantees:
            grant = Grant(mailbox_id=mailbox_id, grantee=each, rights=rights, send_as=send_as)
            changes.append(RightsChange(grant=grant, mode=_MODES[mode]))
        await self._write(changes)
        if is_granting and current is not None and not self._dry_run:
            await confirm_grants(self._client, self._owner_id, self._incarnation, changes[-1:])
        if is_granting:
            self._on_grant()
        return existing[0].grantee if current is None else current

    async def revoke(self, identifier: str, mailbox_id: str = "") -> list[Grant]:
        """Remove a grantee's grant for one mailbox, or else all its grants, and return them."""
        grants = (await self._look_up(mailbox_id, identifier)).grants
        if mailbox_id:
            await self._check_account_grants(grants, "", "=")
            grants = [each for each in grants if each.mailbox_id]
        revoked = list(grants)
        while grants:
            await self._write([RightsChange(grant=build_revocation(each)) for each in grants])
            if mailbox_id or self._dry_run:
                break
            # A mailbox that was created in the meantime has inherited the grant of its parent.
            found = await _look_up(
                self._client, identifier, self._owner_id, self._policy, await self._read("")
            )
            grants = [each for each in found.grants if each not in revoked]
            revoked += grants
        return revoked

    async def list_subtree(self, mailbox_id: str) -> list[str]:
        """Return the ids of a mailbox and of all its subfolders."""
        if not mailbox_id:
            raise InvalidGrantError(
                "subfolders can be included only for one mailbox",
                "name the mailbox; rights in the whole account already cover all mailboxes",
            )
        subfolders = await self._owner.list_mailboxes(
            self._owner_id, descendants_of=mailbox_id, consistency=Consistency.LINEARIZABLE
        )
        return [mailbox_id, *(each.id for each in subfolders)]

    async def grant_subtree(self, mailbox_id: str, identifier: str, rights: str) -> list[Grant]:
        """Replace a grantee's rights in a mailbox and in its subfolders, and return the grants."""
        rights = _sort_letters(rights)
        grantee, existing, outage = await self._look_up(mailbox_id, identifier)
        if grantee is None:
            raise outage or _build_unknown_error(identifier)
        await self._check_account_grants(existing, rights, "=")
        await self._add_pointer(grantee)

        def build_grants(subtree: Sequence[str]) -> list[Grant]:
            return [Grant(mailbox_id=each, grantee=grantee, rights=rights) for each in subtree]

        granted, _ = await self._replace_in_subtree(mailbox_id, identifier, build_grants)
        if not self._dry_run:
            written = [RightsChange(grant=each) for each in granted]
            await confirm_grants(self._client, self._owner_id, self._incarnation, written)
        self._on_grant()
        return granted

    async def revoke_subtree(self, mailbox_id: str, identifier: str) -> list[Grant]:
        """Remove a grantee's grants for a mailbox and for its subfolders, and return them."""
        existing = (await self._look_up("", identifier)).grants
        await self._check_account_grants(existing, "", "=")
        _, revoked = await self._replace_in_subtree(mailbox_id, identifier, lambda _: [])
        return revoked

    async def _replace_in_subtree(
        self, mailbox_id: str, identifier: str, build_grants: Callable[[list[str]], list[Grant]]
    ) -> tuple[list[Grant], list[Grant]]:
        """Give a grantee exactly the built grants, and return those and the replaced ones."""
        replaced: list[Grant] = []
        # A subfolder that is created during a pass inherits the old rights of its parent.
        for _ in range(_SUBTREE_PASSES_MAX):
            stored = await self._read("")
            found = await _look_up(self._client, identifier, self._owner_id, self._policy, stored)
            subtree = await self.list_subtree(mailbox_id)
            included = set(subtree)
            existing = [each for each in found.grants if each.mailbox_id in included]
            wanted = build_grants(subtree)
            outdated = _subtract(existing, wanted)
            changes = [*map(build_revocation, outdated), *_subtract(wanted, existing)]
            # The sort is stable, so each new grant directly follows the revocation of the old one.
            changes.sort(key=lambda each: each.mailbox_id)
            try:
                await self._write([RightsChange(grant=each) for each in changes])
            except errors.MailboxNotFoundError:
                continue  # A subfolder has just been deleted.
            replaced += outdated
            if self._dry_run or not changes:
                return wanted, replaced
        raise errors.OverloadedError("the subfolders keep changing; retry later")

    async def _read(self, mailbox_id: str) -> list[Grant]:
        grants = await self._owner.list_rights(
            self._owner_id, mailbox_id, consistency=Consistency.LINEARIZABLE
        )
        self._last_read = (mailbox_id, grants)
        return grants

    async def _look_up(self, mailbox_id: str, identifier: str) -> _NamedGrantee:
        # This read comes first, so that an actor without the right `a` learns and writes nothing.
        if not (grants := await self._read(mailbox_id)):
            await require_sharing(self._client)
        found = await _look_up(self._client, identifier, self._owner_id, self._policy, grants)
        if found.current is None and not found.grants:
            raise _build_unknown_error(identifier)
        if grants and not found.grants:
            # A rename may have moved the grants to this name since they were read.
            renewed = [
                each for each in await self._read(mailbox_id) if each.grantee == found.current
            ]
            return found._replace(grants=renewed)
        return found

    async def _check_account_grants(self, grants: list[Grant], rights: str, mode: str) -> None:
        """Refuse a revocation for one mailbox that would appear to succeed, but have no effect."""
        removed = {"=": set(LETTERS) - set(rights), "+": set(), "-": set(rights)}[mode]
        covering = [each for each in grants if not each.mailbox_id and removed & set(each.rights)]
        for each in await filter_current(self._client, covering):
            raise InvalidGrantError(
                f"{names.format_identifier(each.grantee)} has the rights {each.rights} in the "
                "whole account, so they cannot be revoked for one mailbox"
            )

    async def _add_pointer(self, grantee: Grantee) -> None:
        try:
            await add_pointer(
                self._client, grantee, self._owner_id, self._incarnation, dry_run=self._dry_run
            )
        except errors.AccountNotFoundError:  # A caller would take this for the owner's deletion.
            raise _build_unknown_error(names.format_identifier(grantee)) from None

    async def _write(self, changes: Sequence[RightsChange]) -> None:
        while changes and not self._dry_run:
            for batch in split_changes(changes):
                await self._write_batch(batch)
                await revoke_in_copy(self._client, self._owner_id, batch)
            mailbox_id, before = self._last_read
            try:
                appeared = _subtract(await self._read(mailbox_id), before) if before else []
            except errors.NotFoundError, errors.RightsMissingError:
                return  # An actor may have revoked its own rights.
            changes = await find_missed_changes(self._client, changes, appeared)

    async def _write_batch(self, batch: Sequence[RightsChange]) -> None:
        if self.precondition is None:
            await write_once(self._owner.set_rights, self._owner_id, batch)
        else:
            await self.precondition.write(self._owner, self._owner_id, batch)
            self.precondition = None


async def _look_up(
    client: AsyncClient,
    identifier: str,
    owner_id: str,
    policy: SharingPolicy,
    grants: Sequence[Grant],
) -> _NamedGrantee:
    if identifier.startswith("-"):
        raise InvalidGrantError("negative rights are not supported")
    named = names.parse_identifier(identifier)
    grants = [each for each in grants if each.grantee.kind == named.kind]
    if named.kind == common_pb2.GRANTEE_KIND_ANYONE:
        return _NamedGrantee(named, grants)
    exact = [each for each in grants if each.grantee.name == named.name]
    try:
        # A name that the list shows keeps its meaning, even if it is also another user's address.
        if listed := await filter_current(client, exact):
            is_allowed = policy.allows(owner_id, named.name)
            return _NamedGrantee(listed[0].grantee if is_allowed else None, exact)
    except (errors.UnavailableError, errors.TimedOutError) as error:
        return _NamedGrantee(None, exact, error)  # A revocation does not need the grantee's shard.
    account = await find_grantee_account(client, named, owner_id, policy.get_table())
    if account is None:
        return _NamedGrantee(None, exact)
    if account.account_id == owner_id:
        raise InvalidGrantError("the owner always has all rights")
    grantee, mark = names.to_grantee(account), CopyMark.read(account)
    # An interrupted rename has yet to transfer the grants of the former name.
    spellings = {named.name, grantee.name, names.make_grantee(mark.old).name if mark else ""}
    return _NamedGrantee(
        grantee if policy.allows(owner_id, account.account_id) else None,
        [each for each in grants if each.grantee.name in spellings],
    )


def _subtract(grants: Sequence[Grant], others: Sequence[Grant]) -> list[Grant]:
    excluded = {each.SerializeToString() for each in others}
    return [each for each in grants if each.SerializeToString() not in excluded]


def _sort_letters(rights: str) -> str:
    try:
        return format_letters(parse_letters(rights))
    except ValueError as error:
        raise InvalidGrantError(f"rights {error}") from None


def _build_unknown_error(identifier: str) -> UnknownGranteeError:
    # The message is the same in both cases, so that the names of other domains cannot be probed.
    return UnknownGranteeError(
        f"the user or group {identifier!r} does not exist, or is in another domain",
        "create it first, or add --across-domains",
    )
