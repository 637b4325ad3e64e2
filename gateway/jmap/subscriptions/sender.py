"""Encrypts push messages (RFC 8291), and posts them to the listed push services (RFC 8030)."""

from __future__ import annotations

import asyncio
import base64
import logging
import math
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Final, Literal, NamedTuple

import aiohttp
import http_ece
from cryptography.hazmat.primitives.asymmetric import ec
from yarl import URL

from mailraft.client import AsyncClient
from mailraft.common.tls_client import create_client_context
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.gateway.jmap.subscriptions.records import (
    VERIFICATION_TIMEOUT_S,
    SubscriptionRecord,
    SubscriptionRef,
)
from mailraft.gateway.jmap.subscriptions.services import find_service, get_origin
from mailraft.gateway.jmap.subscriptions.topics import MESSAGE_TTL_S
from mailraft.gateway.jmap.subscriptions.vapid import VapidKey, provide_key
from mailraft.mime import dates
from mailraft.wire import feature_levels
from mailraft.wire.fairness.slots import FairSlots

log = logging.getLogger(__name__)

REQUEST_TIMEOUT_S = 10.0
TURN_TIMEOUT_S: Final = 30.0
REQUESTS_PER_SERVICE_MAX = 64
REQUESTS_PER_ACCOUNT_MAX: Final = 2  # This applies to each service.
_DATE_MAX_CHARS: Final = 64
_AUTH_BYTES: Final = 16
_POINT_BYTES: Final = 65


class PushResult(NamedTuple):
    """The outcome of a request, and the pause for which the service has asked."""

    outcome: Literal["accepted", "gone", "refused", "unreachable"]
    retry_after_s: int = 0


