"""Sets and deletes the passwords of the caller's own account, or of one that the caller manages.

The gateways close the connections that used a password as soon as it is replaced or deleted.
"""

from __future__ import annotations

import asyncio
import hashlib
import secrets
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from mailraft.accounts.administration.context import AdminContext, is_storable
from mailraft.accounts.administration.errors import (
    InvalidValueError,
    NameInUseError,
    StateConflictError,
)
from mailraft.accounts.administration.locks import hold_locks
from mailraft.accounts.logins import passwords
from mailraft.accounts.shares.names import TEAM_ATTRIBUTE
from mailraft.client import errors
from mailraft.v1.account_pb2 import Account
from mailraft.v1.login_pb2 import Password
from mailraft.wire import limits
from mailraft.wire.addresses import MailAddress, fold, has_control_characters
from mailraft.wire.fairness.executor import FairExecutor

PASSWORD_MIN_LENGTH: Final = 8
_DISTINCT_CHARACTERS_MIN: Final = 4
_ALPHABET: Final = "abcdefghjkmnpqrstuvwxyz23456789"  # It has no characters that look alike.
# Each hash takes 19 MiB and a whole core, so further ones wait.
_HASHING: Final = FairExecutor(2, "password-hash")


def generate_password() -> str:
    """Return a password with 99 random bits that is easy to type on a phone."""
    return "-".join("".join(secrets.choice(_ALPHABET) for _ in range(5)) for _ in range(4))


def check_new_password(context: AdminContext, account_id: str, password: str) -> None:
    """Raise InvalidValueError for a password that the policy refuses, or warn an operator."""
    if problem := _find_weakness(fold(account_id), password):
        verb = "should" if context.is_operator else "must"
        context.refuse_or_warn(InvalidValueError(f"the password {verb} {problem}", "password"))


async def hash_new_password(context: AdminContext, account_id: str, password: str) -> str:
    """Check a new password against the policy, and hash it outside the event loop."""
    check_new_password(context, account_id, password)
    salt = None
    if context.request_id:  # The store recognizes a retry only if it has the same hash.
        salt = hashlib.sha256(context.request_id + account_id.encode()).digest()[:16]
    with context.attribute_errors("password"):
        return await run_hashing(partial(passwords.hash_password, password, salt))


async def run_hashing(work: Callable[[], str]) -> str:
    """Compute or examine a hash outside the event loop, in turn with those of other callers."""
    return await asyncio.wrap_future(_HASHING.submit(work))


def _find_weakness(name: str, password: str) -> str:
    if len(password) < PASSWORD_MIN_LENGTH:
        return f"have at least {PASSWORD_MIN_LENGTH} characters"
    if has_control_characters(password):
        return "not contain line breaks or other control characters"
    if len(set(password)) < _DISTINCT_CHARACTERS_MIN:
        return f"have at least {_DISTINCT_CHARACTERS_MIN} different characters"
    if password.casefold() in (name, *MailAddress.parse(name)):
        return "differ from the address, its name and its domain"
    if passwords.resembles_hash(password):
        return "not be a hash, because the text of the hash would then log in"
    return ""


async def list_passwords(context: AdminContext, account_id: str) -> Sequence[Password]:
    """Return the names and times of an account's passwords. The main password has the name ""."""
    account = await context.find_account(account_id, allow_own=True)
    return await context.bind_client(account).list_passwords(account.account_id)


async def set_password(
    context: AdminContext,
    account_id: str,
    password: str,
    *,
    name: str = "",
    is_hashed: bool = False,
    dry_run: bool = False,
) -> bool:
    """Set one password, by default the main one, and return whether it replaces an earlier one.

    With `is_hashed`, the password is a hash from another mail server.
    """
    account = await context.find_changeable_account(account_id, allow_own=True)
    if is_hashed:
        stored = passwords.convert_hash(password, account.account_id)
    else:
        stored = await hash_new_password(context, account.account_id, password)
    return await store_hash(context, account, stored, name=name, dry_run=dry_run)


async def create_device_password(context: AdminContext, account_id: str, name: str) -> str:
    """Store a generated password under an unused name, and return the password."""
    account = await context.find_changeable_account(account_id, allow_own=True)
    # A name that consists of dots could not be a segment of a URL.
    if not (name.strip(". ") and name.isprintable() and _is_password_name(name)):
        raise InvalidValueError(
            f"the name must be one line of text of at most {limits.PASSWORD_NAME_MAX_BYTES} bytes",
            "name",
        )
    password = generate_password()
    stored = await hash_new_password(context, account.account_id, password)
    async with hold_locks(context, fold(account.account_id)):
        if any(each.name == name for each in await list_passwords(context, account_id)):
            raise NameInUseError(f"there already is a device password named {name!r}", "name")
        await store_hash(context, account, stored, name=name)
    return password


async def delete_password(
    context: AdminContext, account_id: str, name: str, *, dry_run: bool = False
) -> None:
    """Delete a device password, or the main password if `name` is "". Raises NotFoundError."""
    # Users must not lock themselves out.
    account = await context.find_changeable_account(account_id, allow_own=bool(name))
    if name and not _is_password_name(name):
        raise errors.PasswordNotFoundError("the account has no password with this name")
    await passwords.delete_password(
        context.bind_client(account), account.account_id, name=name, dry_run=dry_run
    )


def _is_password_name(name: str) -> bool:
    return is_storable(name, limits.PASSWORD_NAME_MAX_BYTES)


async def store_hash(
    context: AdminContext, account: Account, stored: str, *, name: str = "", dry_run: bool = False
) -> bool:
    """Store a hash in a changeable account, and return whether it replaces an earlier one."""
    if TEAM_ATTRIBUTE in account.attributes:
        if not context.is_operator:
            raise StateConflictError("a team mailbox has no password; its members use their own")
        context.warn(
            f"{account.account_id} is a team mailbox, whose members use their own passwords; "
            "anybody who knows this password can read it without being a member"
        )
    try:
        return await passwords.set_password(
            context.bind_client(account),
            account.account_id,
            stored,
            name=name,
            dry_run=dry_run,
            request_id=context.request_id,
        )
    except errors.LimitReachedError as error:
        if context.is_operator:
            raise
        raise StateConflictError(f"{error.message}; revoke a device password first") from None
