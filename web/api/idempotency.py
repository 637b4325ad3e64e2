"""Runs a request with an Idempotency-Key once, on whichever web process it arrives.

The first attempt records the request and its target before it changes anything, and the response
afterwards. If it is interrupted in between, a retry continues with the same target. The records are
encrypted, because a response can contain a password.
"""

from __future__ import annotations

import asyncio
import hashlib
import secrets
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from http import HTTPStatus
from typing import Final

from aiohttp import web

from mailraft.client import errors
from mailraft.web.core.context import WebContext
from mailraft.web.core.errors import WebError
from mailraft.web.records.store import WRITE_DELAY_MAX_MS
from mailraft.wire.documents import WEB_REQUEST_COLLECTIONS
from mailraft.wire.name_search import WEB_ACCOUNT

RETENTION_MS: Final = 86_400_000
# The lease outlasts an attempt by a margin for clock skew and for a write that is still in flight.
ATTEMPT_MAX_S: Final = 45.0
LEASE_MS: Final = 60_000


@dataclass(frozen=True, slots=True)
class RequestAttempt:
    """One attempt at a request. `target` identifies what its path meant at the first attempt."""

    target: dict[str, str]
    request_id: str = ""
    is_resumed: bool = False


@dataclass(frozen=True, slots=True)
class _RequestRecord:
    """The stored state of a request. `status` is 0 until it has a final response."""

    fingerprint: str
    target: dict[str, str]
    request_id: str
    lease_end_ms: int = 0
    status: int = 0
    headers: dict[str, str] = field(default_factory=dict)
    body: str = ""


async def run_once(
    context: WebContext,
    key: str,
    target: dict[str, str],
    run: Callable[[RequestAttempt], Awaitable[web.Response]],
) -> web.Response:
    """Return the recorded response for a key, or run the request and record its response."""
    store, name = context.services.records, _locate(context, key)
    fingerprint = _compute_fingerprint(context)
    record = _RequestRecord(fingerprint, target, secrets.token_hex(16))
    if stored := await store.read(WEB_ACCOUNT, name):
        record = _RequestRecord(**stored.value)
    if record.fingerprint != fingerprint:
        detail = "This Idempotency-Key was used for a different request."
        raise WebError(422, detail, code="IDEMPOTENCY_KEY_REUSED")
    if record.status:
        context.audited.clear()  # Nothing is changed this time.
        headers = record.headers | {"Idempotent-Replayed": "true"}
        return web.Response(status=record.status, body=record.body.encode(), headers=headers)
    # A lease that ends even later was taken while the clocks were ahead.
    if 0 < record.lease_end_ms - store.now_ms() <= LEASE_MS + 2 * WRITE_DELAY_MAX_MS:
        raise _build_in_progress_error()

    async def write(value: _RequestRecord, etag: str | None) -> str:
        expiry_ms = store.now_ms() + RETENTION_MS
        return await store.write(
            WEB_ACCOUNT, name, asdict(value), expire_time_ms=expiry_ms, if_etag=etag
        )

    async with asyncio.timeout(ATTEMPT_MAX_S):
        try:
            leased = replace(record, lease_end_ms=store.now_ms() + LEASE_MS)
            etag = await write(leased, stored.etag if stored else None)
        except errors.EtagMismatchError:
            raise _build_in_progress_error() from None
        except errors.LimitReachedError:
            detail = "Too many idempotency keys have been used within 24 hours."
            raise WebError(429, detail, {"Retry-After": "600"}) from None
        response = await run(RequestAttempt(record.target, record.request_id, stored is not None))
    if response.status < HTTPStatus.INTERNAL_SERVER_ERROR:
        headers, body = dict(response.headers), response.text or ""
        record = replace(record, status=response.status, headers=headers, body=body)
    with suppress(errors.MailraftError):  # A retry then counts this attempt as interrupted.
        await write(record, etag)
    return response


def _locate(context: WebContext, key: str) -> str:
    derive, token_id = context.services.key.derive, context.caller.token_id
    # A collection has a limited size. With several, one token cannot fill the space of all.
    number = derive("requests", token_id)[0] % len(WEB_REQUEST_COLLECTIONS)
    return f"{WEB_REQUEST_COLLECTIONS[number]}/{derive('requests', token_id, key).hex()}"


def _compute_fingerprint(context: WebContext) -> str:
    request = context.request
    conditions = request.headers.getall("If-Match", [])
    head = ascii((request.method, request.rel_url.parts, conditions))
    return hashlib.sha256(head.encode() + context.body).hexdigest()


def _build_in_progress_error() -> WebError:
    detail = "A request with this Idempotency-Key is still in progress. Retry in a moment."
    return WebError(409, detail, {"Retry-After": "2"}, code="REQUEST_IN_PROGRESS")
