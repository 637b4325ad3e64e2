"""Tests of the validation of tokens and of the key cache, against a scripted provider."""

from __future__ import annotations

import asyncio
import logging
import ssl
import time
from dataclasses import replace
from unittest.mock import ANY

import jwt
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from jwt.algorithms import ECAlgorithm, OKPAlgorithm, RSAAlgorithm

from jmap_site import run_jmap_site
from jwt_keys import bind_key
from login_gateway import PROTOCOLS, run_login_gateway
from login_settings import build_backend
from mailraft.client import errors
from mailraft.cluster.ops.certs import authority
from mailraft.gateway.auth import oauth_keys
from mailraft.gateway.auth.authenticator import (
    Accepted,
    AuthenticationRequest,
    BackendUnavailableError,
    Refusal,
)
from mailraft.gateway.auth.logins import LoginOptions
from mailraft.gateway.auth.oauth import OAuthAuthenticator, OAuthOptions
from mailraft.wire.server.access import Role

ALICE = Accepted("alice@example.org", expire_time_ms=ANY)
FIRST, SECOND = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


def publish(key, kid):
    """Return the JWK of an elliptic curve key."""
    return {**ECAlgorithm.to_jwk(key.public_key(), as_dict=True), "kid": kid}


class ScriptedProvider:
    """Serves a discovery document and keys, and holds a back end with a manual clock."""

    def __init__(self):
        self.issuer, self.now_s, self.fetches = "", 0.0, 0
        self.keys, self.discovery, self.respond = [publish(FIRST, "1")], {}, None

    async def serve(self, request):
        if request.path == "/keys":
            return web.json_response({"keys": self.keys})
        self.fetches += 1
        document = {"issuer": self.issuer, "jwks_uri": f"{self.issuer}/keys", **self.discovery}
        return await self.respond() if self.respond else web.json_response(document)

    def configure(self, **changes):
        options = OAuthOptions(
            self.issuer, ["mail"], ["ES256", "RS256", "EdDSA"], TLS, timeout_s=30
        )
        self.backend = OAuthAuthenticator(replace(options, **changes), lambda: self.now_s)

    def sign(self, key=FIRST, kid="1", algorithm="ES256", **changes):
        claims = {"iss": self.issuer, "aud": "mail", "exp": time.time() + 600}
        claims |= {"email": ALICE.name, "email_verified": True, **changes}
        present = {name: value for name, value in claims.items() if value is not None}
        header = {"kid": kid} if kid else None
        return jwt.encode(present, bind_key(key, algorithm), algorithm, header)

    async def log_in(self, token):
        return await self.backend.authenticate(AuthenticationRequest("", token))


@pytest.fixture
async def provider():
    """Yield a running provider."""
    scripted = ScriptedProvider()
    async with RawTestServer(scripted.serve, host="127.0.0.1") as server:
        scripted.issuer = f"http://127.0.0.1:{server.port}"
        scripted.configure()
        yield scripted
        await scripted.backend.close()


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"exp": time.time() - 1}, "has expired"),
        ({"exp": None}, "lacks one of the claims"),
        ({"exp": "never"}, "not a valid signed JWT"),
        ({"exp": float("nan")}, "not a valid signed JWT"),
        ({"nbf": time.time() + 86_400}, "not valid yet"),
        ({"aud": "wiki"}, "another audience"),
        ({"aud": None}, "lacks one of the claims"),
        ({"iss": "https://other.example.org"}, "another issuer"),
        ({"email_verified": False}, "email_verified"),
        ({"email_verified": "false"}, "email_verified"),
        ({"email_verified": None}, "email_verified"),
        ({"email": ["alice@example.org"]}, "not a name"),
        ({"email": "alice\n@example.org"}, "not a name"),
        ({"cnf": {"jkt": "x"}}, "bound to a key"),
        ({"key": SECOND}, "none of the provider's keys"),
        ({"key": None, "algorithm": "none"}, "algorithm"),
        ({"key": "s" * 32, "algorithm": "HS256"}, "algorithm"),
    ],
)
async def test_an_invalid_token_is_rejected(provider, caplog, changes, reason):
    """Each requirement is enforced, and the log gives the reason without the token."""
    caplog.set_level(logging.INFO, "mailraft")
    token = provider.sign(**changes)
    assert await provider.log_in(token) is Refusal.REJECTED
    assert reason in caplog.text
    assert token.split(".")[1] not in caplog.text


