"""Encodes a login for the service that keeps its session, so that any gateway can check it later.

A login state needs no signature. It grants nothing, because a service that presents one could also
resolve the user without it.
"""

from __future__ import annotations

import base64
import json
from typing import Final

from mailraft.gateway.auth.logins import AuthenticatedUser
from mailraft.gateway.grpc.validation import check_size
from mailraft.wire import errors

LOGIN_STATE_MAX_BYTES: Final = 8_192


def encode_login_state(user: AuthenticatedUser) -> str:
    """Return the value of LogInResponse.login_state."""
    rows = [
        [each.account_id, each.incarnation, each.modseq, each.password_name, each.expire_time_ms]
        for each in (user, user.master)
        if each is not None
    ]
    return base64.urlsafe_b64encode(json.dumps(rows, separators=(",", ":")).encode()).decode()


def decode_login_state(text: str) -> AuthenticatedUser:
    """Return the login that a login state describes. Raises BadFieldError."""
    check_size("login_state", text, LOGIN_STATE_MAX_BYTES)
    try:
        user, *masters = map(_parse_row, json.loads(base64.urlsafe_b64decode(text)))
    except ValueError, TypeError, RecursionError:
        problem = "must be a value that LogIn has returned"
        raise errors.BadFieldError(fields={"login_state": problem}) from None
    return user._replace(master=masters[0] if masters else None)


def _parse_row(row: object) -> AuthenticatedUser:
    match row:
        case [str(account_id), str(incarnation), int(modseq), str() | None as name, int(expire_ms)]:
            return AuthenticatedUser(
                account_id, incarnation, modseq, name, expire_time_ms=expire_ms
            )
        case _:
            raise ValueError("the row does not describe a login")
