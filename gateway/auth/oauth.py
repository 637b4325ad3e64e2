"""The OAuth login back end, which validates access tokens that are JWTs (RFC 9068).

It needs the extra `oauth`.
"""

from __future__ import annotations

import logging
import ssl
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import jwt

from mailraft.gateway.auth.authenticator import (
    Accepted,
    AuthenticationRequest,
    Authenticator,
    Refusal,
    SecretKind,
)
from mailraft.gateway.auth.oauth_claims import RequiredClaims, describe_violation
from mailraft.gateway.auth.oauth_keys import ProviderKeys, SigningKey, build_discovery_url

log = logging.getLogger(__name__)

# A new token may seem to come from the future. Its expiry time is applied exactly.
CLOCK_SKEW_S: Final = 60.0
# PyJWT's own messages can quote the token, which must not reach the log.
_REASONS: Final = {
    jwt.ExpiredSignatureError: "it has expired",
    jwt.ImmatureSignatureError: "it is not valid yet; compare the clocks",
    jwt.InvalidAudienceError: "it is meant for another audience",
    jwt.InvalidIssuerError: "it comes from another issuer",
    jwt.MissingRequiredClaimError: "it lacks one of the claims iss, aud and exp",
}
_MALFORMED: Final = "it is not a valid signed JWT"
_PARSE_ERRORS: Final = (jwt.PyJWTError, ValueError, TypeError, OverflowError, RecursionError)


@dataclass(frozen=True, slots=True)
class OAuthOptions:
    """An OpenID provider, and the requirements for its tokens. See the settings in `[oauth]`."""

    issuer: str
    audiences: Sequence[str]
    algorithms: Sequence[str]
    tls: ssl.SSLContext
    jwks_url: str = ""
    scope: str = ""
    name_claim: str = "email"
    require_verified_email: bool = True
    timeout_s: float = 5.0
    additional_issuers: Sequence[str] = ()
    required_claims: RequiredClaims = field(default_factory=dict)


class RejectedTokenError(Exception):
    """A token is rejected. The message gives the reason, and contains nothing from the token."""