async def test_the_verdict_has_the_expiry_of_the_token(provider):
    """A push subscription must end with its token."""
    expiry_s = int(time.time()) + 600
    assert (await provider.log_in(provider.sign(exp=expiry_s))).expire_time_ms == expiry_s * 1000


async def test_malformed_tokens_cause_no_fetch(provider):
    """Text that is not a JWT is rejected without contacting the provider."""
    nested = jwt.utils.base64url_encode(b"[" * 10_000).decode()
    for token in ("opaque", "a.b.c", "ü.ü.ü", "e30.e30.", f"{nested}.e30.", f"e30.{nested}."):
        assert await provider.log_in(token) is Refusal.REJECTED
    assert provider.fetches == 0


@pytest.mark.filterwarnings("ignore:The RSA key is")
async def test_a_short_rsa_key_is_not_used(provider):
    """A signature with an RSA key below 2,048 bits is rejected (RFC 7518 section 3.3)."""
    weak = rsa.generate_private_key(65537, 2040)  # noqa: S505
    provider.keys.append({**RSAAlgorithm.to_jwk(weak.public_key(), as_dict=True), "kid": "weak"})
    assert await provider.log_in(provider.sign(weak, "weak", "RS256")) is Refusal.REJECTED
    assert await provider.log_in(provider.sign()) == ALICE


async def test_variations_among_providers(provider):
    """Other key types, scope claims and name claims work, and unusable keys are passed over."""
    strong, edwards = rsa.generate_private_key(65537, 2048), ed25519.Ed25519PrivateKey.generate()
    provider.keys += [
        *("junk", {"kty": "RSA"}, {"kty": "oct", "k": "c2VjcmV0"}, {}),
        {**publish(SECOND, "2"), "use": "enc"},
        RSAAlgorithm.to_jwk(strong.public_key(), as_dict=True),
        OKPAlgorithm.to_jwk(edwards.public_key(), as_dict=True),
    ]
    for token in (
        provider.sign(strong, None, "RS256"),
        provider.sign(edwards, None, "EdDSA"),
        provider.sign(aud=["wiki", "mail"], email_verified="true", iat=time.time() + 30),
    ):
        assert await provider.log_in(token) == ALICE
    assert await provider.log_in(provider.sign(SECOND, "2")) is Refusal.REJECTED
    provider.configure(scope="imap smtp", name_claim="upn", jwks_url=f"{provider.issuer}/keys")
    for claims in ({"scope": "smtp openid imap"}, {"scp": ["imap", "smtp"]}):
        token = provider.sign(upn="bob", email_verified=None, **claims)
        assert await provider.log_in(token) == Accepted("bob", expire_time_ms=ANY)
    for claims in ({"scope": "imap smtps"}, {"scope": {"imap": 1, "smtp": 1}}, {}):
        assert await provider.log_in(provider.sign(upn="bob", **claims)) is Refusal.REJECTED
    assert provider.fetches == 1


async def test_fetches_are_shared_and_rate_limited(provider):
    """A new key is fetched on demand, but unknown key ids cannot flood the provider."""
    tokens = [provider.sign(SECOND, str(number)) for number in range(2, 50)]
    assert set(await asyncio.gather(*map(provider.log_in, tokens))) == {Refusal.REJECTED}
    provider.keys.append(publish(SECOND, "2"))
    assert await provider.log_in(tokens[0]) is Refusal.REJECTED
    assert provider.fetches == 1
    provider.now_s += oauth_keys.FETCH_INTERVAL_S
    assert await provider.log_in(provider.sign()) == ALICE
    assert provider.fetches == 1
    assert await provider.log_in(tokens[0]) == ALICE
    del provider.keys[0]
    provider.now_s += oauth_keys.REFRESH_AFTER_S + 1
    assert await provider.log_in(provider.sign()) is Refusal.REJECTED
    assert provider.fetches == 3


