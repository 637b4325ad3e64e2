"""Looks up the account or alias for an address, in the search order of Postfix's virtual(5)."""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from typing import Final, NamedTuple, Self

from mailraft.accounts.addresses.former_names import is_former_name
from mailraft.accounts.addresses.name_index import NameIndex
from mailraft.accounts.addresses.rename_intents import CopyMark
from mailraft.accounts.domains.table import Domains, DomainTable
from mailraft.client import AsyncClient, Consistency
from mailraft.common.concurrency import run_concurrently
from mailraft.v1 import account_pb2, login_pb2
from mailraft.wire import errors, limits, name_search, reserved_attributes
from mailraft.wire.addresses import (
    MailAddress,
    ascii_domain,
    fold,
    get_base_name,
    has_control_characters,
    needs_pointer,
)
from mailraft.wire.name_search import is_internal_account

# An alias cannot have the same name as an account. An account that forwards its mail therefore
# lists the forwarding addresses in this attribute, one per line.
FORWARD_ATTRIBUTE: Final = name_search.FORWARD_ATTRIBUTE
# This attribute holds the time at which the forwarding addresses were set, in milliseconds.
FORWARD_TIME_ATTRIBUTE: Final = name_search.FORWARD_TIME_ATTRIBUTE
# An account with this attribute does not store the mail that it forwards.
FORWARD_ONLY_ATTRIBUTE: Final = reserved_attributes.FORWARD_ONLY
# The forwarding addresses of an account with this attribute may not send in its name.
FORWARD_NO_SEND_AS_ATTRIBUTE: Final = reserved_attributes.FORWARD_NO_SEND_AS
# Without name pointers, the listing of names may be this old. For that long, an existing name can
# hide a new and more specific name that is not stored in canonical (lower-case) form.
INDEX_MAX_AGE_S: Final = 5.0
_READ_ATTEMPTS_MAX: Final = 3
_CONCURRENT_TARGETS_MAX: Final = 64
_FORMER_NAME_TARGETS_MAX: Final = 20  # A login reads at most this many targets of an old name.

# This returns the ids of the accounts to which the external login back ends assign an address.
RecipientLookup = Callable[[MailAddress], Awaitable[tuple[str, ...]]]
# These are the responses that one search has received, by base name.
_Responses = dict[str, login_pb2.LookUpNameResponse]


class UnusableNameError(errors.UnavailableError):
    """A login back end has named a user who cannot have an account.

    The error is temporary, because the user exists and an administrator can remove the cause.
    """


class DirectoryEntry(NamedTuple):
    """An account or an alias that an address lookup has found.

    `targets` holds the targets of an alias or the forwarding addresses of an account, and
    `targets_set_ms` the time at which they were stored, or 0 if that is unknown. `extension` is the
    address extension that `name` did not match. `predecessor_deleted_ms` is the time at which an
    earlier account with the same name was deleted, or 0 if there was none. `co_owners` holds the
    further accounts to which a login back end assigns the same address.
    """

    name: str
    is_account: bool
    targets: tuple[str, ...] = ()
    extension: str = ""
    targets_set_ms: int = 0
    predecessor_deleted_ms: int = 0
    co_owners: tuple[DirectoryEntry, ...] = ()
    copy_of: str = ""  # The name that a rename is moving to this account, until it has finished.
    forwards_only: bool = False  # The account keeps no copy of the mail that it forwards.

    @classmethod
    def from_account(cls, account: account_pb2.Account) -> Self:
        """Return the directory entry for an account, with its forwarding addresses as the
        targets.
        """
        mark = CopyMark.read(account)
        return cls(
            account.account_id,
            is_account=True,
            targets=forwarding_targets(account),
            targets_set_ms=_read_forward_time_ms(account),
            predecessor_deleted_ms=account.predecessor_deleted_time_ms,
            copy_of=mark.old if mark else "",
            forwards_only=not keeps_copy(account),
        )

    @classmethod
    def from_alias(cls, alias: login_pb2.Alias) -> Self:
        """Return the directory entry for an alias."""
        targets, set_ms = tuple(alias.targets), alias.created_time_ms
        return cls(alias.name, is_account=False, targets=targets, targets_set_ms=set_ms)