class OAuthAuthenticator(Authenticator):
    """Accepts the bearer tokens that one provider has signed for this server."""

    name = "oauth"
    secret_kind = SecretKind.TOKEN

    def __init__(self, options: OAuthOptions, now: Callable[[], float] = time.monotonic) -> None:
        self.options = options
        self._now = now
        self._issuers = (options.issuer, *options.additional_issuers)
        self._keys: dict[str, ProviderKeys] = {}
        # A login must outlast a fetch that times out, so that it can use the cached keys.
        self.timeout_s = options.timeout_s + 1.0
        fields = {"openid-configuration": build_discovery_url(options.issuer)}
        self.error_challenge_fields = fields | ({"scope": options.scope} if options.scope else {})

    async def authenticate(self, request: AuthenticationRequest) -> Accepted | Refusal:
        try:
            claims = await self.verify(request.secret, self._issuers, self.options.audiences)
            self._check_grant(claims)
            self.check_required_claims(claims)
            return Accepted(self.get_user_name(claims), expire_time_ms=int(claims["exp"]) * 1000)
        except RejectedTokenError as error:
            log.info("an OAuth token is rejected, because %s", error)
            return Refusal.REJECTED

    async def check(self) -> None:
        """Fetch the keys of each issuer."""
        for issuer in self._issuers:
            await self._get_keys(issuer).refresh()

    async def close(self) -> None:
        for keys in list(self._keys.values()):
            await keys.close()

    async def verify(
        self, token: str, issuers: Sequence[str], audiences: Sequence[str]
    ) -> dict[str, Any]:
        """Return the claims of a token whose signature, issuer, audience and lifetime are valid.

        Raises RejectedTokenError and BackendUnavailableError.
        """
        try:
            unverified = jwt.decode_complete(token, options={"verify_signature": False})
        except _PARSE_ERRORS:
            raise RejectedTokenError(_MALFORMED) from None
        header = unverified["header"]
        # These checks come first, so that a foreign token causes no request to the provider.
        if header.get("alg") not in self.options.algorithms:
            raise RejectedTokenError("its algorithm is not in the setting algorithms")
        issuer = unverified["payload"].get("iss")
        if issuer not in issuers:
            raise RejectedTokenError(_REASONS[jwt.InvalidIssuerError])
        keys = await self._get_keys(issuer).get()
        claims = self._decode(token, header, keys, issuer, audiences)
        if claims is None and ("kid" not in header or all(header["kid"] != k.id for k in keys)):
            # The provider may have rotated its keys.
            keys = await self._get_keys(issuer).refresh()
            claims = self._decode(token, header, keys, issuer, audiences)
        if claims is None:
            raise RejectedTokenError("none of the provider's keys has signed it")
        return claims

    def check_required_claims(self, *sources: dict[str, Any]) -> None:
        """Raise RejectedTokenError unless the claims about one user meet `required_claims`."""
        if reason := describe_violation(self.options.required_claims, sources):
            raise RejectedTokenError(reason)

    def _get_keys(self, issuer: str) -> ProviderKeys:
        """Return the keys of a configured issuer, which are not valid for any other."""
        if issuer not in self._keys:
            options = self.options
            jwks_url = options.jwks_url if issuer == options.issuer else ""
            self._keys[issuer] = ProviderKeys(
                issuer, jwks_url, options.algorithms, options.tls, options.timeout_s, self._now
            )
        return self._keys[issuer]

    def _decode(
        self,
        token: str,
        header: dict[str, Any],
        keys: Sequence[SigningKey],
        issuer: str,
        audiences: Sequence[str],
    ) -> dict[str, Any] | None:
        """Return the validated claims, or None if none of the keys verifies the signature."""
        for each in keys:
            if each.algorithm != header["alg"] or header.get("kid", each.id) != each.id:
                continue
            try:
                claims = jwt.decode(
                    token,
                    each.key,
                    [each.algorithm],
                    {"require": ["iss", "aud", "exp"]},
                    audience=audiences,
                    issuer=issuer,
                    leeway=CLOCK_SKEW_S,
                )
                if float(claims["exp"]) <= time.time():
                    raise jwt.ExpiredSignatureError
                return claims
            except jwt.InvalidSignatureError, jwt.InvalidKeyError:
                continue
            except _PARSE_ERRORS as error:
                reasons = (text for kind, text in _REASONS.items() if isinstance(error, kind))
                raise RejectedTokenError(next(reasons, _MALFORMED)) from None
        return None

    def _check_grant(self, claims: dict[str, Any]) -> None:
        """Raise RejectedTokenError unless a verified access token authorizes a login."""
        if "cnf" in claims:  # SASL cannot prove the possession of a key (RFC 7800).
            raise RejectedTokenError("it is bound to a key, so it is not a bearer token")
        scopes = claims.get("scope", claims.get("scp"))  # Entra ID and Okta use `scp`.
        granted = scopes.split() if isinstance(scopes, str) else scopes
        for scope in self.options.scope.split():
            if not isinstance(granted, list) or scope not in granted:
                raise RejectedTokenError(f"it lacks the scope {scope}")

    def get_user_name(self, claims: dict[str, Any]) -> str:
        """Return the user whom the provider's claims name. Raises RejectedTokenError."""
        options = self.options
        name = claims.get(options.name_claim)
        if not isinstance(name, str) or not name.strip() or not name.isprintable():
            raise RejectedTokenError(f"its claim {options.name_claim} is missing or not a name")
        # Many providers let users enter any address. Some send the Boolean as a string.
        is_verified = claims.get("email_verified") is True or claims.get("email_verified") == "true"
        if options.name_claim == "email" and options.require_verified_email and not is_verified:
            raise RejectedTokenError("its claim email_verified is not true")
        return name
