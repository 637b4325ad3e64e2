"""A scripted OpenID provider on loopback, which checks the client's secret and PKCE verifier."""

from __future__ import annotations

import asyncio
import base64
import hashlib
import secrets
import ssl
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from urllib.parse import parse_qsl, unquote_plus, urlencode, urlsplit

import jwt
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from cryptography.hazmat.primitives.asymmetric import ec
from jwt.algorithms import ECAlgorithm

from jwt_keys import bind_key
from mailraft.gateway.auth.logins import LoginOptions
from mailraft.gateway.auth.oauth import OAuthAuthenticator, OAuthOptions
from mailraft.web.core.openid import OpenIdClient

CLIENT_ID = "https://pages.example.org"
CLIENT_SECRET = "a+b/c%d: e="  # noqa: S105
KEY = ec.generate_private_key(ec.SECP256R1())


class ScriptedSsoProvider:
    """Issues the claims that a test chooses. It hangs while `is_responding` is clear."""

    def __init__(self) -> None:
        self.issuer = ""
        self.is_responding = asyncio.Event()
        self.reset()

    def reset(self) -> None:
        self.metadata: dict[str, Any] = {}
        self.token_response: dict[str, Any] = {}
        self.user_info: dict[str, Any] = {}
        self.signing_key = KEY
        self.client_secret = CLIENT_SECRET
        self.requests = 0
        self._grants: dict[str, tuple[dict[str, str], dict[str, Any]]] = {}
        self.is_responding.set()

    def build_options(self, secret: str = CLIENT_SECRET, **changes: Any) -> dict[str, Any]:
        """Return the options of a web server. `changes` are those of OAuthOptions."""
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        options = OAuthOptions(self.issuer, ["mail"], ["ES256"], tls, **{"timeout_s": 30} | changes)
        backend = OAuthAuthenticator(options)
        logins = LoginOptions(
            ["store", backend], ["master@example.org"], recipient_domains=["example.org"]
        )
        client = OpenIdClient(backend, CLIENT_ID, secret)
        return {"domains": ["local.example"], "logins": logins, "sso": client}

    def authorize(self, url: str, name: str, /, **changes: Any) -> str:
        """Log a user in, and return the path of the response. A claim that is None is omitted."""
        assert url.startswith(f"{self.issuer}/authorize?"), url
        request = dict(parse_qsl(urlsplit(url).query))
        assert request["code_challenge_method"] == "S256"
        now_s = int(time.time())
        claims = {"iss": self.issuer, "aud": CLIENT_ID, "iat": now_s, "exp": now_s + 600}
        claims |= {"sub": f"id of {name}", "email": name, "email_verified": True}
        claims |= {"nonce": request["nonce"], **changes}
        code = secrets.token_hex(8)
        self._grants[code] = request, {k: v for k, v in claims.items() if v is not None}
        query = urlencode({"code": code, "state": request["state"]})
        return f"{urlsplit(request['redirect_uri']).path}?{query}"

    async def serve(self, request: web.BaseRequest) -> web.Response:
        self.requests += 1
        await self.is_responding.wait()
        if request.path == "/token":
            return await self._issue_tokens(request)
        if request.path == "/keys":
            key = ECAlgorithm.to_jwk(KEY.public_key(), as_dict=True)
            return web.json_response({"keys": [{**key, "kid": "1"}]})
        if request.path == "/userinfo":
            assert request.headers["Authorization"] == "Bearer opaque"
            return web.json_response(self.user_info)
        metadata = {
            "issuer": self.issuer,
            "jwks_uri": f"{self.issuer}/keys",
            "authorization_endpoint": f"{self.issuer}/authorize?tenant=1",
            "token_endpoint": f"{self.issuer}/token",
            "userinfo_endpoint": f"{self.issuer}/userinfo",
        }
        return web.json_response(metadata | self.metadata)

    async def _issue_tokens(self, request: web.BaseRequest) -> web.Response:
        form = dict(parse_qsl(await request.text()))
        client = [form.get("client_id"), form.get("client_secret", "")]
        if self.client_secret and "token_endpoint_auth_methods_supported" not in self.metadata:
            basic = base64.b64decode(request.headers["Authorization"].removeprefix("Basic "))
            client = [unquote_plus(each) for each in basic.decode().split(":")]
        if client != [CLIENT_ID, self.client_secret]:
            return web.json_response({"error": "invalid_client"}, status=401)
        asked, claims = self._grants.pop(form["code"], ({}, {}))
        digest = hashlib.sha256(form["code_verifier"].encode()).digest()
        challenge = base64.urlsafe_b64encode(digest).decode().rstrip("=")
        expected = asked.get("code_challenge"), asked.get("redirect_uri")
        if (challenge, form["redirect_uri"]) != expected:
            return web.json_response({"error": "invalid_grant"}, status=400)
        id_token = jwt.encode(claims, bind_key(self.signing_key, "ES256"), "ES256", {"kid": "1"})
        tokens = {"id_token": id_token, "access_token": "opaque", "token_type": "Bearer"}
        return web.json_response(tokens | self.token_response)


@asynccontextmanager
async def run_sso_provider() -> AsyncIterator[ScriptedSsoProvider]:
    """Run a provider on a free port."""
    provider = ScriptedSsoProvider()
    async with RawTestServer(provider.serve, host="127.0.0.1") as server:
        provider.issuer = f"http://127.0.0.1:{server.port}"
        try:
            yield provider
        finally:
            provider.is_responding.set()
