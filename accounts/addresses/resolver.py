"""Resolves mail addresses to accounts, for delivery, logins and Postfix's lookup tables.

Postfix expands an alias through the `aliases` table and then delivers the results over LMTP. An
alias that contains its own address ("forward and keep a copy") therefore reaches LMTP after it has
been expanded. To prevent duplicate copies, the work is divided for such an alias: the table returns
only the address itself and the external targets, and LMTP delivers to all local targets.

While a domain is being migrated, the address itself may go to the old server, and so may some of
the local targets. The table then returns the local targets too, and LMTP leaves out those that have
a mailbox on the old server. Neither rule depends on who has moved, which may change in between.
"""

from __future__ import annotations

import itertools
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from mailraft.accounts.addresses.delimiter import RecipientDelimiter
from mailraft.accounts.addresses.directory import (
    FORWARD_NO_SEND_AS_ATTRIBUTE,
    AddressDirectory,
    DirectoryEntry,
    RecipientLookup,
    canonicalize,
)
from mailraft.accounts.addresses.name_index import NameIndex
from mailraft.accounts.addresses.recipient_cache import RecipientCache
from mailraft.accounts.addresses.rename_guard import DomainRenameGuard
from mailraft.accounts.addresses.restore_gate import RestoreGate
from mailraft.accounts.domains import stages
from mailraft.accounts.domains.cache import DomainCache
from mailraft.accounts.domains.suspension import DomainSuspendedError
from mailraft.accounts.domains.table import Domains, DomainTable
from mailraft.client import AsyncClient
from mailraft.common.pacing import Pacer
from mailraft.v1 import account_pb2, delivery_pb2
from mailraft.wire import errors, limits
from mailraft.wire.addresses import (
    MailAddress,
    ascii_domain,
    fold,
)

log = logging.getLogger(__name__)

DEPTH_MAX: Final = 10
# This limit counts the targets of all nested aliases together.
TARGETS_MAX: Final = 2 * limits.ALIAS_TARGETS_MAX
# For Postfix, the members of a longer alias are not looked up one by one to find stale targets.
DIRECT_CHECK_TARGETS_MAX: Final = 20

# This returns the ids of the accounts that may send mail on behalf of an account.
DelegateLookup = Callable[[str], Awaitable[Iterable[str]]]


class DeliveryTarget(NamedTuple):
    """A delivery destination: an account, and the mailbox that the address extension names.

    For `alice+lists`, the account is `alice` and the mailbox is `lists`.
    """

    account_id: str
    mailbox: str = ""


class LocalRecipient(NamedTuple):
    """An account that receives a message, as it was when the recipient address was resolved.

    `original_address` is the address of the RCPT command. `final_address` is the address at which
    the expansion of aliases reached the account. If only a login back end knows the user, the
    account does not exist yet and has no incarnation.

    A recipient with a `precondition` comes from a cache and may be out of date. Nothing may be done
    for it before a delivery with that precondition has succeeded.
    """

    account: account_pb2.Account
    original_address: str
    final_address: str
    precondition: delivery_pb2.RecipientPrecondition | None = None


class ExternalForward(NamedTuple):
    """The targets outside the cluster to which one alias or account, `address`, forwards mail.

    The queue of `account` holds that mail. It is the account that forwards, or else the first
    local member of the alias. `is_only_copy` means that it forwards its mail and keeps no copy.
    """

    account: account_pb2.Account
    address: str
    targets: Sequence[str]
    is_only_copy: bool


class AddressRoute(NamedTuple):
    """Everything that an address leads to. `account_ids` includes accounts that only forward."""

    destinations: Mapping[DeliveryTarget, LocalRecipient]
    forwards: Sequence[ExternalForward]
    account_ids: frozenset[str]
    is_suspended: bool


class ExternalTargetError(Exception):
    """The gateway cannot deliver to an alias by itself, usually because a target is external.

    The MTA has to expand such an alias.
    """


class AliasLoopError(ExternalTargetError):
    """An alias refers back to itself, is nested too deeply or has too many targets."""


class _AliasTarget(NamedTuple):
    """One target of an alias, with the local account or alias that it matches, if any.

    `is_self` is true if the target is the account that owns the alias address, which is how users
    keep a copy of forwarded mail.
    """

    address: MailAddress
    entry: DirectoryEntry | None
    is_self: bool = False


