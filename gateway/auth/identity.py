"""Chooses the one account of a person whom back ends, addresses and tokens name differently.

The choice depends only on the store and on the back ends, so all gateways make the same one, in
whichever order a person first logs in and receives mail. If the two contradict each other, the
request fails temporarily, because a guess could expose or misfile mail.
"""

from __future__ import annotations

import logging
import unicodedata
from collections.abc import Sequence
from typing import Final

from mailraft.accounts.addresses.delimiter import RecipientDelimiter
from mailraft.accounts.addresses.directory import UnusableNameError
from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.accounts.addresses.restore_gate import RestoreGate
from mailraft.accounts.domains.cache import DomainCache
from mailraft.accounts.domains.table import Domains
from mailraft.client import AsyncClient
from mailraft.gateway.auth.authenticator import Authenticator, SecretKind
from mailraft.gateway.auth.recipients import BackendUser, ExternalRecipients
from mailraft.gateway.auth.store import read_account
from mailraft.v1 import account_pb2
from mailraft.wire import limits
from mailraft.wire.addresses import MailAddress, ascii_domain, fold
from mailraft.wire.name_search import SUBSTITUTE_DOMAIN

log = logging.getLogger(__name__)

_REFERRALS_MAX: Final = 3


def create_resolver(
    mail: AsyncClient,
    domains: DomainCache | Domains,
    recipients: ExternalRecipients,
    delimiter: RecipientDelimiter | None = None,
    gate: RestoreGate | None = None,
) -> AddressResolver:
    """Return a resolver that also finds the recipients whom only the back ends know."""

    async def look_up(address: MailAddress) -> tuple[str, ...]:
        return await IdentityResolver(mail, addresses, recipients).find_recipient_accounts(address)

    addresses = AddressResolver(mail, domains, look_up, delimiter=delimiter, gate=gate)
    return addresses


