"""Runs a write until its outcome is known, without applying it twice."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from mailraft.client import LevelNotMetError, errors
from mailraft.v1 import error_pb2

_RESOLVE_DEADLINE_S = 60.0
# These errors are results of the write itself, so they prove that it was not applied.
_REJECTIONS = (
    errors.AlreadyExistsError,
    errors.EtagMismatchError,
    errors.FeatureNotEnabledError,
    errors.InvalidArgumentError,
    errors.LimitReachedError,
    errors.MailboxHasChildrenError,
    errors.NotFoundError,
    errors.OverQuotaError,
)


async def write_once[T](call: Callable[..., Awaitable[T]], *args: Any, **options: Any) -> T:
    """Call a write method of the store client, and return its result.

    A mail client that gets an error sends its message again, which would store it twice if the
    write had succeeded. If the outcome is unknown, the store client therefore gets a longer
    deadline to retry under the same request id. Raises CommitUnknownError if that does not resolve
    the outcome. Use `is_definite_failure` to find out whether another error rules out the write.
    """
    try:
        return await _accept_commit(call(*args, **options))
    except errors.CommitUnknownError as unknown:
        if not isinstance(unknown.detail, error_pb2.CommitUnknown):
            raise
        options |= {"request_id": unknown.detail.request_id, "deadline_s": _RESOLVE_DEADLINE_S}
        try:
            return await _accept_commit(call(*args, **options))
        except _REJECTIONS:
            raise
        except errors.MailraftError as error:
            raise unknown from error


async def _accept_commit[T](write: Awaitable[T]) -> T:
    """Return the result of a committed write, even if too few replicas have acknowledged it."""
    try:
        return await write
    except LevelNotMetError as error:
        result: T = error.result
        return result


def is_definite_failure(error: errors.MailraftError) -> bool:
    """Return whether an error from `write_once` proves that the write was not applied.

    The store client turns a temporary error into CommitUnknownError if an earlier attempt may have
    been applied. It does not do so for a permanent error, such as an internal or a permission
    error, although that error says nothing about the earlier attempt.
    """
    if isinstance(error, errors.CommitUnknownError):
        return False
    return error.retryable or isinstance(error, (*_REJECTIONS, errors.UidValidityMismatchError))