def _read_forward_time_ms(account: account_pb2.Account) -> int:
    """Return when the forwarding addresses of an account were set, or 0 if that is unknown."""
    text = account.attributes.get(FORWARD_TIME_ATTRIBUTE, "")
    set_ms = int(text) if text.isdecimal() else 0
    # A time from a clock that was ahead would forward mail to later owners of a deleted name.
    is_future = set_ms > time.time() * 1000 + limits.REQUEST_ID_FUTURE_MS
    return account.created_time_ms if is_future else set_ms


def forwarding_targets(account: account_pb2.Account) -> tuple[str, ...]:
    """Return the addresses that receive a copy of the account's mail."""
    return tuple(filter(None, account.attributes.get(FORWARD_ATTRIBUTE, "").split("\n")))


def keeps_copy(account: account_pb2.Account) -> bool:
    """Return whether an account also stores the mail that it forwards."""
    return FORWARD_ONLY_ATTRIBUTE not in account.attributes or not forwarding_targets(account)


def with_forwarding(
    account: account_pb2.Account,
    targets: Sequence[str],
    *,
    keep_copy: bool | None = None,
    send_as: bool | None = None,
) -> dict[str, str]:
    """Return the attributes of an account with its forwarding addresses replaced by `targets`.

    If `keep_copy` or `send_as` is None, that setting is unchanged.
    """
    attributes = dict(account.attributes)
    attributes.pop(FORWARD_ONLY_ATTRIBUTE, None)
    if targets and not (keeps_copy(account) if keep_copy is None else keep_copy):
        attributes[FORWARD_ONLY_ATTRIBUTE] = "true"
    if send_as or not targets:
        attributes.pop(FORWARD_NO_SEND_AS_ATTRIBUTE, None)
    elif send_as is not None:
        attributes[FORWARD_NO_SEND_AS_ATTRIBUTE] = "true"
    attributes[FORWARD_ATTRIBUTE] = "\n".join(targets)
    attributes[FORWARD_TIME_ATTRIBUTE] = str(time.time_ns() // 1_000_000)
    if not targets:
        del attributes[FORWARD_ATTRIBUTE], attributes[FORWARD_TIME_ATTRIBUTE]
    return attributes


def canonicalize(name: str, domains: Domains) -> str:
    """Return the id that a new account gets for a user name: folded, and without a local domain."""
    address = MailAddress.parse(fold(name))
    table = DomainTable.coerce(domains)
    is_local = not table.local_domains or table.is_configured(address.domain)
    # Without its domain, `a@b@example.org` would be taken for the address `a@b`.
    if is_local and "@" not in address.local_part:
        return address.local_part
    return address.to_unquoted()


class AddressDirectory:
    """Looks up accounts and aliases for one request, and reads each name at most once.

    In the given domains, `user@domain` maps to the name `user`. If no domains are given, this
    applies to every domain. The name of the unfinished copy that a rename makes is another name of
    the original account. All lookups raise MailraftError if the store does not respond.
    """

    def __init__(self, mail: AsyncClient, index: NameIndex, domains: Domains) -> None:
        self._client = mail
        self._index = index
        self.table = DomainTable.coerce(domains)
        self.delimiter = self.table.delimiter
        self._entries: dict[str, DirectoryEntry | None] = {}
        self._accounts: dict[str, account_pb2.Account] = {}
        self._deleted_ms: dict[str, int] = {}  # This is for names that have no account at present.
        self._unused: set[str] = set()
        self._assumed: dict[str, DirectoryEntry] = {}
        # The key is a folded name. The value is None if its pointers are not complete.
        self._spellings: dict[str, Sequence[str] | None] = {}
        self._partial_spellings: dict[str, Sequence[str]] = {}
        self._index_refreshed = False

    def check_available(self) -> None:
        """Raise UnavailableError if a name may have been missed because a listing has failed."""
        if None in self._spellings.values():
            self._index.check_available()

    def get_seen_name(self) -> str:
        """Return a name that the lookups have found in use, or "" if there is none."""
        return next((name for name, entry in self._entries.items() if entry is not None), "")

    def has_seen_deletion(self) -> bool:
        """Return whether the lookups have met the name of a deleted account."""
        return any(self._deleted_ms.values())

    def assume(self, entry: DirectoryEntry) -> None:
        """Make later lookups treat the entry as stored, so that it can be validated before a
        write.
        """
        self._assumed[fold(entry.name)] = self._entries[entry.name] = entry

    def remember(self, account: account_pb2.Account) -> None:
        """Spare later lookups the read of an account that the caller has just read."""
        if CopyMark.read(account) is None:  # A copy may stand for its original.
            self._accounts[account.account_id] = account
            self._record(account.account_id, DirectoryEntry.from_account(account))

    def hide(self, name: str) -> None:
        """Make later lookups behave as if no account or alias had exactly this name."""
        self._entries[name] = None

    def get_account(self, entry: DirectoryEntry) -> account_pb2.Account:
        """Return the account of an entry as it was read, or only its id if it is not stored."""
        return self._accounts.get(entry.name) or account_pb2.Account(account_id=entry.name)

    def is_local(self, domain: str) -> bool:
        """Return whether the domain is local, which means that `user@domain` maps to `user`."""
        return self.table.is_local(domain)

    def is_own_account(self, address: MailAddress, entry: DirectoryEntry) -> bool:
        """Return whether the entry is an account that the address names directly, without an
        alias.
        """
        return entry.is_account and any(
            fold(key) == fold(entry.name) for key, _ in self._search_keys(address)
        )

    async def find(
        self, address: MailAddress, *, accounts_only: bool = False
    ) -> DirectoryEntry | None:
        """Return the most specific account or alias that matches the address, ignoring
        catch-alls.
        """
        pointers = self._index.pointers
        entry = await self._search(
            list(self._search_keys(address)),
            accounts_only=accounts_only,
            pointers_first=pointers.expects_bare_account(address.domain),
        )
        if entry is not None and entry.is_account and address.domain:
            pointers.record_match(address.domain, entry.name)
        return entry

    async def find_name(self, name: str) -> DirectoryEntry | None:
        """Return the account or alias with this name, in any letter case or encoding, or None."""
        return await self._search([(name, "")])

    async def find_exact(self, name: str) -> DirectoryEntry | None:
        """Return the account or alias with exactly this name, or None, without listing names."""
        is_valid = name in self._candidate_names(name)
        return await self._read(name) if is_valid else None

    async def find_former_account(self, address: MailAddress) -> DirectoryEntry | None:
        """Return the alias that has replaced the account of this address, or None.

        Unlike `find`, this looks behind more specific aliases, such as one that forwards the mail.
        """
        responses: _Responses = {}
        for key, _ in self._search_keys(address):
            if _is_searchable(key):
                await self._read_pointers(key, responses)
        for name, extension in self._list_candidates(address):
            entry = await self._read(name)
            if entry is not None and len(entry.targets) == 1 and self._deleted_ms.get(name):
                return entry._replace(extension=extension)
        return None

    def was_never_used(self, folded: str) -> bool:
        """Return whether the earlier lookups have found complete pointers without an address."""
        spellings = self._spellings.get(folded)
        return spellings is not None and not spellings

    def was_deleted(self, address: MailAddress) -> bool:
        """Return whether the earlier lookups have found a deleted account for the address."""
        return self.get_deletion_time_ms(address) > 0

    def get_deletion_time_ms(self, address: MailAddress) -> int:
        """Return the latest deletion that the earlier lookups have found for the address, or 0."""
        times_ms = (self._deleted_ms.get(name, 0) for name, _ in self._list_candidates(address))
        return max(times_ms, default=0)

    def forget_unused_names(self, address: MailAddress) -> None:
        """Make the next lookup of an address read the names again that were found to be unused."""
        for name, _ in self._list_candidates(address):
            if name in self._unused:
                self._entries.pop(name, None)
        for key, _ in self._search_keys(address):
            self._spellings.pop(fold(key), None)

    async def find_user(self, user_name: str) -> DirectoryEntry:
        """Return the account of a user whom a login back end has named. It may not exist yet.

        Aliases and address extensions are not followed, because a user named `info` or `alice+x`
        must not gain access to the account `alice`. Nor does such a user get a new account, which
        would take over that mail. The exception is the name that an account had before a rename.
        Raises UnusableNameError.
        """
        name = canonicalize(user_name, self.table)
        address = MailAddress.parse(name)
        if (
            not address.local_part
            or '"' in user_name  # Unquoting would give the user `"alice"` the account `alice`.
            or has_control_characters(name)
            or is_internal_account(name)
            or len(name.encode()) > limits.ACCOUNT_ID_MAX_BYTES
        ):
            raise UnusableNameError("a login back end has returned a name that is no account id")
        names = dict.fromkeys([fold(user_name), name])
        keys = [(each, "") for each in names]
        if self.table.local_domains and not MailAddress.parse(user_name).domain:
            first_domain = ascii_domain(self.table.local_domains[0])
            keys.append((address._replace(domain=first_domain).to_unquoted(), ""))
        if entry := await self._search(keys, accounts_only=True):
            return entry
        for key, _ in keys:
            if entry := await self._find_renamed_account(key):
                return entry
        if any(self._entries.get(each) for key in names for each in self._candidate_names(key)):
            raise UnusableNameError("a login back end has returned the name of an alias as a user")
        # A new account in an alias domain would take the mail of the user in the target domain.
        if target := self.table.get_alias_target(MailAddress.parse(user_name).domain):
            return await self.find_user(address._replace(domain=target).to_unquoted())
        if self.delimiter.strip(address) != address:
            for key, _ in keys:
                if (entry := await self.find(MailAddress.parse(key))) and entry.extension:
                    raise UnusableNameError(
                        "a login back end has returned another user's address with an extension"
                    )
        self.check_available()  # The account may exist in another letter case.
        return DirectoryEntry(name, is_account=True)

    async def _find_renamed_account(self, name: str) -> DirectoryEntry | None:
        """Return the account that had this name before a rename, if its alias still leads there."""
        for former in self._candidate_names(name):
            entry = self._entries.get(former)
            pending = list(entry.targets) if entry and not entry.is_account else []
            for target in itertools.islice(pending, _FORMER_NAME_TARGETS_MAX):
                entry = await self.find(MailAddress.parse(target))
                if entry is None:
                    continue
                if not entry.is_account:
                    pending += entry.targets
                elif await is_former_name(
                    self._client, entry.name, former, self._deleted_ms.get(former, 0)
                ):
                    return entry._replace(extension="")
        return None

    async def find_external(
        self, address: MailAddress, look_up: RecipientLookup
    ) -> DirectoryEntry | None:
        """Return the account to which a login back end assigns the address, or None."""
        user, extension = self.delimiter.split(address.local_part)
        if entry := await self._find_users(await look_up(address)):
            return entry
        if user != address.local_part and (
            entry := await self._find_users(await look_up(address._replace(local_part=user)))
        ):
            return entry._replace(extension=extension)
        if target := self.table.get_alias_target(address.domain):
            return await self.find_external(address._replace(domain=target), look_up)
        return None

    async def find_external_owner(
        self, address: MailAddress, look_up: RecipientLookup
    ) -> DirectoryEntry | None:
        """Return the account that has an address which the store takes for an extended address.

        With the delimiter `-`, the account `anna` must not take the mail of the user `anna-maria`.
        """
        try:
            names = await look_up(address)
            if not names and (target := self.table.get_alias_target(address.domain)):
                names = await look_up(address._replace(domain=target))
            return await self._find_users(names)
        except errors.UnavailableError as error:
            # Hardly any user's own address has a plus sign, so such mail continues in an outage.
            has_plus = address.local_part.startswith(f"{self.delimiter.strip(address).local_part}+")
            if isinstance(error, UnusableNameError) or not has_plus:
                raise
            return None

    async def _find_users(self, names: Sequence[str]) -> DirectoryEntry | None:
        """Return the first of the users' accounts, with the others and all forwarding addresses."""
        entries = [await self.find_user(each) for each in names]
        if len(entries) <= 1:
            return entries[0] if entries else None
        targets = dict.fromkeys(target for each in entries for target in each.targets)
        return entries[0]._replace(targets=tuple(targets), co_owners=tuple(entries[1:]))

    async def find_catch_all(self, domain: str) -> DirectoryEntry | None:
        """Return the catch-all alias of a domain or of the target of an alias domain, or None."""
        keys = [(f"@{each}", "") for each in (domain, self.table.get_alias_target(domain)) if each]
        return await self._search(keys, pointers_first=True)

    async def find_target(
        self, holder: DirectoryEntry, target: str, domain: str
    ) -> DirectoryEntry | None:
        """Return the account or alias that one target of the alias `holder` refers to, or None.

        A target without a domain is also looked up in `domain`. Catch-all aliases are ignored.
        """
        address = MailAddress.parse(target)
        entry = await self.find(address)
        if entry is None and not address.domain:
            address = address._replace(domain=domain)
            entry = await self.find(address)
        if entry is not None and entry.name == holder.name:
            # An alias that contains its own address keeps a copy in the account of that address.
            return await self.find(address, accounts_only=True)
        return entry

    async def is_stale(
        self,
        holder: DirectoryEntry,
        target: str,
        domain: str,
        look_up: RecipientLookup | None = None,
    ) -> bool:
        """Return whether an alias target was meant for a deleted account whose name is reused.

        Aliases and accounts are in different shards, so DeleteAccount cannot remove the target. A
        name that `look_up` knows counts as reused, because a delivery would create its account.

        The compared times come from the clocks of two shard leaders. The time of forwarding
        addresses comes from the host that set them.
        """
        if not holder.targets_set_ms:
            return False
        try:
            entry = await self.find_target(holder, target, domain)
        except errors.AccountNotAllowedError:  # This client cannot deliver to that account anyway.
            return False
        if entry is not None:
            return holder.targets_set_ms <= entry.predecessor_deleted_ms
        if look_up is None:
            return False
        address = MailAddress.parse(target)
        address = address._replace(domain=address.domain or domain)
        was_deleted = any(
            holder.targets_set_ms <= self._deleted_ms.get(name, 0)
            for key, _ in self._search_keys(address)
            for name in self._candidate_names(key)
        )
        return was_deleted and await self.find_external(address, look_up) is not None

    async def filter_reused_names(self, holder: DirectoryEntry, domain: str) -> list[str]:
        """Return the targets of a long alias that may name an account that was created again.

        The targets are read concurrently, so that they share calls. Without name pointers, the
        listing of names provides the result.
        """
        await self._read_pointers(holder.name, {})
        if self._spellings.get(fold(holder.name)) is None:
            await self._index.refresh()
            return [each for each in holder.targets if self._index.is_reused(each)]
        reused = []

        async def check(target: str) -> None:
            if await self.is_stale(holder, target, domain):
                reused.append(target)

        await run_concurrently(
            (partial(check, each) for each in holder.targets), _CONCURRENT_TARGETS_MAX
        )
        return reused

    def _search_keys(self, address: MailAddress) -> Iterator[tuple[str, str]]:
        if not address.local_part:
            return
        user, extension = self.delimiter.split(address.local_part)
        domains = [address.domain]
        if target := self.table.get_alias_target(address.domain):
            domains.append(target)
        if address.domain and self.is_local(address.domain):
            domains.append("")
        for domain in domains:
            yield MailAddress(address.local_part, domain).to_unquoted(), ""
            if user != address.local_part:
                yield MailAddress(user, domain).to_unquoted(), extension

    async def _search(
        self,
        keys: Sequence[tuple[str, str]],
        *,
        accounts_only: bool = False,
        pointers_first: bool = False,
    ) -> DirectoryEntry | None:
        """Return the entry for the first key that matches in any spelling.

        A key is read either before its pointers, or with `pointers_first` only if they list it.
        """
        responses: _Responses = {}
        needs_listing = False
        for key, extension in keys:
            if not _is_searchable(key):
                continue
            folded = fold(key)
            if pointers_first or responses:
                await self._read_pointers(key, responses)
            for name in self._list_exact_names(key):
                if entry := await self._match(name, responses, accounts_only):
                    return entry._replace(extension=extension)
            await self._read_pointers(key, responses)
            if self._spellings[folded] is None:
                needs_listing = True
                if len(keys) > 1:
                    await self._index.refresh(INDEX_MAX_AGE_S)
            matches = [
                entry
                for name in self._get_spellings(folded)
                if (entry := await self._match(name, responses, accounts_only))
            ]
            if matches:
                # A new account must never take over the mail of an older one.
                return min(matches, key=self._get_creation_time_ms)._replace(extension=extension)
        if needs_listing and not self._index_refreshed:
            # The name may have been created a moment ago, and a failed lookup bounces mail.
            await self._index.refresh()
            self._index_refreshed = True
            return await self._search(keys, accounts_only=accounts_only)
        if needs_listing and not self._index.is_loaded:
            raise errors.UnavailableError("the list of accounts and aliases is not loaded yet")
        return None

    async def _match(
        self, name: str, responses: _Responses, accounts_only: bool
    ) -> DirectoryEntry | None:
        if name not in self._entries:
            # Before this read, a rename may move the account to a base name that was found unused.
            for base in [base for base, each in responses.items() if not each.HasField("account")]:
                del responses[base]
        entry = await self._read(name)
        return entry if entry is not None and (entry.is_account or not accounts_only) else None

    async def _read_pointers(self, key: str, responses: _Responses) -> None:
        """Find the spellings of a key, and record the entries that then need no read.

        The response for `user@domain` stays in `responses`, and also answers the key `user`.
        """
        folded = fold(key)
        if folded in self._spellings:
            return
        base = get_base_name(folded)
        response = responses.get(base) if folded == base else None
        if response is None and (response := await self._index.pointers.look_up(folded)) is None:
            self._spellings[folded] = None
            return
        responses[base] = response
        spellings = (response.name_spellings if folded == base else response.address_spellings)[:]
        for name in self._list_exact_names(key):
            if name in self._entries:
                continue
            if name == base:
                self._record(name, await self._parse_owner(name, response))
            elif response.complete and name not in spellings and _must_be_listed(name, folded):
                self._record(name, None)
        self._spellings[folded] = spellings if response.complete else None
        self._partial_spellings[folded] = spellings

    async def _parse_owner(
        self, name: str, response: login_pb2.LookUpNameResponse
    ) -> DirectoryEntry | None:
        if not response.HasField("account"):
            self._deleted_ms[name] = response.deleted_time_ms
            return DirectoryEntry.from_alias(response.alias) if response.HasField("alias") else None
        if CopyMark.read(response.account):
            return await self._read_from_store(name)
        self._accounts[name] = response.account
        return DirectoryEntry.from_account(response.account)

    def _get_spellings(self, folded: str) -> Sequence[str]:
        spellings = self._spellings.get(folded)
        if spellings is not None:
            return spellings
        # Incomplete pointers have the names that are newer than the listing. Without a listing,
        # such a name could take the mail of an older one.
        recent = self._partial_spellings.get(folded, ()) if self._index.is_loaded else ()
        return list(dict.fromkeys([*self._index.get_spellings(folded), *recent]))

    def _get_creation_time_ms(self, entry: DirectoryEntry) -> int:
        return self.get_account(entry).created_time_ms if entry.is_account else entry.targets_set_ms

    def _list_candidates(self, address: MailAddress) -> Iterator[tuple[str, str]]:
        for key, extension in self._search_keys(address):
            for name in self._candidate_names(key):
                yield name, extension

    def _candidate_names(self, key: str) -> Iterator[str]:
        if _is_searchable(key):
            yield from self._list_exact_names(key)
            yield from self._get_spellings(fold(key))

    def _list_exact_names(self, key: str) -> list[str]:
        """Return the spellings of a key that take precedence over all others, in order."""
        folded = fold(key)
        assumed = [self._assumed[folded].name] if folded in self._assumed else []
        names = dict.fromkeys((key, key.lower(), folded, *assumed))
        return [each for each in names if 1 <= len(each.encode()) <= limits.ACCOUNT_ID_MAX_BYTES]

    async def _read(self, name: str) -> DirectoryEntry | None:
        if name not in self._entries:
            self._record(name, await self._read_from_store(name))
        return self._entries[name]

    def _record(self, name: str, entry: DirectoryEntry | None) -> None:
        self._entries[name] = entry
        (self._unused.add if entry is None else self._unused.discard)(name)

    async def _read_from_store(self, name: str) -> DirectoryEntry | None:
        for _ in range(_READ_ATTEMPTS_MAX):
            try:
                return await self._read_account(name)
            except errors.AccountNotFoundError as error:
                self._deleted_ms[name] = int(error.metadata.get("deleted_time_ms", 0))
                is_alias = error.metadata.get("is_alias")  # Nodes of 0.4.0 do not report this.
            if is_alias == "false":
                return None
            try:
                return DirectoryEntry.from_alias(await self._client.get_alias(name))
            except errors.AliasNotFoundError:
                if is_alias is None:
                    return None
                # A rename may have replaced the alias with an account between the two reads.
        raise errors.UnavailableError("a name keeps changing between an account and an alias")

    async def _read_account(self, name: str) -> DirectoryEntry:
        """Return the entry of an account, or of its original if it is an unfinished copy."""
        # A lagging replica does not know a new account, and mail for it would bounce.
        account = named = await self._client.get_account(name, consistency=Consistency.LEASE)
        if mark := CopyMark.read(account):
            with contextlib.suppress(errors.AccountNotFoundError):
                account = await self._client.get_account(mark.old, consistency=Consistency.LEASE)
            if account is named or account.incarnation != mark.incarnation:
                # The copy has taken over, and may have changed since it was read.
                account = await self._client.get_account(name, consistency=Consistency.LEASE)
        self._accounts[account.account_id] = account
        return DirectoryEntry.from_account(account)._replace(
            predecessor_deleted_ms=named.predecessor_deleted_time_ms
        )


def _is_searchable(key: str) -> bool:
    if "$" in key and is_internal_account(fold(key)):
        return False
    return len(key) <= limits.ALIAS_TARGET_MAX_BYTES and not has_control_characters(key)


def _must_be_listed(name: str, folded: str) -> bool:
    """Return whether a name cannot exist unless the pointers of a folded name list it."""
    # A node with another version of Unicode may have folded other characters differently.
    return name.isascii() and fold(name) == folded and needs_pointer(name)
