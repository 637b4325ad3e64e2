"""The login back end that asks an HTTP server. docs/logins.md describes the protocol."""

from __future__ import annotations

import json
import ssl
from collections.abc import Mapping
from http import HTTPStatus
from typing import Any, Final

import aiohttp

from mailraft.common.tls_client import create_client_context
from mailraft.gateway.auth.authenticator import (
    Accepted,
    AuthenticationRequest,
    Authenticator,
    BackendUnavailableError,
    Refusal,
    UserGroups,
)

RESPONSE_MAX_BYTES: Final = 1024 * 1024  # A user can be in thousands of groups.


class HookAuthenticator(Authenticator):
    """Posts each request as JSON to one URL, with a shared secret as the bearer token.

    `tls` verifies an HTTPS server. If it is None, the system's certificate authorities are used.
    """

    name = "hook"

    def __init__(
        self,
        url: str,
        secret: str,
        *,
        tls: ssl.SSLContext | None = None,
        timeout_s: float = Authenticator.timeout_s,
        knows_recipients: bool = True,
        knows_groups: bool = False,
    ) -> None:
        self._url = url
        self._secret = secret
        self._tls = tls or create_client_context()
        self.timeout_s, self.knows_recipients = timeout_s, knows_recipients
        self.knows_groups = knows_groups
        self._session: aiohttp.ClientSession | None = None

    async def authenticate(self, request: AuthenticationRequest) -> Accepted | Refusal:
        """Ask the hook whether a password is correct."""
        response = await self._request(
            operation="authenticate",
            user=request.name,
            password=request.secret,
            client_address=request.peer,
            protocol=request.listener,
        )
        return _parse_verdict(response)

    async def find_recipient(self, address: str) -> str | None:
        """Ask the hook which user has an address."""
        verdict = _parse_verdict(await self._request(operation="find_recipient", address=address))
        return verdict.name if isinstance(verdict, Accepted) else None

    async def list_groups(self, name: str) -> UserGroups | None:
        """Ask the hook for the groups of a user."""
        response = await self._request(operation="list_groups", user=name)
        verdict, groups = _parse_verdict(response), response.get("groups")
        if not isinstance(verdict, Accepted):
            return None
        if not isinstance(groups, list) or not all(isinstance(each, str) for each in groups):
            raise BackendUnavailableError('"groups" is not a list of strings')
        return UserGroups(verdict.name, groups)

    async def check(self) -> None:
        """Test that the hook is reachable and accepts the shared secret."""
        await self._request(operation="check")

    async def close(self) -> None:
        """Close the connections to the hook."""
        if self._session is not None:
            await self._session.close()
            self._session = None

    async def _request(self, **fields: str) -> Mapping[str, Any]:
        try:
            try:
                body = await self._post(fields)
            except aiohttp.ServerDisconnectedError, aiohttp.ClientOSError:
                # The server may have closed an idle connection just as it was reused.
                body = await self._post(fields)
        except TimeoutError:
            raise BackendUnavailableError(f"no response within {self.timeout_s:g} s") from None
        except aiohttp.ClientConnectorError as error:
            raise BackendUnavailableError(str(error)) from None
        except (aiohttp.ClientError, OSError) as error:
            # These errors can quote the request's header or the response, and so a secret.
            raise BackendUnavailableError(f"the request failed: {type(error).__name__}") from None
        try:
            response = json.loads(body)
        except ValueError, RecursionError:
            response = None
        if not isinstance(response, dict):
            raise BackendUnavailableError("the response is not a JSON object")
        return response

    async def _post(self, fields: Mapping[str, str]) -> bytes:
        if self._session is None:
            self._session = aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(ssl=self._tls),
                headers={"Authorization": f"Bearer {self._secret}", "Accept-Encoding": "identity"},
                timeout=aiohttp.ClientTimeout(total=self.timeout_s),
                auto_decompress=False,
                # A session cookie would carry one user's login over to the next request.
                cookie_jar=aiohttp.DummyCookieJar(),
            )
        # A redirect would send the password to another server.
        async with self._session.post(self._url, json=fields, allow_redirects=False) as response:
            if response.status != HTTPStatus.OK:
                raise BackendUnavailableError(
                    f"the response has the status {response.status} instead of 200; "
                    "check hook.url and hook.secret_file"
                )
            body = b""
            async for chunk in response.content.iter_chunked(RESPONSE_MAX_BYTES):
                body += chunk
                if len(body) > RESPONSE_MAX_BYTES:
                    raise BackendUnavailableError(
                        f"the response exceeds {RESPONSE_MAX_BYTES} bytes"
                    )
            return body


def _parse_verdict(response: Mapping[str, Any]) -> Accepted | Refusal:
    match response:
        case {"result": "accepted", "user": str(user)} if user:
            return Accepted(user)
        case {"result": "accepted"}:
            raise BackendUnavailableError('the result is "accepted", but "user" is missing')
        case {"result": "rejected" | "unknown_user" as result}:
            return Refusal(result)
        case _:
            raise BackendUnavailableError(
                '"result" is not "accepted", "rejected" or "unknown_user"'
            )