class AddressResolver:
    """Resolves mail addresses and login names to accounts, following aliases.

    `domains` is a server's cache of the stored domains, a fixed table, or only a list of the
    local domains. `look_up` asks the login back ends about addresses that the store does
    not know. All methods raise MailraftError if the store or a back end does not respond. With a
    `gate`, the methods that route mail also raise its errors.
    """

    def __init__(
        self,
        mail: AsyncClient,
        domains: DomainCache | Domains = (),
        look_up: RecipientLookup | None = None,
        *,
        delimiter: RecipientDelimiter | None = None,
        gate: RestoreGate | None = None,
    ) -> None:
        self._client = mail
        self.gate = gate
        self._gate_generation = 0
        self._look_up = look_up
        self._index = NameIndex(mail)
        self.pointers = self._index.pointers
        self._guard = DomainRenameGuard()
        self._cache: RecipientCache | None = None
        self._source: DomainCache | DomainTable
        if isinstance(domains, DomainCache):
            self._source = domains
        else:
            table = DomainTable.coerce(domains)
            if delimiter is not None:
                table = table.with_delimiter(delimiter)
            self._source = table

    @property
    def table(self) -> DomainTable:
        """The domains and the address policy as of the latest lookup."""
        return self._source.table if isinstance(self._source, DomainCache) else self._source

    async def read_table(self) -> DomainTable:
        """Return the current domains and address policy."""
        return await self._source.read() if isinstance(self._source, DomainCache) else self._source

    async def check_restore(self, *, as_of_request: bool = False) -> None:
        """Raise RestoreInProgressError during a restore, and forget the names from before it."""
        if self.gate is None:
            return
        await self.gate.check(as_of_request=as_of_request)
        if self._gate_generation != self.gate.generation:
            self._gate_generation = self.gate.generation
            self._index = NameIndex(self._client)
            self.pointers = self._index.pointers
            if self._cache is not None:
                self._cache.clear()

    async def _read_table_for_mail(self) -> DomainTable:
        # A restore that begins after this check is noticed when the lookup is confirmed.
        await self.check_restore(as_of_request=True)
        return await self.read_table()

    async def _confirm(self, expansion: _Expansion, *, is_unknown: bool = False) -> None:
        """Raise an error of the gate unless mail may be routed by the result of an expansion."""
        if self.gate is None:
            return
        directory = expansion.directory
        if is_unknown:
            was_deleted = directory.has_seen_deletion()
            await self.gate.confirm_absence(directory.get_seen_name(), was_deleted=was_deleted)
        else:
            await self.gate.confirm(directory.get_seen_name())

    @property
    def delimiter(self) -> RecipientDelimiter:
        """The recipient delimiter as of the latest lookup."""
        return self.table.delimiter

    @property
    def domains(self) -> Sequence[str]:
        """The domains in which `user@domain` maps to the account `user`."""
        return self.table.local_domains

    @property
    def look_up(self) -> RecipientLookup | None:
        """The function that asks the login back ends for the owners of an address."""
        return self._look_up

    async def find_destinations(self, address: str) -> Sequence[DeliveryTarget]:
        """Return the accounts and mailboxes of an address, even while its domain is suspended."""
        await self._read_table_for_mail()
        return tuple(await self._find_recipients(address, is_expanded=True))

    async def resolve(
        self, address: str, *, is_expanded: bool = True
    ) -> Mapping[DeliveryTarget, LocalRecipient]:
        """Return the LMTP destinations of an address, each with its account.

        The result is empty for an unknown user. Raises ExternalTargetError for an alias that the
        MTA has to expand. Before the MTA has expanded the address, which `is_expanded` indicates,
        that includes an alias that forwards the mail and keeps a copy. Raises DomainSuspendedError
        and AccountNotMovedError.
        """
        table = await self._read_table_for_mail()
        domain = MailAddress.parse(address).domain
        if table.is_suspended(domain):
            raise DomainSuspendedError
        recipients = await self._find_recipients(
            address, is_expanded=is_expanded, omits_migrated=is_expanded
        )
        if not recipients:
            self._check_domain_is_known(domain)
        # One suspended member of an alias must not delay the mail of the others.
        elif all(table.is_account_suspended(each.account_id) for each in recipients):
            raise DomainSuspendedError
        elif not all(stages.is_served_here(table, each.account) for each in recipients.values()):
            raise stages.AccountNotMovedError
        return recipients

    async def find_old_server(self, address: str) -> str:
        """Return the server to which Postfix passes the mail for an expanded address, or "".

        Any other mail goes to LMTP, which defers it for an account that is between the servers.
        """
        table = await self._read_table_for_mail()
        parsed = MailAddress.parse(address)
        if not (table.has_old_servers and table.is_hosted(parsed.domain)):
            return ""
        expansion = self._new_expansion(catch_all=False, shallow=True)
        entry = await expansion.find(parsed)
        if entry is None:
            expansion.directory.check_available()
            return ""
        if not await expansion.is_retained(parsed, entry):
            return ""
        await expansion.expand(parsed, entry)
        members = await expansion.list_separate_members(parsed, entry)
        storing = expansion.select_storing() or expansion.destinations
        accounts = [account for target, (account, _) in storing.items() if target not in members]
        # An MTA can pass one recipient to only one mailbox of the old server.
        if len({each.account_id for each in accounts}) != 1:
            return ""
        account_id = accounts[0].account_id
        if table.is_suspended(parsed.domain) or table.is_account_suspended(account_id):
            return ""
        if stages.get_stage(table, accounts[0]) is not stages.MigrationStage.NOT_MOVED:
            return ""
        return table.get_old_server(account_id)

    def enable_cache(self) -> RecipientCache:
        """Make the lookups of recipients fill the cache that `guess` reads, and return it."""
        if self._cache is None:
            self._cache = RecipientCache()
        return self._cache

    async def guess(self, address: str) -> LocalRecipient | None:
        """Return the cached recipient of an address, or None if the address must be resolved.

        If the precondition of the result holds, `resolve` would have returned only that account.
        """
        table = await self._read_table_for_mail()
        cached = None if self._cache is None else self._cache.get(address, table)
        if cached is None:
            return None
        account, final_address, precondition = cached
        if self.gate is not None:  # The lookup that has filled the cache may not have passed it.
            await self.gate.confirm(account.account_id)
        if table.has_suspensions and (
            table.is_suspended(MailAddress.parse(address).domain)
            or table.is_account_suspended(account.account_id)
        ):
            return None
        if precondition.unused_address:
            domain = ascii_domain(MailAddress.parse(address).domain)
            if not self._guard.excludes_rename(domain):
                return None
        return LocalRecipient(account, address, final_address, precondition)

    async def find_route(self, address: str) -> AddressRoute:
        """Return the local and the external targets of an address, for mail that bypasses the MTA.

        Raises AliasLoopError, and ExternalTargetError if the address has only external targets.
        """
        table = await self._read_table_for_mail()
        parsed = MailAddress.parse(address)
        is_suspended = table.is_suspended(parsed.domain)
        expansion = self._new_expansion(catch_all=True)
        entry = await expansion.find(parsed)
        if entry is None or await expansion.is_dangling(parsed, entry):
            expansion.directory.check_available()
            self._check_domain_is_known(parsed.domain)
            await self._confirm(expansion, is_unknown=True)
            return AddressRoute({}, (), frozenset(), is_suspended)
        await expansion.expand(parsed, entry)
        await self._confirm(expansion)
        if not expansion.destinations:
            raise ExternalTargetError(f"{address} has no local target")
        storing = expansion.select_storing()
        if not storing and not expansion.external:
            storing = expansion.destinations
        account_ids = frozenset(each.account_id for each in expansion.destinations)
        receiving_ids = {each.account_id for each in storing} or account_ids
        return AddressRoute(
            expansion.describe_recipients(storing, address, parsed.domain),
            expansion.list_forwards(parsed.domain),
            account_ids,
            is_suspended or all(map(table.is_account_suspended, receiving_ids)),
        )

    def _check_domain_is_known(self, domain: str) -> None:
        """Raise UnavailableError if a domain may have been added since the last known table."""
        is_outdated = isinstance(self._source, DomainCache) and self._source.failure is not None
        if is_outdated and not self.table.is_hosted(domain):
            raise errors.UnavailableError("the list of domains is out of date")

    async def _find_recipients(
        self, address: str, *, is_expanded: bool, omits_migrated: bool = False
    ) -> Mapping[DeliveryTarget, LocalRecipient]:
        expansion, parsed = self._new_expansion(catch_all=True), MailAddress.parse(address)
        entry = await expansion.find(parsed)
        self._remember(address, parsed, entry, expansion)
        if entry is None or await expansion.is_dangling(parsed, entry):
            expansion.directory.check_available()
            await self._confirm(expansion, is_unknown=True)
            return {}
        await expansion.expand(parsed, entry)
        await self._confirm(expansion)
        if expansion.external and not (is_expanded and await expansion.was_retained(parsed, entry)):
            target = next(iter(expansion.external)).to_unquoted()
            raise ExternalTargetError(f"{address} has the external target {target!r}")
        # A message that has reached LMTP is always stored in at least one account.
        destinations = expansion.select_storing() or expansion.destinations
        if omits_migrated and (members := await expansion.list_separate_members(parsed, entry)):
            remaining = {
                target: (account, end)
                for target, (account, end) in destinations.items()
                if target not in members or not stages.has_old_mailbox(self.table, account)
            }
            destinations = remaining or destinations
        return expansion.describe_recipients(destinations, address, parsed.domain)

    def _remember(
        self, address: str, parsed: MailAddress, entry: DirectoryEntry | None, expansion: _Expansion
    ) -> None:
        if self._cache is not None:
            final_address = _format_address(expansion.with_domain(parsed, parsed.domain))
            self._cache.record(address, final_address, entry, expansion.directory)

    async def find_login_account(self, name: str, *, query_backends: bool = False) -> str:
        """Return the id of the one account that a login name identifies, or "" if there is none.

        With `query_backends`, the result can be the account of a user who does not have one yet.
        """
        expansion = await self._expand_owners(name, query_backends=query_backends)
        return expansion.get_owner()

    async def read_login_account(self, name: str) -> account_pb2.Account | None:
        """Return the account of `find_login_account` as the lookup has read it, or None."""
        expansion = await self._expand_owners(name, query_backends=False)
        account_id = expansion.get_owner()
        if not account_id:
            return None
        return expansion.directory.get_account(DirectoryEntry(account_id, is_account=True))

    def create_directory(self) -> AddressDirectory:
        """Return a directory for the lookups of one request, which follow no aliases."""
        return self._new_directory()

    def canonicalize(self, name: str) -> str:
        """Return the form that all spellings of a user name have in common."""
        return canonicalize(name, self.table)

    async def find_senders(
        self,
        address: str,
        list_delegates: DelegateLookup | None = None,
        *,
        known: account_pb2.Account | None = None,
        assumed: Mapping[str, DirectoryEntry | None] | None = None,
    ) -> Sequence[str]:
        """Return the ids of the accounts that may use the address as their envelope sender.

        `list_delegates` adds those who may send on behalf of the account that owns the address.
        `known` is an account that the caller has just read. `assumed` replaces stored names.
        """
        expansion = await self._expand_owners(
            address, query_backends=True, known=known, assumed=assumed
        )
        accounts = {
            expansion.own_account,
            *(destination.account_id for destination in expansion.destinations),
        }
        if list_delegates is not None and (owner_id := expansion.get_owner()):
            accounts.update(await list_delegates(owner_id))
        return sorted(accounts - {""})

    async def is_known(self, address: str) -> bool:
        """Return whether the address reaches an account or an alias, so that its mail is
        accepted. Raises DomainSuspendedError.
        """
        table = await self._read_table_for_mail()
        if table.is_suspended(MailAddress.parse(address).domain):
            raise DomainSuspendedError
        expansion, parsed = (
            self._new_expansion(catch_all=True, shallow=True),
            MailAddress.parse(address),
        )
        entry = await expansion.find(parsed)
        # Postfix asks before it accepts a message, so the delivery that follows needs no lookup.
        self._remember(address, parsed, entry, expansion)
        exists = entry is not None and not await expansion.is_dangling(parsed, entry)
        if not exists:
            expansion.directory.check_available()
            self._check_domain_is_known(parsed.domain)
        await self._confirm(expansion, is_unknown=not exists)
        return exists

    async def expand_alias(self, address: str) -> Sequence[str]:
        """Return the quoted addresses that Postfix substitutes for an alias address.

        The result is empty if the address is not an alias. Raises AliasLoopError, and ValueError if
        a target is not a valid address.
        """
        await self._read_table_for_mail()
        expansion = self._new_expansion(catch_all=True, shallow=True)
        targets = await self._expand_alias(expansion, MailAddress.parse(address))
        await self._confirm(expansion)
        return targets

    async def _expand_alias(self, expansion: _Expansion, parsed: MailAddress) -> Sequence[str]:
        entry = await expansion.find(parsed)
        if entry is not None and (home_address := await expansion.find_home_address(parsed, entry)):
            return [home_address.to_quoted()]
        if entry is None or not entry.targets or await expansion.is_dangling(parsed, entry):
            return []
        if await expansion.is_retained(parsed, entry):
            await expansion.expand(parsed, entry)
            members = await expansion.list_separate_members(parsed, entry)
            results = [parsed, *expansion.external, *members.values()]
            is_stored = bool(expansion.select_storing().keys() - members.keys())
            if results[1:] and expansion.destinations and not is_stored:
                del results[0]
        else:
            results = [
                await expansion.qualify(target, parsed.domain) or parsed
                for target in await expansion.resolve_shallow_targets(parsed, entry)
            ]
        # Postfix sends a target as it is, even to a server without SMTPUTF8. It recognizes the
        # alias's own address, at which the expansion ends, only in the spelling of its query.
        encoded = (each if each == parsed else each.with_ascii_domain() for each in results)
        return list(dict.fromkeys(each.to_quoted() for each in encoded))

    async def find_name(self, name: str) -> DirectoryEntry | None:
        """Return the account or alias with this name, in any letter case or encoding, or None."""
        return await self._new_directory().find_name(name)

    async def find_unresolved_targets(
        self, entry: DirectoryEntry, directory: AddressDirectory | None = None
    ) -> Sequence[str]:
        """Return the targets of a proposed alias that would match no account or alias.

        `directory` provides the results of earlier lookups. Raises AliasLoopError if storing the
        alias would create a loop.
        """
        directory = directory or self._new_directory()
        address = MailAddress.parse(entry.name)
        directory.assume(entry)
        # A catch-all would hide every mistyped target.
        expansion = _Expansion(directory, self._look_up, catch_all=False)
        await expansion.expand(address, entry)
        targets = await expansion.resolve_targets(address, entry)
        return [text for text, each in zip(entry.targets, targets, strict=True) if not each.entry]

    async def _expand_owners(
        self,
        name: str,
        *,
        query_backends: bool,
        known: account_pb2.Account | None = None,
        assumed: Mapping[str, DirectoryEntry | None] | None = None,
    ) -> _Expansion:
        await self.read_table()
        look_up, parsed = self._look_up if query_backends else None, MailAddress.parse(name)
        expansion = _Expansion(
            self._new_directory(),
            look_up,
            catch_all=False,
            owners_only=True,
            guard=self._guard,
        )
        if known is not None:
            expansion.directory.remember(known)
        for replaced, replacement in (assumed or {}).items():
            if replacement is None:
                expansion.directory.hide(replaced)
            else:
                expansion.directory.assume(replacement)
        entry = await expansion.find(parsed)
        if entry is None and look_up is not None and not parsed.domain:
            entry = await expansion.find(expansion.with_domain(parsed, ""))
        if entry is None:
            return expansion
        try:
            await expansion.expand(parsed, entry)
        except AliasLoopError:
            expansion.destinations.clear()
        # Users keep their own address when they forward their mail, with or without a copy.
        with suppress(errors.AccountNotAllowedError):  # This gateway could not serve the account.
            expansion.own_account = await expansion.find_own_account(parsed, entry)
        return expansion

    def _new_directory(self) -> AddressDirectory:
        return AddressDirectory(self._client, self._index, self.table)

    def _new_expansion(self, *, catch_all: bool, shallow: bool = False) -> _Expansion:
        return _Expansion(
            self._new_directory(),
            self._look_up,
            catch_all=catch_all,
            shallow=shallow,
            guard=self._guard,
        )


