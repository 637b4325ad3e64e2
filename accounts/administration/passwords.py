"""Sets and deletes the passwords of the caller's own account, or of one that the caller manages.

The gateways close the connections that used a password as soon as it is replaced or deleted.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from mailraft.accounts.administration.context import AdminContext, is_storable
from mailraft.accounts.administration.errors import (
    InvalidValueError,
    NameInUseError,
    StateConflictError,
    attribute_errors,
)
from mailraft.accounts.administration.locks import hold_locks
from mailraft.accounts.logins import passwords
from mailraft.accounts.shares.names import TEAM_ATTRIBUTE
from mailraft.client import errors
from mailraft.v1.account_pb2 import Account
from mailraft.v1.login_pb2 import Password
from mailraft.wire import limits
from mailraft.wire.addresses import MailAddress, fold, has_control_characters

PASSWORD_MIN_LENGTH: Final = 8
_DISTINCT_CHARACTERS_MIN: Final = 4
_ALPHABET: Final = "abcdefghjkmnpqrstuvwxyz23456789"  # It has no characters that look alike.
# Each hash takes 19 MiB and a whole core, so further ones wait.
_HASHING: Final = ThreadPoolExecutor(max_workers=2, thread_name_prefix="password-hash")


def generate_password() -> str:
    """Return a password with 99 random bits that is easy to type on a phone."""
    return "-".join("".join(secrets.choice(_ALPHABET) for _ in range(5)) for _ in range(4))


async def hash_new_password(account_id: str, password: str) -> str:
    """Check a new password against the policy, and hash it outside the event loop."""
    name = fold(account_id)
    if len(password) < PASSWORD_MIN_LENGTH:
        problem = f"must have at least {PASSWORD_MIN_LENGTH} characters"
    elif has_control_characters(password):
        problem = "must not contain line breaks or other control characters"
    elif len(set(password)) < _DISTINCT_CHARACTERS_MIN:
        problem = f"must have at least {_DISTINCT_CHARACTERS_MIN} different characters"
    elif password.casefold() in (name, *MailAddress.parse(name)):
        problem = "must differ from the address, its name and its domain"
    else:
        with attribute_errors("password"):
            return await asyncio.wrap_future(_HASHING.submit(passwords.hash_password, password))
    raise InvalidValueError(f"the password {problem}", "password")


async def list_passwords(context: AdminContext, account_id: str) -> Sequence[Password]:
    """Return the names and times of an account's passwords. The main password has the name ""."""
    account = await context.find_account(account_id, allow_own=True)
    return await context.bind_client(account).list_passwords(account.account_id)


async def set_password(context: AdminContext, account_id: str, password: str) -> None:
    """Set the main password of an account. Its device passwords stay valid."""
    account = await _find_user(context, account_id)
    await _store(context, account, "", await hash_new_password(account.account_id, password))


async def create_device_password(context: AdminContext, account_id: str, name: str) -> str:
    """Store a generated password under an unused name, and return the password."""
    account = await _find_user(context, account_id)
    # A name that consists of dots could not be a segment of a URL.
    if not (name.strip(". ") and name.isprintable() and _is_password_name(name)):
        raise InvalidValueError(
            f"the name must be one line of text of at most {limits.PASSWORD_NAME_MAX_BYTES} bytes",
            "name",
        )
    password = generate_password()
    stored = await hash_new_password(account.account_id, password)
    async with hold_locks(context, fold(account.account_id)):
        if any(each.name == name for each in await list_passwords(context, account_id)):
            raise NameInUseError(f"there already is a device password named {name!r}", "name")
        await _store(context, account, name, stored)
    return password


async def delete_password(context: AdminContext, account_id: str, name: str) -> None:
    """Delete a device password, or the main password if `name` is "". Raises NotFoundError."""
    # Users must not lock themselves out.
    account = await context.find_changeable_account(account_id, allow_own=bool(name))
    if name and not _is_password_name(name):
        raise errors.PasswordNotFoundError("the account has no password with this name")
    await passwords.delete_password(context.bind_client(account), account.account_id, name=name)


def _is_password_name(name: str) -> bool:
    return is_storable(name, limits.PASSWORD_NAME_MAX_BYTES)


async def _find_user(context: AdminContext, account_id: str) -> Account:
    account = await context.find_changeable_account(account_id, allow_own=True)
    if TEAM_ATTRIBUTE in account.attributes:
        raise StateConflictError("a team mailbox has no password; its members use their own")
    return account


async def _store(context: AdminContext, account: Account, name: str, stored: str) -> None:
    client = context.bind_client(account)
    try:
        await passwords.set_password(client, account.account_id, stored, name=name)
    except errors.LimitReachedError as error:
        raise StateConflictError(f"{error.message}; revoke a device password first") from None