class IdentityResolver:
    """Returns the ids of the accounts, existing or not, of the users of external back ends.

    An instance serves one request, and reads each name at most once. All methods raise
    MailraftError, which includes UnusableNameError for a contradiction.
    """

    def __init__(
        self, mail: AsyncClient, addresses: AddressResolver, recipients: ExternalRecipients
    ) -> None:
        self._client, self._addresses, self._recipients = mail, addresses, recipients
        self._directory = addresses.create_directory()

    async def find_recipient_accounts(self, address: MailAddress) -> tuple[str, ...]:
        """Return the accounts of the users to whom the back ends assign an address."""
        account_ids = [await self.find_account(e) for e in await self._recipients.look_up(address)]
        return tuple(dict.fromkeys(account_ids))

    async def find_login_account(self, login_name: str) -> str:
        """Return the account of the user who has this login name in a back end, or ""."""
        user = await self._recipients.find_login_name(login_name)
        return await self.find_account(user) if user else ""

    async def find_account(
        self, user: BackendUser, login_name: str = "", referrals: int = 0
    ) -> str:
        """Return the account of a user. `login_name` is the name under which the user logs in."""
        account = await self._find_named_account(user.name)
        if account.incarnation:
            return account.account_id
        if referrals > _REFERRALS_MAX:
            raise _refuse("the login back ends refer to each other for the name of a user")
        return await self._choose_new_account(user, account.account_id, login_name, referrals)

    async def find_token_account(self, bearer: BackendUser) -> str:
        """Return the account of the person to whom a token was issued.

        The other back ends decide who has the token's address or name, as they do for deliveries.
        """
        backends = self._recipients.backends
        # LDAP ignores these differences (RFC 4518), although the provider has told the names apart.
        if backends and bearer.name != unicodedata.normalize("NFKC", " ".join(bearer.name.split())):
            raise _refuse("a token has a name that a directory could mistake for another")
        has_domain = bool(MailAddress.parse(bearer.name).domain)
        stored_id = await self._find_existing_id(bearer.name)
        if stored_id and has_domain and all(each.names_users_by_address for each in backends):
            return stored_id
        user = await self._identify_bearer(bearer.name)
        if user is None:
            account_id = await self.find_account(bearer)
            if has_domain:
                await self._check_address_is_listed(bearer.name, account_id)
            return account_id
        if stored_id:
            own = await self._find_named_account(user.name)
            if stored_id != own.account_id and not await self._is_user(stored_id, user.backend):
                # If the user has no other account, this one receives the mail of the token's owner.
                if own.incarnation or not has_domain or not user.backend.knows_login_names:
                    raise _refuse(
                        "a token names an account, but a login back end assigns that name or "
                        "address to the user of another account"
                    )
                return stored_id
        return await self.find_account(user)

    async def _identify_bearer(self, name: str) -> BackendUser | None:
        address = MailAddress.parse(fold(name))
        if '"' in name:  # Unquoting would give the name of another user.
            return None
        spellings = list(self._list_addresses_of(self._addresses.canonicalize(name)))
        if target := self._addresses.table.get_alias_target(address.domain):
            spellings.append(address._replace(domain=target))
        for each in dict.fromkeys([address, *spellings]) if address.domain else ():
            # An answer from the cache could name the previous owner of the address.
            users = await self._recipients.look_up(each, cached=False)
            if len({self._addresses.canonicalize(user.name) for user in users}) > 1:
                raise _refuse("a token has an address that several users of a back end share")
            if users:
                return users[0]
        return await self._recipients.find_login_name(name)

    async def _check_address_is_listed(self, address: str, account_id: str) -> None:
        """Refuse the token for bob@example.org if the user `bob` has only other addresses."""
        canonicalize = self._addresses.canonicalize
        for backend in self._recipients.backends:
            user = BackendUser(self._get_user_name(account_id), backend)
            listed = await self._recipients.list_addresses(user) or ()
            names = {canonicalize(each.to_unquoted()) for each in listed}
            if names and canonicalize(address) not in names:
                raise _refuse(
                    "the address of a token resembles the name of a directory user who does not "
                    "have that address"
                )

    async def _choose_new_account(
        self, user: BackendUser, new_id: str, login_name: str, referrals: int
    ) -> str:
        """Return the account of a user after whom no account is named.

        `new_id` is chosen only if it neither duplicates an account nor takes another user's mail.
        """
        implied, takes_mail = self._list_addresses_of(new_id), False
        for address in implied:
            owners = await self._recipients.look_up(address)
            stored_id = await self._find_existing_id(address.to_unquoted())
            if not owners:
                is_named = fold(user.name) in (address.local_part, address.to_unquoted())
                if stored_id and is_named:
                    return stored_id
                # The address may be that of another user with an extension.
                owners = await self._recipients.look_up(self._addresses.delimiter.strip(address))
                takes_mail |= bool(owners) and not stored_id
            elif not await self._has_address(user, address, owners):
                takes_mail |= not stored_id
            elif stored_id:
                return stored_id
            elif len(owners) > 1:
                takes_mail |= not all(self._is_same(user, each) for each in owners)
            elif not self._is_same(user, owners[0]):
                return await self.find_account(owners[0], referrals=referrals + 1)
        listed = await self._recipients.list_addresses(user) or ()
        for address in dict.fromkeys([*listed, MailAddress.parse(fold(login_name))]):
            if address not in implied and self._recipients.is_served(address):
                await self._check_no_other_account(user, address)
        if substitute := await self._read_substitute(new_id):
            return substitute.account_id
        if takes_mail and user.backend.secret_kind is SecretKind.TOKEN:
            raise _refuse("the account of a token's user would take the mail of another user")
        return _format_substitute_id(new_id) if takes_mail else new_id

    async def _check_no_other_account(self, user: BackendUser, address: MailAddress) -> None:
        """Refuse to create an account if the user's mail already goes to one with another name.

        That account is not opened instead, because a user may be able to edit the address.
        """
        owners = await self._recipients.look_up(address)
        if len(owners) > 1 or not await self._has_address(user, address, owners):
            return
        stored_id = await self._find_existing_id(address.to_unquoted())
        if stored_id and not await self._is_user(stored_id, user.backend):
            raise _refuse(
                "no account is created for a user of a login back end, because an account that is "
                "named after the user's address exists; rename it to the name in the back end"
            )
        if owners and not self._is_same(user, owners[0]):
            raise _refuse(
                f"no account is created for a user whom the login back ends {user.backend.name} "
                f"and {owners[0].backend.name} name differently"
            )

    async def _has_address(
        self, user: BackendUser, address: MailAddress, owners: Sequence[BackendUser]
    ) -> bool:
        """Return whether the user's own back end assigns the address to the user."""
        if fold(user.name) == address.to_unquoted():
            return True
        if owners and owners[0].backend is not user.backend:
            owners = await self._recipients.look_up_in(user.backend, address.to_unquoted())
        return any(self._is_same(user, each) for each in owners)

    async def _is_user(self, account_id: str, backend: Authenticator) -> bool:
        """Return whether the back end reports a user after whom the account is named."""
        user = BackendUser(self._get_user_name(account_id), backend)
        return await self._recipients.list_addresses(user) is not None

    def _is_same(self, first: BackendUser, second: BackendUser) -> bool:
        return self._addresses.canonicalize(first.name) == self._addresses.canonicalize(second.name)

    def _get_user_name(self, account_id: str) -> str:
        return self._addresses.canonicalize(account_id.removesuffix(f"@{SUBSTITUTE_DOMAIN}"))

    def _list_addresses_of(self, account_id: str) -> Sequence[MailAddress]:
        """Return the addresses that an account with this canonical id has because of its name."""
        address = MailAddress.parse(account_id)
        if address.domain:
            return [address]
        return [address._replace(domain=ascii_domain(each)) for each in self._addresses.domains]

    async def _find_named_account(self, name: str) -> account_pb2.Account:
        """Return the account that is named after a user, without an incarnation if it is new."""
        domain = MailAddress.parse(fold(name)).domain
        if domain == SUBSTITUTE_DOMAIN:
            raise _refuse(f"a login back end has returned a name in the domain {domain}")
        try:
            account = self._directory.get_account(await self._directory.find_user(name))
        except UnusableNameError as error:
            log.warning("%s", error)
            raise
        if account.incarnation or domain:
            return account
        return await self._read_substitute(account.account_id) or account

    async def _find_existing_id(self, name: str) -> str:
        """Return the id of the account that the name or address denotes without an alias, or ""."""
        if MailAddress.parse(fold(name)).domain == SUBSTITUTE_DOMAIN:
            return ""
        try:
            account = self._directory.get_account(await self._directory.find_user(name))
        except UnusableNameError:
            return ""
        return account.account_id if account.incarnation else ""

    async def _read_substitute(self, account_id: str) -> account_pb2.Account | None:
        substitute_id = _format_substitute_id(account_id)
        if (
            not self._recipients.backends
            or len(substitute_id.encode()) > limits.ACCOUNT_ID_MAX_BYTES
        ):
            return None
        return await read_account(self._client, substitute_id)


def _format_substitute_id(account_id: str) -> str:
    return f"{account_id}@{SUBSTITUTE_DOMAIN}"


def _refuse(reason: str) -> UnusableNameError:
    """Log why a user gets no account, and return the error. The reason must not name the user."""
    log.warning("%s", reason)
    return UnusableNameError(reason)