class PushSender:
    """The only code that contacts push services. Each of them has request slots of its own."""

    def __init__(
        self, client: AsyncClient, services: Sequence[str], contact: str, metrics: GatewayMetrics
    ) -> None:
        self.key: VapidKey | None = None
        self.on_verified: Callable[[SubscriptionRef], None] = lambda _: None
        self._client = client
        self._services = services
        self._contact = contact
        self._metrics = metrics
        self._slots = {
            each: FairSlots(REQUESTS_PER_SERVICE_MAX, REQUESTS_PER_ACCOUNT_MAX) for each in services
        }
        self._failing: set[str] = set()
        self._verifications: set[asyncio.Task[None]] = set()
        # The session ignores proxy variables and .netrc, and no cookie connects two users.
        self._http = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0, ssl=create_client_context()),
            cookie_jar=aiohttp.DummyCookieJar(),
            headers={"User-Agent": "mailraft"},
            auto_decompress=False,
            trust_env=False,
        )

    def allows(self, url: str) -> bool:
        """Return whether a URL belongs to a listed service."""
        return find_service(self._services, url) is not None

    async def load_key(self) -> VapidKey:
        """Read the key of the cluster again. Raises MailraftError."""
        cluster = await self._client.cluster_map(policy_only=True)
        feature_levels.require(feature_levels.PUSH_SUBSCRIPTIONS, cluster.feature_level)
        key = await provide_key(self._client)
        if self.key is None or self.key.public != key.public:  # An unchanged key keeps its tokens.
            self.key = key
        return self.key

    async def get_key(self) -> VapidKey:
        """Return the key of the cluster, which is read only if it is unknown."""
        return self.key or await self.load_key()

    @staticmethod
    def check_keys(keys: Mapping[str, str]) -> None:
        """Raise ValueError unless the keys of a subscription can be used."""
        _encrypt(b"{}", keys)

    @asynccontextmanager
    async def take_turn(self, account_id: str, url: str) -> AsyncIterator[None]:
        """Hold a slot of the service of a URL. Raises TimeoutError if it has none for long."""
        slots = self._slots[self._require_service(url)]
        async with asyncio.timeout(TURN_TIMEOUT_S):
            await slots.acquire(account_id)
        try:
            yield
        finally:
            slots.release(account_id)

    def start_verification(self, account_id: str, record: SubscriptionRecord, body: bytes) -> None:
        """Post a PushVerification once. RFC 8620 forbids further requests until it is answered."""

        async def verify() -> None:
            with suppress(TimeoutError):
                async with self.take_turn(account_id, record.url):
                    await self.post(record, body, is_urgent=True)

        task = asyncio.create_task(verify())
        self._verifications.add(task)
        task.add_done_callback(self._verifications.discard)

    async def post(
        self, record: SubscriptionRecord, body: bytes, *, is_urgent: bool, topic: str = ""
    ) -> PushResult:
        """Send a message that replaces the last one of its topic. Call this within `take_turn`."""
        service = self._require_service(record.url)
        assert self.key is not None, "a subscription is read only after the key"
        fields = {
            "Authorization": self.key.sign(get_origin(record.url), self._contact),
            "Content-Type": "application/json",
            "TTL": str(MESSAGE_TTL_S if record.is_verified else VERIFICATION_TIMEOUT_S),
            "Urgency": "high" if is_urgent else "normal",
        }
        if topic:
            fields["Topic"] = topic
        if record.keys is not None:
            body = _encrypt(body, record.keys)
            fields["Content-Encoding"] = "aes128gcm"
        url = URL(record.url, encoded=True)
        try:
            async with (
                asyncio.timeout(REQUEST_TIMEOUT_S),
                self._http.post(url, data=body, headers=fields, allow_redirects=False) as response,
            ):
                result = _interpret(response)
                reason = f"the status {response.status}"
        except (aiohttp.ClientError, OSError, UnicodeError) as error:
            result = PushResult("unreachable")
            reason = type(error).__name__  # The message can contain the URL, which is a secret.
        self._report(service, result, reason)
        return result

    async def close(self) -> None:
        """Cancel the pending verifications, and close the connections."""
        for task in self._verifications:
            task.cancel()
        await asyncio.gather(*self._verifications, return_exceptions=True)
        await self._http.close()

    def _require_service(self, url: str) -> str:
        service = find_service(self._services, url)
        if service is None:
            raise ValueError("the URL of a subscription is not in jmap_push_services")
        return service

    def _report(self, service: str, result: PushResult, reason: str) -> None:
        self._metrics.jmap_pushes.labels(service, result.outcome).inc()
        if result.outcome == "accepted":
            self._failing.discard(service)
        elif result.outcome != "gone" and service not in self._failing:
            self._failing.add(service)
            log.warning("a request to the push service %s has failed with %s", service, reason)


def _interpret(response: aiohttp.ClientResponse) -> PushResult:
    if 200 <= response.status < 300:
        return PushResult("accepted")
    if response.status in (404, 410):
        return PushResult("gone")
    return PushResult("refused", parse_retry_after_s(response.headers))


def parse_retry_after_s(fields: Mapping[str, str]) -> int:
    """Return the delay in Retry-After, which may be a date (RFC 9110 section 10.2.3), or 0."""
    value = fields.get("Retry-After", "")
    if value.isdecimal():
        return int(value[:9])
    retry_ms = dates.parse_time_ms(value[:_DATE_MAX_CHARS])
    if retry_ms is None:
        return 0
    # The clock of the service may differ from that of the gateway.
    now_ms = dates.parse_time_ms(fields.get("Date", "")[:_DATE_MAX_CHARS]) or time.time() * 1000
    return max(0, math.ceil((retry_ms - now_ms) / 1000))


def _encrypt(body: bytes, keys: Mapping[str, str]) -> bytes:
    point = _decode(keys["p256dh"], _POINT_BYTES)
    secret = _decode(keys["auth"], _AUTH_BYTES)
    private_key = ec.generate_private_key(ec.SECP256R1())
    return bytes(http_ece.encrypt(body, private_key=private_key, dh=point, auth_secret=secret))


def _decode(text: str, size_bytes: int) -> bytes:
    """Decode base64url, with or without its padding."""
    bare = text.rstrip("=")
    value = base64.b64decode(bare + "=" * (-len(bare) % 4), b"-_", validate=True)
    if len(value) != size_bytes:
        raise ValueError(f"a key must have {size_bytes} bytes")
    return value
