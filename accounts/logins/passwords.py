"""Sets, deletes and checks the passwords of an account.

The main password has the name "". Any other name belongs to the password of an app or a device.
"""

from __future__ import annotations

import re
from typing import Final

from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.accounts.domains.table import Domains, DomainTable
from mailraft.accounts.dry_run import check_password_change
from mailraft.client import AsyncClient
from mailraft.common.errors import ClusterError, SettingsError
from mailraft.passwords import hashes
from mailraft.wire import errors
from mailraft.wire.addresses import MailAddress

_HINT = "see: mailraft account password --help"
PLAIN: Final = "PLAIN"
# An import can be told that the passwords without a scheme have one of these.
DEFAULT_SCHEMES: Final = (PLAIN, *sorted(hashes.SCHEMES))
_PBKDF2_HASH: Final = re.compile(r"\$1\$[^$]*\$\d+\$[^$]+")  # MD5-crypt has no number of rounds.
_LABELLED_HASH: Final = re.compile(
    rf"\{{(?i:{'|'.join(hashes.SCHEMES)})(?:\.\w+)?\}}\S{{13,}}"
    r"|\$(?:[1567]|2[abxy]|g?y|argon2id?)\$\S{20,}"
)


def parse_default_scheme(text: str) -> str:
    """Return the name of a scheme in upper case, or "" for no text. Raises SettingsError."""
    scheme, dot, encoding = text.upper().partition(".")
    if scheme in ("CLEAR", "CLEARTEXT"):
        scheme = PLAIN
    if text and scheme not in DEFAULT_SCHEMES:
        raise SettingsError(f"the default scheme must be one of {', '.join(DEFAULT_SCHEMES)}")
    if dot and encoding not in hashes.ENCODINGS:
        raise SettingsError("the encoding of the default scheme must be HEX, B64 or BASE64")
    return scheme + dot + encoding


def is_of_default_scheme(password: str, scheme: str) -> bool:
    """Return whether a password that begins like a crypt hash has the default scheme instead."""
    return scheme == "PBKDF2" and bool(_PBKDF2_HASH.fullmatch(password))


def resembles_hash(password: str) -> bool:
    """Return whether a text has the form of a hash that names its scheme."""
    return bool(_LABELLED_HASH.fullmatch(password))


def hash_password(password: str, salt: bytes | None = None) -> str:
    """Return the hash to store for a new password. Raises SettingsError if it is not acceptable.

    Hashing is slow by design, so a server calls this in a thread.
    """
    try:
        return hashes.hash_password(password, salt)
    except ValueError as error:
        raise SettingsError(str(error), _HINT) from None


def convert_hash(text: str, user: str) -> str:
    """Return the stored form of a user's hash from another mail server. Raises SettingsError."""
    if not text.startswith(("{", "$")):  # It may be a password that resembles a DES hash.
        raise SettingsError("not a password hash: it must begin with {SCHEME} or $", _HINT)
    try:
        return hashes.from_dovecot(text, user)
    except ValueError as error:
        raise SettingsError(str(error), _HINT) from None


async def set_password(
    client: AsyncClient,
    account_id: str,
    stored: str,
    *,
    name: str = "",
    dry_run: bool = False,
    request_id: bytes = b"",
) -> bool:
    """Store a password hash, and return whether it replaces one, whose connections then close."""
    if not stored:
        raise SettingsError("the password hash is empty", _HINT)
    names = await _list_names(client, account_id)
    if dry_run:
        check_password_change(names, name, stored)
    else:
        await client.set_password(account_id, stored, name=name, request_id=request_id)
    return name in names


async def delete_password(
    client: AsyncClient, account_id: str, *, name: str = "", dry_run: bool = False
) -> None:
    """Delete a password, whose connections then close. Raises PasswordNotFoundError."""
    if dry_run:
        check_password_change(await _list_names(client, account_id), name, "")
    else:
        await client.delete_password(account_id, name)


async def find_enabled_account(client: AsyncClient, user: str, domains: Domains = ()) -> str:
    """Return the account of a login name. Raises AccountNotFoundError, or ClusterError if the
    account is disabled or its domain is suspended.
    """
    table = DomainTable.coerce(domains)
    account_id = await AddressResolver(client, table).find_login_account(user)
    if not account_id:
        raise errors.AccountNotFoundError(f"{user} is not the login name of an account")
    if table.is_account_suspended(account_id) or table.is_suspended(MailAddress.parse(user).domain):
        raise ClusterError(f"the domain of {user} is suspended", "see: mailraft domain list")
    if (await client.get_account(account_id)).disabled:
        raise ClusterError(
            f"{account_id} is disabled", f"see: mailraft account enable {account_id}"
        )
    return account_id


async def check_password(client: AsyncClient, account_id: str, password: str) -> str:
    """Return the name of the stored password that matches. Raises ClusterError if none does."""
    try:
        return await client.check_password(account_id, password)
    except errors.LoginFailedError:
        hint = f"see: mailraft account password {account_id} --list"
        raise ClusterError(f"no password of {account_id} in the store matches", hint) from None


async def _list_names(client: AsyncClient, account_id: str) -> list[str]:
    return [each.name for each in await client.list_passwords(account_id)]