async def test_cached_keys_bridge_an_outage(provider):
    """Known keys work for a day without waiting, and other tokens fail only temporarily."""

    async def fail():
        return web.Response(status=503)

    assert await provider.log_in(provider.sign()) == ALICE
    provider.respond, provider.now_s = fail, oauth_keys.REFRESH_AFTER_S + 1
    assert await provider.log_in(provider.sign()) == ALICE
    with pytest.raises(BackendUnavailableError, match="503"):
        await provider.log_in(provider.sign(SECOND, "2"))
    provider.now_s = oauth_keys.CACHE_MAX_AGE_S + 1
    with pytest.raises(BackendUnavailableError, match="503"):
        await provider.log_in(provider.sign())
    provider.respond, provider.now_s = None, provider.now_s + oauth_keys.FETCH_INTERVAL_S
    assert await provider.log_in(provider.sign()) == ALICE


@pytest.mark.parametrize(
    ("response", "reason"),
    [
        ({"status": 302, "headers": {"Location": "/keys"}}, "responded with 302"),
        ({"text": "<html>"}, "not a JSON object"),
        ({"text": " " * (oauth_keys.RESPONSE_MAX_BYTES + 1)}, "too large"),
        ({"text": '{"issuer": "https://other.example.org"}'}, "names its issuer"),
        (None, "no response within"),
    ],
    ids=["redirect", "html", "large", "issuer", "silence"],
)
async def test_a_broken_provider_is_a_temporary_failure(provider, response, reason):
    """A response that cannot be used is reported with its cause."""
    finished = asyncio.Event()

    async def respond():
        if response is None:
            await finished.wait()
        return web.Response(**response or {})

    provider.respond = respond
    provider.configure(timeout_s=30 if response else 0.05)
    for call in (provider.log_in(provider.sign()), provider.backend.check()):
        with pytest.raises(BackendUnavailableError, match=reason):
            await call
    finished.set()


def test_only_a_loopback_provider_bypasses_the_proxy():
    """A proxy could not reach it, but must be used for every other one."""
    for host in ("127.0.0.1:80", "[::1]", "localhost"):
        assert oauth_keys._is_loopback(f"http://{host}/keys")
    for host in ("192.0.2.1", "[2001:db8::1]", "localhost.example.org", ""):
        assert not oauth_keys._is_loopback(f"https://{host}/keys")


async def test_keys_are_fetched_only_over_verified_tls(tmp_path):
    """An unknown CA is rejected, and so is a discovery document that points to plain HTTP."""
    authority.ensure(tmp_path, [("idp", Role.NODE)], hosts=["127.0.0.1"])
    authority.ensure(tmp_path / "other", [])
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(tmp_path / "idp.pem", tmp_path / "idp.key")
    scripted = ScriptedProvider()
    server = RawTestServer(scripted.serve, host="127.0.0.1")
    await server.start_server(ssl=context)
    async with server:
        scripted.issuer = f"https://127.0.0.1:{server.port}"
        table = {"issuer": scripted.issuer, "audiences": ["mail"], "ca_file": tmp_path / "ca.pem"}
        table["timeout_s"] = 30
        await build_backend("oauth", table).check()
        with pytest.raises(BackendUnavailableError, match="CERTIFICATE_VERIFY_FAILED"):
            await build_backend("oauth", table | {"ca_file": tmp_path / "other/ca.pem"}).check()
        scripted.discovery["jwks_uri"] = f"http://127.0.0.1:{server.port}/keys"
        with pytest.raises(BackendUnavailableError, match="not an https URL"):
            await build_backend("oauth", table).check()


