"""The gRPC metadata keys of the API and the encoding of their values (see common.proto)."""

from __future__ import annotations

import string
from collections.abc import Iterable
from urllib.parse import quote, unquote_to_bytes

from mailraft.wire import errors

ACCOUNT_KEY = "x-mailraft-account"
EPOCH_KEY = "x-mailraft-epoch"
SMALL_REQUEST_KEY = "x-mailraft-small-request"
SMALL_REQUEST_METADATA = ((SMALL_REQUEST_KEY, "1"),)

# Printable ASCII is not escaped, except for %, which starts an escape, and spaces, which gRPC
# strips from both ends.
_UNESCAPED = "".join(sorted(set(string.punctuation) - {"%"}))


def encode_account(account_id: str) -> str:
    """Percent-encode an account ID as the value of the metadata key x-mailraft-account."""
    return quote(account_id, safe=_UNESCAPED)


def decode_account(value: str) -> str:
    """Decode the account ID from x-mailraft-account. Raise ValueError if it is not UTF-8."""
    return unquote_to_bytes(value).decode()


def is_routed(metadata: Iterable[tuple[str, str | bytes]] | None) -> bool:
    """Return whether the sender of a call has a cluster map, with which it chose this server."""
    return any(key == EPOCH_KEY for key, _ in metadata or ())


def get_epoch(metadata: Iterable[tuple[str, str | bytes]] | None) -> int:
    """Return the epoch of the caller's cluster map, or 0 if the call has no valid one."""
    try:
        return next((int(value) for key, value in metadata or () if key == EPOCH_KEY), 0)
    except ValueError:
        return 0


def check_account(
    metadata: Iterable[tuple[str, str | bytes]] | None,
    account_id: str | None,
    field: str = ACCOUNT_KEY,
) -> None:
    """Raise BadFieldError if x-mailraft-account differs from the account of the request.

    The check is needed because a proxy may have routed or authorized the call by that key.
    `account_id` is None for a request that covers several accounts. `field` is the field name to
    report in the error.
    """
    for key, value in metadata or ():
        if key != ACCOUNT_KEY:
            continue
        try:
            header_account = decode_account(value if isinstance(value, str) else value.decode())
        except ValueError:
            header_account = None
        if header_account is None or header_account != account_id:
            reason = (
                f"{ACCOUNT_KEY} must equal account_id, and must be absent in multi-account calls"
            )
            raise errors.BadFieldError(reason, fields={field: reason})
