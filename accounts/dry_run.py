"""Checks that predict the outcome of a write without performing it, for --dry-run."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mailraft.wire import errors, limits

if TYPE_CHECKING:
    from collections.abc import Collection

    from mailraft.client import AsyncClient
    from mailraft.v1 import account_pb2


async def check_new_account(client: AsyncClient, account_id: str) -> None:
    """Raise the error with which the creation of an account would fail."""
    try:
        await client.get_account(account_id)
    except errors.AccountNotFoundError:
        pass
    else:
        raise errors.AccountExistsError("an account with this id already exists")
    try:
        await client.get_alias(account_id)
    except errors.AliasNotFoundError, errors.FeatureNotEnabledError:
        return
    raise errors.AccountExistsError("an alias with this name already exists")


def check_quota(account: account_pb2.Account, messages: int, size_bytes: int) -> None:
    """Raise OverQuotaError if the account cannot store this much additional mail."""
    quota, usage = account.quota, account.usage
    if (
        0 < quota.max_messages < usage.messages + messages
        or 0 < quota.max_bytes < usage.bytes + size_bytes
    ):
        raise errors.OverQuotaError("quota exceeded")


def check_password_change(existing: Collection[str], name: str, stored: str) -> None:
    """Raise the error with which setting a password would fail, or deleting it if `stored` is "".

    `existing` holds the names of the account's passwords.
    """
    for field, value, limit in (
        ("name", name, limits.PASSWORD_NAME_MAX_BYTES),
        ("hash", stored, limits.PASSWORD_HASH_MAX_BYTES),
    ):
        if len(value.encode()) > limit:
            raise errors.BadFieldError(f"{field}: must be at most {limit} bytes long")
    if name in existing:
        return
    if not stored:
        raise errors.PasswordNotFoundError("the account has no password with this name")
    if len(existing) >= limits.PASSWORDS_PER_ACCOUNT_MAX:
        raise errors.LimitReachedError(
            f"an account has at most {limits.PASSWORDS_PER_ACCOUNT_MAX} passwords"
        )