@pytest.mark.parametrize(
    ("required", "claims", "reason"),
    [
        ({"hd": "example.org"}, {"hd": "example.org"}, ""),
        ({"hd": "example.org"}, {}, "lacks the required claim hd"),
        ({"hd": "example.org"}, {"hd": "my.example.org"}, "none of the values"),
        ({"hd": "example.org", "groups": "mail"}, {"hd": "example.org"}, "claim groups"),
        ({"groups": ["mail", "staff"]}, {"groups": [{}, "wiki", "staff"]}, ""),
        ({"groups": "mail"}, {"groups": "no mail"}, "none of the values"),
        ({"groups": "mail"}, {"groups": {"mail": False}}, "none of the values"),
        ({"groups": "mail"}, {"groups": []}, "none of the values"),
        ({"groups": "mail"}, {"_claim_names": {"groups": "src1"}}, "too many groups"),
        ({"groups": "mail"}, {"hasgroups": True}, "too many groups"),
        ({"roles": "mail"}, {"_claim_names": {"groups": "src1"}, "roles": ["mail"]}, ""),
        ({"realm": {"roles": "mail"}}, {"realm": {"roles": ["mail"]}}, ""),
        ({"realm.roles": "mail"}, {"realm": "mail"}, "lacks"),
        ({"https://a.example/app.plan": 2}, {"https://a.example/app": {"plan": 2}}, ""),
        ({"staff": True}, {"staff": "true"}, ""),
        ({"staff": True}, {"staff": 1}, "none of the values"),
        ({"guest": False}, {"guest": False}, ""),
    ],
)
async def test_required_claims(provider, caplog, required, claims, reason):
    """Each claim of the setting needs one of its values."""
    caplog.set_level(logging.INFO, "mailraft")
    table = {"issuer": provider.issuer, "audiences": ["mail"], "required_claims": required}
    provider.backend = build_backend("oauth", table)
    assert await provider.log_in(provider.sign(**claims)) == (Refusal.REJECTED if reason else ALICE)
    assert reason in caplog.text


@pytest.mark.slow
async def test_every_protocol_requires_the_claim_of_a_large_token(provider, tmp_path, monkeypatch):
    """A token of nearly 25 KiB is accepted everywhere, but only with the required group."""
    monkeypatch.setattr("mailraft.gateway.auth.throttle.FAILURE_DELAY_MAX_S", 0)
    provider.configure(required_claims={"groups": ["mail"]})
    others = [f"{number:036}" for number in range(480)]
    member = provider.sign(groups=[*others, "mail"])
    stranger = provider.sign(groups=others)
    logins = LoginOptions([provider.backend])
    async with (
        run_jmap_site(tmp_path, logins=logins) as site,
        run_login_gateway(site.api.connect("gateway"), logins) as gateway,
    ):
        await site.store.create_account(ALICE.name)
        for token, result, status in ((member, "ok", 200), (stranger, "failed", 401)):
            for protocol in PROTOCOLS:
                response = f"n,,\1auth=Bearer {token}\1\1"
                assert await gateway.authenticate(protocol, "OAUTHBEARER", response) == result
            fields = {"Authorization": f"Bearer {token}"}
            async with site.http.get(f"{site.url}/.well-known/jmap", headers=fields) as reply:
                assert reply.status == status
        service = site.api.connect(via="gateway")
        await service.log_in(token=member)
        with pytest.raises(errors.LoginFailedError):
            await service.log_in(token=stranger)


async def test_each_issuer_has_its_own_keys(provider):
    """The tokens of an additional issuer are accepted, but no issuer can sign for another."""
    other = ScriptedProvider()
    other.keys = [publish(SECOND, "1")]
    async with RawTestServer(other.serve, host="127.0.0.1") as server:
        other.issuer = f"http://127.0.0.1:{server.port}"
        provider.configure(additional_issuers=[other.issuer], jwks_url=f"{provider.issuer}/keys")
        for token in (provider.sign(FIRST), other.sign(SECOND)):
            assert await provider.log_in(token) == ALICE
        for token in (provider.sign(SECOND), other.sign(FIRST)):
            assert await provider.log_in(token) is Refusal.REJECTED
