"""The server side of the SASL mechanisms (RFC 4422), for all protocols.

The mechanisms are PLAIN (RFC 4616), LOGIN (draft-murchison-sasl-login), OAUTHBEARER (RFC 7628) and
its predecessor XOAUTH2. The protocol encodes challenges and responses in base64.
"""

from __future__ import annotations

import json
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final

from mailraft.gateway.auth.authenticator import SecretKind
from mailraft.gateway.auth.logins import (
    AuthenticatedUser,
    AuthenticationError,
    LoginCredentials,
    LoginManager,
    LoginThrottledError,
)

# This sends a challenge, and returns the client's response.
SendChallenge = Callable[[bytes], Awaitable[bytes]]

# Every protocol accepts a response of this size in base64, which holds a token of 25 KiB. Tokens
# that list a user's groups can be nearly that long.
RESPONSE_MAX_BYTES: Final = 34 * 1024
# This limit also covers the command and the parameters that precede an initial response.
LINE_MAX_BYTES: Final = RESPONSE_MAX_BYTES + 2 * 1024

_MECHANISMS: Final = {
    "PLAIN": SecretKind.PASSWORD,
    "LOGIN": SecretKind.PASSWORD,
    "OAUTHBEARER": SecretKind.TOKEN,
    "XOAUTH2": SecretKind.TOKEN,
}
# See RFC 5801 section 4. Channel binding ("p=") is not offered. Some clients omit the last comma.
_GS2_HEADER: Final = re.compile(r"[ny],(?:a=((?:[^,=]|=2C|=3D)*))?,?")


class UnsupportedMechanismError(Exception):
    """The client has asked for a SASL mechanism that the server does not offer."""


class MalformedResponseError(Exception):
    """A response of the client does not have the syntax that the SASL mechanism requires."""


def list_mechanisms(logins: LoginManager) -> Sequence[str]:
    """Return the mechanisms for which a back end is configured."""
    return [name for name, kind in _MECHANISMS.items() if kind in logins.secret_kinds]


class SaslExchange:
    """One SASL exchange. `name` is the user whom the client has named, once that is known."""

    def __init__(self, logins: LoginManager, send_challenge: SendChallenge) -> None:
        self._logins, self._send_challenge = logins, send_challenge
        self.name = ""

    async def run(
        self, mechanism: str, initial_response: bytes | None, peer: str, listener: str
    ) -> AuthenticatedUser:
        """Run the exchange, and log the client in.

        Raises UnsupportedMechanismError, MalformedResponseError, and the errors of
        `LoginManager.log_in` and of `send_challenge`.
        """
        mechanism = mechanism.upper()
        if mechanism not in list_mechanisms(self._logins):
            raise UnsupportedMechanismError("Unsupported authentication mechanism")
        credentials = await _read_credentials(mechanism, initial_response, self._send_challenge)
        self.name = credentials.name or credentials.authorization_id
        try:
            return await self._logins.log_in(credentials, peer, listener)
        except LoginThrottledError:
            raise  # An error challenge would make the client discard a token that may be valid.
        except AuthenticationError:
            if credentials.kind is SecretKind.TOKEN:
                fields = self._logins.error_challenge_fields
                await self._send_challenge(_format_error_challenge(mechanism, fields))
            raise


async def _read_credentials(
    mechanism: str, initial_response: bytes | None, send_challenge: SendChallenge
) -> LoginCredentials:
    if mechanism == "LOGIN":
        name = initial_response or await send_challenge(b"Username:")
        password = await send_challenge(b"Password:")
        return LoginCredentials(_decode(name), _decode(password), mechanism=mechanism)
    response = _decode(await send_challenge(b"") if initial_response is None else initial_response)
    if mechanism == "PLAIN":
        return _parse_plain(response)
    return _parse_bearer(mechanism, response)


def _parse_plain(response: str) -> LoginCredentials:
    fields = response.split("\0")
    if len(fields) != 3:
        raise MalformedResponseError("Invalid PLAIN response")
    authorization_id, name, password = fields
    return LoginCredentials(name, password, authorization_id, mechanism="PLAIN")


def _parse_bearer(mechanism: str, response: str) -> LoginCredentials:
    """Parse the response of OAUTHBEARER (RFC 7628 section 3.1) or XOAUTH2."""
    malformed = MalformedResponseError(f"Invalid {mechanism} response")
    pairs, user = response.rstrip("\x01").split("\x01"), ""
    if mechanism == "OAUTHBEARER":
        if (header := _GS2_HEADER.fullmatch(pairs.pop(0))) is None:
            raise malformed
        user = (header[1] or "").replace("=2C", ",").replace("=3D", "=")
    values: dict[str, str] = {}
    for pair in pairs:
        key, equals, value = pair.partition("=")
        if not equals or key in values:
            raise malformed
        values[key] = value
    if "auth" not in values:
        raise malformed
    if mechanism == "XOAUTH2":
        user = values.get("user", "")
    # A client sends an empty value to learn the scope from the error challenge (section 4.3).
    scheme, _, token = values["auth"].partition(" ")
    token = token.strip(" ") if scheme.lower() == "bearer" else ""
    return LoginCredentials("", token, user, SecretKind.TOKEN, mechanism)


def _format_error_challenge(mechanism: str, fields: Mapping[str, str]) -> bytes:
    if mechanism == "XOAUTH2":
        return json.dumps({"status": "401", "schemes": "bearer", **fields}).encode()
    return json.dumps({"status": "invalid_token", **fields}).encode()


def _decode(response: bytes) -> str:
    try:
        return response.decode()
    except UnicodeDecodeError:
        raise MalformedResponseError("User name and password must be valid UTF-8") from None
