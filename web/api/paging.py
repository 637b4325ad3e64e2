"""Encodes cursors. A cursor holds the last key of a page, so it is valid on every web process."""

from __future__ import annotations

import base64
from collections.abc import Callable, Iterable
from contextlib import suppress

from mailraft.accounts.administration.errors import InvalidValueError
from mailraft.accounts.search import parse_usage_position
from mailraft.web.api.requests import PageQuery
from mailraft.wire import errors, limits


def encode_cursor(key: str) -> str | None:
    """Return the cursor of the page that follows a key, or None if the key is empty."""
    return base64.urlsafe_b64encode(key.encode()).decode().rstrip("=") or None


def decode_cursor(cursor: str, *, has_value: bool = False) -> str:
    """Return the key of a cursor, which is `VALUE:NAME` with `has_value`, and else a name.

    Raises InvalidValueError.
    """
    with suppress(ValueError, errors.BadPageTokenError):
        key = base64.urlsafe_b64decode(cursor + "=" * (-len(cursor) % 4))
        name = key
        if has_value:
            name = parse_usage_position(key.decode())[1].encode()
        if len(name) <= limits.ACCOUNT_ID_MAX_BYTES:
            return key.decode()
    raise InvalidValueError("the cursor must be the next_cursor of a page", "cursor")


def select_page[Item](
    items: Iterable[Item], query: PageQuery, key: Callable[[Item], str]
) -> tuple[list[Item], str | None]:
    """Return one page of a collection that belongs to one account, and the next cursor."""
    after = decode_cursor(query.cursor)
    remaining = sorted((each for each in items if key(each) > after), key=key)
    page = remaining[: query.limit]
    return page, encode_cursor(key(page[-1])) if len(remaining) > len(page) else None
