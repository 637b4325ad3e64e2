"""Fetches and caches the signing keys of an OpenID provider. It needs the extra `oauth`."""

from __future__ import annotations

import asyncio
import ipaddress
import json
import logging
import math
import ssl
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from http import HTTPStatus
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

import aiohttp
import jwt

from mailraft.gateway.auth.authenticator import BackendUnavailableError

log = logging.getLogger(__name__)

# A key that the provider has withdrawn is accepted for at most this long.
REFRESH_AFTER_S: Final = 600.0
# While the provider is down, the cached keys are used for this long.
CACHE_MAX_AGE_S: Final = 86_400.0
# Anybody can send a token with an unknown key id, so fetches are at least this far apart.
FETCH_INTERVAL_S: Final = 10.0
RESPONSE_MAX_BYTES: Final = 1 << 20
KEYS_MAX: Final = 100
RSA_KEY_MIN_BITS: Final = 2048  # See RFC 7518 section 3.3.


class SigningKey(NamedTuple):
    """A public key of the provider, for use with one algorithm."""

    id: object
    algorithm: str
    key: jwt.PyJWK


def build_discovery_url(issuer: str) -> str:
    """Return the URL of a provider's configuration (OpenID Connect Discovery 1.0 section 4)."""
    return f"{issuer.rstrip('/')}/.well-known/openid-configuration"


class ProviderKeys:
    """The JSON Web Key Set (RFC 7517) of a provider. Without `jwks_url`, it is discovered."""

    def __init__(
        self,
        issuer: str,
        jwks_url: str,
        algorithms: Sequence[str],
        tls: ssl.SSLContext,
        timeout_s: float,
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        self._issuer, self._jwks_url, self._algorithms = issuer, jwks_url, algorithms
        self._tls, self._timeout_s, self._now = tls, timeout_s, now
        self._keys: Sequence[SigningKey] = ()
        self._fetched_s = self._attempted_s = -math.inf
        self._failure = ""  # Why the latest fetch has failed, if it has.
        self._fetch: asyncio.Task[None] | None = None

    async def get(self) -> Sequence[SigningKey]:
        """Return the keys, from the cache if possible. Raises BackendUnavailableError."""
        age_s = self._now() - self._fetched_s
        if age_s > CACHE_MAX_AGE_S:
            return await self.refresh()
        # Logins do not wait again for a provider that is known to be down.
        if age_s > REFRESH_AFTER_S and (fetch := self._start_fetch()) and not self._failure:
            await asyncio.wait([fetch])
        return self._keys

    async def refresh(self) -> Sequence[SigningKey]:
        """Return keys that are at most FETCH_INTERVAL_S old. Raises BackendUnavailableError."""
        if fetch := self._start_fetch():
            await asyncio.wait([fetch])  # A cancelled login does not cancel the shared fetch.
        if self._failure:
            raise BackendUnavailableError(self._failure)
        return self._keys

    async def close(self) -> None:
        """Cancel a fetch that is in progress."""
        if self._fetch is not None:
            self._fetch.cancel()
            await asyncio.wait([self._fetch])

    def _start_fetch(self) -> asyncio.Task[None] | None:
        """Return the fetch that is in progress, after starting one if the rate limit allows it."""
        if self._fetch is not None and not self._fetch.done():
            return self._fetch
        if self._now() - self._attempted_s < FETCH_INTERVAL_S:
            return None
        self._fetch = asyncio.create_task(self._update())
        return self._fetch

    async def _update(self) -> None:
        try:
            async with asyncio.timeout(self._timeout_s):
                self._keys = await self._fetch_keys()
            self._fetched_s, self._failure = self._now(), ""
        except (TimeoutError, BackendUnavailableError) as error:
            reason = str(error) or f"no response within {self._timeout_s:g} s"
            self._failure = f"cannot fetch the keys of {self._issuer}: {reason}"
            log.warning("%s", self._failure)
        finally:
            self._attempted_s = self._now()

    async def _fetch_keys(self) -> Sequence[SigningKey]:
        url = self._jwks_url or await self._discover_jwks_url()
        members = (await fetch_json(url, self._tls)).get("keys")
        members = members[:KEYS_MAX] if isinstance(members, list) else []
        keys = [key for member in members for key in _parse_key(member, self._algorithms)]
        if not keys:
            algorithms = ", ".join(self._algorithms)
            raise BackendUnavailableError(f"{url} has no signing key for {algorithms}")
        return keys

    async def _discover_jwks_url(self) -> str:
        return get_endpoint(await fetch_metadata(self._issuer, self._tls), "jwks_uri")


async def fetch_metadata(issuer: str, tls: ssl.SSLContext) -> dict[str, Any]:
    """Return the discovery document of a provider. Raises BackendUnavailableError."""
    metadata = await fetch_json(build_discovery_url(issuer), tls)
    if (named := metadata.get("issuer")) != issuer:
        raise BackendUnavailableError(f"the provider names its issuer {named!r:.200}")
    return metadata


def get_endpoint(metadata: Mapping[str, Any], name: str) -> str:
    """Return a URL from the result of `fetch_metadata`. Raises BackendUnavailableError."""
    url = metadata.get(name)
    uses_tls = metadata["issuer"].startswith("https:")
    schemes = ("https://",) if uses_tls else ("https://", "http://")
    if not isinstance(url, str) or not url.startswith(schemes) or not url.isprintable():
        raise BackendUnavailableError(f"its {name} {url!r:.200} is not an https URL")
    return url


async def fetch_json(
    url: str,
    tls: ssl.SSLContext,
    headers: Mapping[str, str] | None = None,
    form: str | None = None,
    statuses: Collection[int] = (HTTPStatus.OK,),
) -> dict[str, Any]:
    """Return the JSON object with which a provider answers a GET, or the POST of a `form`.

    The caller limits the duration. Raises BackendUnavailableError.
    """
    method = "GET" if form is None else "POST"
    body = bytearray()
    try:
        # trust_env honours https_proxy. A redirect could lead to a URL without TLS.
        async with (
            aiohttp.ClientSession(trust_env=not _is_loopback(url)) as session,
            session.request(
                method, url, headers=headers, data=form, ssl=tls, allow_redirects=False
            ) as response,
        ):
            if response.status not in statuses:
                raise BackendUnavailableError(f"{url} has responded with {response.status}")
            async for chunk in response.content.iter_any():
                body += chunk
                if len(body) > RESPONSE_MAX_BYTES:
                    raise BackendUnavailableError(f"the response of {url} is too large")
    except (aiohttp.ClientError, OSError, ValueError) as error:
        raise BackendUnavailableError(f"{type(error).__name__}: {error}") from None
    try:
        document = json.loads(body)
    except ValueError, RecursionError:
        document = None
    if not isinstance(document, dict):
        raise BackendUnavailableError(f"the response of {url} is not a JSON object")
    return document


def _is_loopback(url: str) -> bool:
    host = urlsplit(url).hostname or ""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _parse_key(member: object, algorithms: Sequence[str]) -> Iterator[SigningKey]:
    """Yield a key for each algorithm that it suits. Unusable keys are ignored (RFC 7517, 5)."""
    if not isinstance(member, dict) or member.get("use", "sig") != "sig" or "d" in member:
        return
    for algorithm in algorithms:
        if member.get("alg", algorithm) != algorithm:
            continue
        try:
            key = jwt.PyJWK(member, algorithm)
        except jwt.PyJWTError, ValueError, TypeError, KeyError:
            continue
        if member["kty"] != "RSA" or key.key.key_size >= RSA_KEY_MIN_BITS:
            yield SigningKey(member.get("kid"), algorithm, key)