def _format_address(address: MailAddress) -> str:
    try:
        return address.to_quoted()
    except ValueError:  # An account receives mail even if its id is not a valid address.
        return address.to_unquoted()


class _Expansion:
    """The expansion of one address, which follows its aliases and collects the recipients.

    Local recipients are collected in `destinations`, and all others in `external`. With `shallow`,
    the members of a long alias are not looked up one after another. With `owners_only`, forwarding
    is followed only if it lets its targets send in the account's name.
    """

    def __init__(
        self,
        directory: AddressDirectory,
        look_up: RecipientLookup | None,
        *,
        catch_all: bool,
        shallow: bool = False,
        owners_only: bool = False,
        guard: DomainRenameGuard | None = None,
    ) -> None:
        self.directory = directory
        self._domains = directory.table.local_domains
        self._catch_all = catch_all
        self.destinations: dict[DeliveryTarget, tuple[account_pb2.Account, MailAddress]] = {}
        # Each target has the address that names it, and the nearest forwarding account or "".
        self.external: dict[MailAddress, tuple[MailAddress, str]] = {}
        self.own_account, self._owners_only = "", owners_only
        self._look_up, self._shallow, self._guard = look_up, shallow, guard
        self._current_targets: dict[tuple[str, str], tuple[str, ...]] = {}
        self._expanded: set[DirectoryEntry] = set()
        self._targets: dict[tuple[MailAddress, str], Sequence[_AliasTarget]] = {}
        self._target_count = 0
        self._forwards_only: dict[str, bool] = {}  # It has a key for each forwarding account.
        self._pacer = Pacer()

    def get_owner(self) -> str:
        """Return the id of the one account to which the expanded address belongs, or ""."""
        if self.own_account:
            return self.own_account
        accounts = {destination.account_id for destination in self.destinations}
        return accounts.pop() if len(accounts) == 1 and not self.external else ""

    def select_storing(self) -> dict[DeliveryTarget, tuple[account_pb2.Account, MailAddress]]:
        """Return the destinations without the accounts that forward their mail and keep no copy.

        Those accounts remain in `destinations`, because they still own their login and address.
        """
        return {
            destination: each
            for destination, each in self.destinations.items()
            if not self._forwards_only.get(destination.account_id)
        }

    def describe_recipients(
        self,
        destinations: Mapping[DeliveryTarget, tuple[account_pb2.Account, MailAddress]],
        address: str,
        domain: str,
    ) -> dict[DeliveryTarget, LocalRecipient]:
        """Return the recipient of each destination that an address in `domain` has led to."""
        return {
            target: LocalRecipient(account, address, _format_address(self.with_domain(end, domain)))
            for target, (account, end) in destinations.items()
        }

    def list_forwards(self, domain: str) -> list[ExternalForward]:
        """Return the external targets, grouped by the alias or the account that names them."""
        accounts = {account.account_id: account for account, _ in self.destinations.values()}
        groups: dict[tuple[MailAddress, str], list[str]] = {}
        for target, source in self.external.items():
            groups.setdefault(source, []).append(_format_address(target))
        return [
            ExternalForward(
                accounts[account_id or min(accounts)],
                _format_address(self.with_domain(address, domain)),
                targets,
                self._forwards_only.get(account_id, False),
            )
            for (address, account_id), targets in groups.items()
        ]

    async def find(self, address: MailAddress) -> DirectoryEntry | None:
        """Return the account or alias that matches the address, or None.

        Targets that were meant for a deleted account are removed from the result.
        """
        while True:
            await self._pacer.checkpoint()
            if self._guard is None:
                entry = await self.directory.find(address)
            else:
                entry = await self._guard.find(self.directory, address)
            # A catch-all must not take the mail of a user who has no account yet.
            if entry is None and self._look_up is not None:
                entry = await self.directory.find_external(address, self._look_up)
            elif entry and entry.is_account and entry.extension and self._look_up is not None:
                owner = await self.directory.find_external_owner(address, self._look_up)
                # A hook may itself ignore the extension, and name the same account.
                entry = owner if owner and owner.name != entry.name else entry
            if entry is None and self._catch_all and address.local_part:
                entry = await self.directory.find_catch_all(address.domain)
            if entry is None or not entry.targets:
                return entry
            key = entry.name, address.domain
            if key not in self._current_targets:
                self._current_targets[key] = await self._drop_stale_targets(entry, address.domain)
            if entry.is_account or self._current_targets[key]:
                return entry._replace(targets=self._current_targets[key])
            # An alias that has only stale targets counts as deleted.
            self.directory.hide(entry.name)

    async def _drop_stale_targets(self, entry: DirectoryEntry, domain: str) -> tuple[str, ...]:
        candidate_targets: Sequence[str] = entry.targets
        domain = self.with_domain(MailAddress("", ""), domain).domain
        if self._shallow and len(candidate_targets) > DIRECT_CHECK_TARGETS_MAX:
            candidate_targets = await self.directory.filter_reused_names(entry, domain)
        stale = set()
        for target in candidate_targets:
            await self._pacer.checkpoint()
            if await self.directory.is_stale(entry, target, domain, self._look_up):
                stale.add(target)
        if stale:
            # The name of the alias is an address, which the log may contain only as a hash.
            log.warning(
                "an alias has targets that are ignored because their accounts were deleted after "
                "it was set; see: mailraft alias list"
            )
        return tuple(target for target in entry.targets if target not in stale)

    async def resolve_targets(
        self, address: MailAddress, entry: DirectoryEntry
    ) -> Sequence[_AliasTarget]:
        """Look up the direct targets of the alias or forwarding account that matched the
        address.
        """
        key = address, entry.name
        if key not in self._targets:
            self._targets[key] = [await self._resolve(address, entry, t) for t in entry.targets]
        return self._targets[key]

    async def resolve_shallow_targets(
        self, address: MailAddress, entry: DirectoryEntry
    ) -> Sequence[_AliasTarget]:
        """Return the direct targets of an alias, without looking up other users' full addresses.

        Postfix receives such addresses unchanged, and looks each of them up itself.
        """
        delimiter = self.directory.delimiter
        targets, user = [], delimiter.fold_user(address.to_unquoted())
        for text in entry.targets:
            await self._pacer.checkpoint()
            target_address = MailAddress.parse(text)
            if (
                target_address.local_part
                and target_address.domain
                and delimiter.fold_user(text) != user
            ):
                targets.append(
                    _AliasTarget(delimiter.extend(target_address, entry.extension), None)
                )
            else:
                targets.append(await self._resolve(address, entry, text))
        return targets

    async def expand(
        self, address: MailAddress, entry: DirectoryEntry, path: tuple[str, ...] = ()
    ) -> None:
        """Add the final recipients of an account or alias to this expansion, recursively.

        `path` holds the names of the aliases that led to the entry, so that loops can be detected.
        """
        if entry.is_account:
            destination = DeliveryTarget(entry.name, entry.extension)
            self.destinations.setdefault(destination, (self.directory.get_account(entry), address))
        for each in entry.co_owners:
            await self.expand(address, each._replace(targets=(), extension=entry.extension), path)
        if not entry.targets or (self._owners_only and self._denies_send_as(entry)):
            return
        direct_targets = await self.resolve_targets(address, entry)
        if entry.is_account:
            self._forwards_only.setdefault(entry.name, entry.forwards_only)
        if entry.name in path:
            self._end_loop(path[path.index(entry.name) :], direct_targets)
            return
        # The result of a catch-all can depend on the address.
        if entry in self._expanded and not entry.name.startswith("@"):
            return
        self._expanded.add(entry)
        self._target_count += len(direct_targets)
        if len(path) >= DEPTH_MAX or self._target_count > TARGETS_MAX:
            raise AliasLoopError(
                f"aliases are nested more than {DEPTH_MAX} deep or have more than {TARGETS_MAX}"
                f" targets at {entry.name!r}"
            )
        for target in direct_targets:
            if target.entry is None:
                self._add_external(target.address, address, (*path, entry.name))
            else:
                await self.expand(target.address, target.entry, (*path, entry.name))

    def _denies_send_as(self, entry: DirectoryEntry) -> bool:
        return entry.is_account and any(
            FORWARD_NO_SEND_AS_ATTRIBUTE in self.directory.get_account(each).attributes
            for each in (entry, *entry.co_owners)
        )

    def _end_loop(self, loop: Sequence[str], targets: Sequence[_AliasTarget]) -> None:
        """Store the mail of a loop in its first account, or raise AliasLoopError if it has none.

        A user who forwards to an alias that includes the user must not stop the alias's mail.
        """
        if account_id := next((each for each in loop if each in self._forwards_only), None):
            self._forwards_only[account_id] = False
        elif not any(target.is_self for target in targets):
            raise AliasLoopError(f"the alias {loop[0]!r} refers back to itself")

    def _add_external(self, target: MailAddress, source: MailAddress, path: Sequence[str]) -> None:
        domain = source.domain
        target = self.with_domain(target, domain)
        forwarder = next((each for each in reversed(path) if each in self._forwards_only), "")
        self.external.setdefault(target, (source, forwarder))
        # Mail for an unknown local address will probably bounce, so it must not be the only copy.
        is_hosted = self.directory.table.is_hosted(target.domain)
        if is_hosted or ascii_domain(target.domain) == ascii_domain(domain):
            self._forwards_only |= {each: False for each in path if each in self._forwards_only}

    async def is_dangling(self, address: MailAddress, entry: DirectoryEntry) -> bool:
        """Return whether none of the targets of an alias exist, so that its mail would only
        bounce.
        """
        if entry.is_account:
            return False
        for text in entry.targets:
            target_address = MailAddress.parse(text)
            # Another Postfix table may know a complete address, even in a local domain.
            if target_address.domain and (
                target_address.local_part or not self.directory.is_local(target_address.domain)
            ):
                return False
            if (await self._resolve(address, entry, text)).entry is not None:
                return False
        return True

    async def is_retained(self, address: MailAddress, entry: DirectoryEntry) -> bool:
        """Return whether an alias address remains a recipient after Postfix has expanded the
        alias.
        """
        if entry.is_account:
            return True
        for target in await self.resolve_shallow_targets(address, entry):
            if target.is_self or await self.qualify(target, address.domain) is None:
                return True
        return False

    async def list_separate_members(
        self, address: MailAddress, entry: DirectoryEntry
    ) -> dict[DeliveryTarget, MailAddress]:
        """Return the local targets that Postfix gets as further recipients of a retained alias.

        There are none unless the expansion has reached a domain that is being migrated.
        """
        table = self.directory.table
        if not (table.has_old_servers and entry.targets):
            return {}
        if not any(table.get_old_server(each.account_id) for each in self.destinations):
            return {}
        if not await self.is_retained(address, entry):
            return {}
        own = entry if entry.is_account else await self.directory.find(address, accounts_only=True)
        members = {}
        for target, (account, end) in self.select_storing().items():
            if own is not None and own.name == target.account_id:
                continue
            reached = _AliasTarget(end, DirectoryEntry.from_account(account))
            qualified = await self.qualify(reached, address.domain)
            if qualified and fold(qualified.to_unquoted()) != fold(address.to_unquoted()):
                members[target] = qualified
        return members

    async def find_home_address(
        self, address: MailAddress, entry: DirectoryEntry
    ) -> MailAddress | None:
        """Return the address under which the old server knows an account, if that is another one.

        Its LMTP server does not know the alias domains, which its MTA used to resolve.
        """
        table = self.directory.table
        if not (table.has_old_servers and entry.is_account and table.is_hosted(address.domain)):
            return None
        if not stages.has_old_mailbox(table, self.directory.get_account(entry)):
            return None
        home_address = address._replace(domain=table.get_home_domain(entry.name))
        if home_address.domain == ascii_domain(address.domain):
            return None
        return home_address if await self.find(home_address) == entry else None

    async def was_retained(self, address: MailAddress, entry: DirectoryEntry) -> bool:
        """Return whether an alias address is retained, or was before its account was renamed.

        Postfix does not expand a queued recipient again, so LMTP must still accept the old address
        of a user who forwards mail. The external targets have received their copies already.
        """
        if await self.is_retained(address, entry):
            return True
        fold_user = self.directory.delimiter.fold_user
        has_moved = [*map(fold_user, entry.targets)] == [fold_user(entry.name)]
        if not has_moved and await self.directory.find_former_account(address) is None:
            return False
        return bool(await self.find_own_account(address, entry))

    async def find_own_account(
        self, address: MailAddress, entry: DirectoryEntry, depth: int = 0
    ) -> str:
        """Return the id of the account to which an expanded address belongs, or "" if it has none.

        An alias with one target belongs to the owner of that target, so the address that an
        account had before a rename still identifies it, wherever the account forwards its mail.
        """
        own = await self.directory.find(address, accounts_only=True)
        if own and (not self.destinations or own.name in {each[0] for each in self.destinations}):
            return own.name
        if entry.is_account or depth >= DEPTH_MAX:
            return ""
        former = await self.directory.find_former_account(address)
        for alias in (entry, former) if former and former.name != entry.name else (entry,):
            if len(alias.targets) == 1 and not await self.directory.is_stale(
                alias, alias.targets[0], address.domain
            ):
                target = await self._resolve(address, alias, alias.targets[0])
                if target.entry and (
                    name := await self.find_own_account(target.address, target.entry, depth + 1)
                ):
                    return name
        return ""

    async def qualify(self, target: _AliasTarget, domain: str) -> MailAddress | None:
        """Return a fully qualified address that reaches an alias target, or None if there is none.

        `carol@example.net` may be a different account from `carol`, so each local domain is tried.
        """
        if target.address.domain or target.entry is None or not (domain or self._domains):
            return self.with_domain(target.address, domain)
        redirected = None
        domains = [domain] if domain and self.directory.is_local(domain) else []
        for each in itertools.chain(domains, self._domains):
            candidate = target.address._replace(domain=ascii_domain(each))
            entry = await self.find(candidate)
            if entry is None or entry.name == target.entry.name:
                return candidate
            if not entry.is_account:
                if any(other.is_self for other in await self.resolve_targets(candidate, entry)):
                    return candidate
                redirected = redirected or candidate
        # The user has redirected all mail, which also applies to mail that comes through an alias.
        return redirected

    async def _resolve(
        self, address: MailAddress, alias: DirectoryEntry, text: str
    ) -> _AliasTarget:
        target = MailAddress.parse(text)
        if not target.local_part:  # In virtual(5), `@domain` is the same user in that domain.
            target = MailAddress(address.local_part, target.domain)
        else:
            target = self.directory.delimiter.extend(target, alias.extension)
        try:
            entry = await self.find(target)
        except errors.AccountNotAllowedError:
            # A certificate that is limited to some accounts may not look up external addresses.
            if not target.domain or self.directory.is_local(target.domain):
                raise
            entry = None
        if entry is None and not target.domain:
            qualified = self.with_domain(target, address.domain)
            if entry := await self.find(qualified):
                target = qualified
        if entry is not None and entry.name == alias.name:
            entry = await self.directory.find(target, accounts_only=True) or entry
        is_self = entry is not None and self.directory.is_own_account(address, entry)
        return _AliasTarget(target, entry, is_self)

    def with_domain(self, address: MailAddress, domain: str) -> MailAddress:
        """Return the address, completed with `domain` or a local domain if it has none."""
        if address.domain:
            return address
        if self._domains and not self.directory.is_local(domain):
            domain = self._domains[0]
        return address._replace(domain=ascii_domain(domain))
