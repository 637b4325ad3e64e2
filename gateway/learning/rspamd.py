"""The client of rspamd's controller, which accepts lessons at /learnspam and /learnham."""

from __future__ import annotations

import io
import json
import re
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import TYPE_CHECKING, Final, Literal

from mailraft.accounts.lessons import Verdict
from mailraft.common.tls_client import create_client_context
from mailraft.gateway.queue.handler import ServiceDownError, TemporaryError

if TYPE_CHECKING:
    import aiohttp

_RESPONSE_MAX_BYTES: Final = 1024
_STRAY_BODY: Final = "Data after `Connection: close`"
# Any other client error concerns the URL or the password, and so all lessons.
_MESSAGE_ERRORS: Final = (HTTPStatus.BAD_REQUEST, HTTPStatus.REQUEST_ENTITY_TOO_LARGE)
# rspamd replies with 404 both for a message that it does not want, and for a configuration in which
# it cannot learn at all. Only these texts are known to concern the message.
_DECLINED = re.compile(
    r"learn conditions denied|contains (?:less|more) tokens|is skipped for|passthrough result"
)
_NO_CLASSIFIER = re.compile(r"no classifiers|cannot find (?:classifier|statfile)|backend")

LearningResult = Literal["learned", "already_learned", "declined"]


@dataclass(frozen=True, slots=True)
class RspamdEndpoint:
    """The URL or Unix socket path of rspamd's controller, and its `enable_password`.

    The timeout is shorter than the margin of a claim on a queue entry, so that a request ends
    before another gateway can take the entry over.
    """

    url: str
    password: str = field(default="", repr=False)
    timeout_s: float = 12.0


class RspamdClient:
    """Posts messages to rspamd. The constructor raises ImportError if aiohttp is missing."""

    def __init__(self, endpoint: RspamdEndpoint) -> None:
        import aiohttp  # noqa: PLC0415  # It is an optional dependency.

        is_socket = endpoint.url.startswith("/")
        self._base_url = "http://localhost" if is_socket else endpoint.url.rstrip("/")
        self._errors = (aiohttp.ClientError, OSError)
        self._parse_error = aiohttp.ClientResponseError
        # On a reused connection, the stray body of a 204 response would precede the next response.
        connector = (
            aiohttp.UnixConnector(endpoint.url, force_close=True)
            if is_socket
            else aiohttp.TCPConnector(ssl=create_client_context(), force_close=True)
        )
        self._session = aiohttp.ClientSession(
            connector=connector,
            headers={"Password": endpoint.password} if endpoint.password else None,
            timeout=aiohttp.ClientTimeout(total=endpoint.timeout_s),
        )

    async def close(self) -> None:
        """Close the connections."""
        await self._session.close()

    async def learn(self, verdict: Verdict, message: bytes) -> tuple[LearningResult, str]:
        """Post a message, and return the result and rspamd's explanation.

        Raises ServiceDownError if no lesson could succeed now, and TemporaryError if the failure
        may be caused by this message.
        """
        try:
            # A redirect would send the password and the message to another server.
            async with self._session.post(
                f"{self._base_url}/learn{verdict}", data=io.BytesIO(message), allow_redirects=False
            ) as response:
                body = await _read_start(response)
        except TimeoutError:
            raise TemporaryError("rspamd has not responded in time") from None
        except self._parse_error as error:
            # rspamd declines a short message with a 204 response that has a body. RFC 9110 forbids
            # that, and aiohttp reports it only in this way.
            if _STRAY_BODY in error.message:
                return "declined", "204 No Content"
            raise TemporaryError(f"the response of rspamd is not HTTP: {error.message}") from None
        except self._errors as error:
            # The representation of an aiohttp error includes the header with the password.
            reason = f"{type(error).__name__}: {error}"
            raise ServiceDownError(f"the request to rspamd has failed: {reason}") from None
        return _interpret(response.status, response.reason or "", body)


async def _read_start(response: aiohttp.ClientResponse) -> bytes:
    body = b""
    while len(body) < _RESPONSE_MAX_BYTES and (
        chunk := await response.content.read(_RESPONSE_MAX_BYTES - len(body))
    ):
        body += chunk
    return body


def _interpret(status: int, reason: str, body: bytes) -> tuple[LearningResult, str]:
    try:
        members = json.loads(body)
    except ValueError, RecursionError:
        members = None
    members = members if isinstance(members, dict) else {}
    detail = f"{status} {members.get('error', reason)}"
    if status == HTTPStatus.OK and members.get("success"):
        return "learned", detail
    if status == HTTPStatus.ALREADY_REPORTED or "already learned" in detail:
        return "already_learned", detail
    is_declined = status == HTTPStatus.NOT_FOUND and _DECLINED.search(detail)
    if is_declined or status == HTTPStatus.NO_CONTENT or status in _MESSAGE_ERRORS:
        return "declined", detail
    if status >= HTTPStatus.INTERNAL_SERVER_ERROR:
        raise TemporaryError(f"rspamd has responded with {detail}")
    if status == HTTPStatus.NOT_FOUND and "error" in members:  # A wrong path gets no JSON.
        failure = f"rspamd has responded with {detail}; check its classifiers and their back end"
        # An unknown cause may still be this message, which must not slow down the other lessons.
        raise (ServiceDownError if _NO_CLASSIFIER.search(detail) else TemporaryError)(failure)
    raise ServiceDownError(
        f"rspamd has responded with {detail}; check rspamd_url and rspamd_password_file"
    )
