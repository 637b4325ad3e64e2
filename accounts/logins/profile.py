"""Collects what a service needs to act for a user: the principal, shares and sender addresses.

Shares and aliases are spread over all shards. An unavailable shard must not keep users from their
own mail, so it only makes the result incomplete.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from itertools import islice
from typing import Final

from mailraft.accounts.addresses.directory import DirectoryEntry
from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.accounts.aliases.holders import find_holders
from mailraft.accounts.shares import names
from mailraft.accounts.shares.pointers import CONCURRENT_ACCOUNTS_MAX
from mailraft.accounts.shares.received import SharedAccount, ShareFinder
from mailraft.accounts.submissions.senders import FALLBACK_DOMAIN
from mailraft.client import AsyncClient, Consistency, errors
from mailraft.client.paths import SEPARATOR
from mailraft.common.concurrency import run_concurrently
from mailraft.v1.account_pb2 import Account
from mailraft.v1.common_pb2 import Principal
from mailraft.v1.identity_pb2 import ReceivedShare, User
from mailraft.wire import share_pointers, target_pointers
from mailraft.wire.addresses import MailAddress, fold
from mailraft.wire.name_search import SUBSTITUTE_DOMAIN
from mailraft.wire.server.account_scope import AccountScope
from mailraft.wire.share_pointers import LISTED_OWNERS_MAX

STEP_TIMEOUT_S = 3.0
SHARES_MAX_BYTES: Final = 2 * 1024 * 1024
ADDRESSES_MAX: Final = 500
# Each alias needs a few reads. One after the other, those of many would exceed STEP_TIMEOUT_S.
CONCURRENT_NAMES_MAX: Final = 32
# Each search calls every shard, so those for many aliases would fill a node's limit of calls.
CONCURRENT_SEARCHES_MAX: Final = 4

# This returns the addresses that the login back ends assign to the user of an account.
BackendAddressLookup = Callable[[str], Awaitable[Sequence[str]]]


class ProfileReader:
    """Reads the profile of one user within a scope. `search_client` may call SearchNames."""

    def __init__(
        self,
        client: AsyncClient,
        search_client: AsyncClient,
        resolver: AddressResolver,
        list_backend_addresses: BackendAddressLookup,
        scope: AccountScope,
    ) -> None:
        self._client = client
        self._search_client = search_client
        self._search_slots = asyncio.Semaphore(CONCURRENT_SEARCHES_MAX)
        self._resolver = resolver
        self._directory = resolver.create_directory()
        self._list_backend_addresses = list_backend_addresses
        self._scope = scope
        self._user = User()
        self._known: Account | None = None
        self._shares_bytes = 0
        self._listed: set[tuple[str, str]] = set()

    async def read(self, account_id: str, incarnation: str, known: Account | None = None) -> User:
        """Return the profile. Raises MailraftError if the user's groups cannot be read.

        `known` is the user's account, if this request has read it and has not changed it since.
        """
        self._known = known
        user = self._user
        user.principal.account_id = account_id
        # On a busy cluster, each call waits in a queue, so independent calls are made together.
        steps = [
            partial(self._add_shares, account_id, incarnation),
            partial(self._run, [partial(self._add_addresses, account_id)]),
        ]
        await run_concurrently(steps, len(steps))
        owner_ids = [each.account_id for each in user.shares if each.send_as]
        if owner_ids:
            await self._run([partial(self._add_addresses, each) for each in owner_ids])
        sender_ids = [account_id, *owner_ids]
        user.sender_addresses.sort(key=lambda each: sender_ids.index(each.account_id))
        user.state = self._client.session.state_of(account_id)
        return user

    async def _add_shares(self, account_id: str, incarnation: str) -> None:
        """Add the principal with its groups, and the shares that it has received."""
        user = self._user
        shares = ShareFinder(self._client).for_user(account_id, incarnation, self._known)
        try:
            owners = await shares.list_owners(exact=True)
        except errors.UnavailableError:
            user.incomplete = True
            owners = await shares.list_owners()
        principal = await shares.get_principal()  # This reuses the listing's record of groups.
        if len(owners) > LISTED_OWNERS_MAX or len(shares.groups) > share_pointers.GROUPS_MAX:
            user.incomplete = True
        owners = [each for each in owners if each.owner_id in self._scope]
        user.principal.CopyFrom(self._restrict_groups(principal, owners))
        await self._run([partial(self._add_share, each) for each in owners[:LISTED_OWNERS_MAX]])
        user.shares.sort(key=lambda each: each.account_id)

    def _restrict_groups(self, principal: Principal, owners: Sequence[SharedAccount]) -> Principal:
        """Omit the groups that are outside the scope and have no rights within it."""
        holder_ids = {pointer.holder_id for each in owners for pointer in each.pointers}
        groups = [
            each
            for each in principal.groups
            if each.name in self._scope or names.get_holder_id(each) in holder_ids
        ]
        return Principal(
            account_id=principal.account_id, incarnation=principal.incarnation, groups=groups
        )

    async def _run(self, steps: Sequence[Callable[[], Awaitable[None]]]) -> None:
        async def run_one(step: Callable[[], Awaitable[None]]) -> None:
            async with self._tolerate_failure():
                await step()

        async with self._tolerate_failure(), asyncio.timeout(STEP_TIMEOUT_S):
            calls = (partial(run_one, each) for each in steps)
            await run_concurrently(calls, CONCURRENT_ACCOUNTS_MAX)

    @asynccontextmanager
    async def _tolerate_failure(self) -> AsyncIterator[None]:
        try:
            yield
        except errors.MailraftError, TimeoutError:
            self._user.incomplete = True

    async def _add_share(self, owner: SharedAccount) -> None:
        owner_id = owner.owner_id
        view = self._client.for_principal(self._user.principal)
        try:
            granted = await view.get_my_rights(owner_id, consistency=Consistency.LEASE)
            if not granted.has_grants and not granted.send_as:
                return
            mailboxes = await view.list_mailboxes(owner_id, consistency=Consistency.LEASE)
        except errors.AccountNotFoundError:
            return  # A pointer can outlive its owner.
        share = ReceivedShare(account_id=owner_id, rights=granted.rights, send_as=granted.send_as)
        paths = {each.id: SEPARATOR.join([*each.parent_path, each.name]) for each in mailboxes}
        for each in sorted(mailboxes, key=lambda mailbox: paths[mailbox.id]):
            if self._shares_bytes > SHARES_MAX_BYTES:
                self._user.incomplete = True
                break
            listed = share.mailboxes.add(
                mailbox_id=each.id, path=paths[each.id], role=each.role, rights=each.my_rights
            )
            self._shares_bytes += listed.ByteSize()
        self._user.shares.append(share)

    async def _add_addresses(self, owner_id: str) -> None:
        """Add the addresses of an account, and then those of the aliases that lead to it."""
        await self._add_names(owner_id, [owner_id])
        async with self._tolerate_failure():
            await self._add_names(owner_id, await self._list_backend_addresses(owner_id))
        reached = {owner_id}
        unsearched = [owner_id]  # An alias can be the target of further aliases.
        while batch := unsearched[:CONCURRENT_NAMES_MAX]:
            del unsearched[:CONCURRENT_NAMES_MAX]
            aliases = await self._find_aliases(batch, reached)
            reached.update(aliases)
            unsearched += aliases
            await self._add_names(owner_id, aliases)
            if len(reached) > ADDRESSES_MAX:
                raise errors.LimitReachedError("the account has too many aliases")

    async def _find_aliases(self, targets: Sequence[str], known: Collection[str]) -> list[str]:
        """Return the aliases that lead to some names, except those that are known."""
        holders: dict[str, list[DirectoryEntry]] = {}

        async def find(target: str) -> None:
            async with self._tolerate_failure():
                holders[target] = await find_holders(
                    self._search_client, self._resolver, target, self._search_slots
                )

        await run_concurrently((partial(find, each) for each in targets), len(targets))
        aliases: dict[str, None] = {}
        for target in targets:
            for holder in holders.get(target, ()):
                if holder.name not in known and await self._leads_to(holder, target):
                    aliases[holder.name] = None
        return list(aliases)

    async def _leads_to(self, holder: DirectoryEntry, name: str) -> bool:
        if not target_pointers.has_pointers(holder.name, holder.targets):
            return False
        domain = MailAddress.parse(holder.name).domain
        fold_user = self._resolver.delimiter.fold_user
        for target in holder.targets:
            if fold_user(target) == fold_user(name):
                entry = await self._directory.find_target(holder, target, domain)
                if entry is not None and entry.name == name:
                    return True
        return False

    async def _add_names(self, owner_id: str, owned_names: Sequence[str]) -> None:
        addresses = (each for name in owned_names for each in self._list_addresses(name))
        visible = filter(self._is_visible, addresses)
        unlisted = (each for each in visible if (owner_id, fold(each)) not in self._listed)
        while batch := list(islice(unlisted, CONCURRENT_NAMES_MAX)):
            if len(self._listed) >= ADDRESSES_MAX:
                raise errors.LimitReachedError("the user has too many addresses")
            await self._add_usable(owner_id, batch)

    async def _add_usable(self, owner_id: str, addresses: Sequence[str]) -> None:
        """Add the addresses that the user may use, in their order."""
        usable: set[str] = set()

        async def check(address: str) -> None:
            async with self._tolerate_failure():
                if await self._may_use(owner_id, address):
                    usable.add(address)

        try:
            await run_concurrently((partial(check, each) for each in addresses), len(addresses))
        finally:  # An address that waits for a failed shard must not cost the others.
            for address in addresses:
                if address in usable:
                    self._add_address(owner_id, address)

    def _add_address(self, owner_id: str, address: str) -> None:
        key = (owner_id, fold(address))
        if key in self._listed:
            return
        if len(self._listed) >= ADDRESSES_MAX:
            self._user.incomplete = True
            return
        self._listed.add(key)
        self._user.sender_addresses.add(email=address, account_id=owner_id)

    def _is_visible(self, address: str) -> bool:
        return address in self._scope or self._resolver.canonicalize(address) in self._scope

    def _list_addresses(self, name: str) -> Iterator[str]:
        """Yield the addresses of a name in its own or the local domains, and in alias domains."""
        table = self._resolver.table
        address = MailAddress.parse(name)
        if address.domain == SUBSTITUTE_DOMAIN:
            return
        domains = (
            [address.domain] if address.domain else list(table.local_domains or [FALLBACK_DOMAIN])
        )
        domains += table.list_alias_domains(domains)
        for domain in domains:
            if not table.is_suspended(domain):
                try:
                    yield address._replace(domain=domain).to_quoted()
                except ValueError:  # An account id need not be a valid address.
                    return

    async def _may_use(self, owner_id: str, address: str) -> bool:
        """Apply the rule of Postfix's `senders` table, so that a listed address is not refused."""
        user_id = self._user.principal.account_id

        async def list_delegates(account_id: str) -> list[str]:
            return [user_id] if account_id == owner_id else []

        senders = await self._resolver.find_senders(address, list_delegates, known=self._known)
        return user_id in senders
