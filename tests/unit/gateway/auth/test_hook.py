"""The HTTP hook against a real server, over every protocol."""

from __future__ import annotations

import asyncio
import gzip
import ssl
from contextlib import asynccontextmanager

import pytest
from aiohttp import web

from imap_gateway import PASSWORD
from login_gateway import PROTOCOLS, run_login_gateway
from login_hook import HOOK_PASSWORD, SHARED_SECRET, run_hook
from mailraft.gateway.auth import throttle
from mailraft.gateway.auth.authenticator import AuthenticationRequest, BackendUnavailableError
from mailraft.gateway.auth.hook import RESPONSE_MAX_BYTES, HookAuthenticator
from mailraft.gateway.auth.logins import LoginOptions

REQUEST = AuthenticationRequest("carol", HOOK_PASSWORD, "192.0.2.1", "imap")
ACCEPTED = b'{"result": "accepted", "user": "carol"}'


@asynccontextmanager
async def closing(backend):
    """Yield a back end, and close it afterwards."""
    try:
        yield backend
    finally:
        await backend.close()


@pytest.mark.slow
async def test_logins_over_every_protocol(store, hook, monkeypatch):
    """Only the right password is accepted, and an outage is temporary and is not throttled."""
    async with run_login_gateway(store, LoginOptions([hook.create_backend(), "store"])) as gateway:
        for protocol in PROTOCOLS:
            hook.requests.clear()
            assert await gateway.log_in(protocol, "carol", HOOK_PASSWORD) == "ok"
            assert hook.requests[0] == {
                "operation": "authenticate",
                "user": "carol",
                "password": HOOK_PASSWORD,
                "client_address": "127.0.0.1",
                "protocol": protocol,
            }
            for name, password in (("carol", "wrong"), ("carol", ""), ("nobody", HOOK_PASSWORD)):
                assert await gateway.log_in(protocol, name, password) == "failed"
        await hook.stop()
        # One more counted failure would now throttle the address.
        monkeypatch.setattr(throttle, "FAILURES_PER_NETWORK_MAX", 3 * len(PROTOCOLS) + 1)
        for protocol in PROTOCOLS:
            assert await gateway.log_in(protocol, "carol", HOOK_PASSWORD) == "temporary"
            assert gateway.attempts[-1].outcome == "unavailable"
            assert await gateway.log_in(protocol, "alice", PASSWORD) == "ok"
        await hook.start()
        assert await gateway.log_in("imap", "carol", HOOK_PASSWORD) == "ok"
    counts = {
        outcome: gateway.registry.get_sample_value(
            "mailraft_gateway_login_backend_requests_total",
            {"backend": "hook", "operation": "login", "outcome": outcome},
        )
        for outcome in ("accepted", "rejected", "unknown_user", "unavailable")
    }
    n = len(PROTOCOLS)
    assert counts == {"accepted": n + 1, "rejected": n, "unknown_user": n, "unavailable": 2 * n}


@pytest.mark.parametrize(
    ("response", "reason"),
    [
        ({"status": 500, "body": ACCEPTED}, "status 500"),
        ({"status": 404}, "status 404"),
        ({"status": 307, "headers": {"Location": "/elsewhere"}}, "status 307"),
        ({"body": b"<html>"}, "not a JSON object"),
        ({"body": b"[" * 10_000}, "not a JSON object"),
        ({"body": gzip.compress(ACCEPTED), "headers": {"Content-Encoding": "gzip"}}, "not a JSON"),
        ({"body": b'{"result": true}'}, '"result" is not'),
        ({"body": b'{"result": "accepted", "user": 7}'}, '"user" is missing'),
        ({"body": ACCEPTED + b" " * RESPONSE_MAX_BYTES}, "exceeds"),
    ],
)
async def test_an_invalid_response_is_no_verdict(hook, response, reason):
    """Anything but a valid verdict is a temporary failure, and a redirect is not followed."""

    async def respond(_):
        return web.Response(**response)

    hook.respond = respond
    async with closing(hook.create_backend()) as backend:
        with pytest.raises(BackendUnavailableError, match=reason):
            await backend.authenticate(REQUEST)
    assert len(hook.requests) == 1


async def test_a_malformed_response_is_not_quoted(hook):
    """The error of the HTTP client could contain a secret."""

    async def respond(request):
        request.transport.write(b"secret text\r\n\r\n")
        request.transport.close()
        return web.Response()

    hook.respond = respond
    async with closing(hook.create_backend()) as backend:
        with pytest.raises(BackendUnavailableError, match=r"^the request failed: \w+$"):
            await backend.authenticate(REQUEST)


async def test_a_silent_server_times_out(hook):
    """A request ends after the timeout."""
    hook.respond = lambda _: asyncio.Event().wait()
    async with closing(hook.create_backend(timeout_s=0.05)) as backend:
        with pytest.raises(BackendUnavailableError, match="no response within"):
            await backend.authenticate(REQUEST)


async def test_a_closed_connection_is_retried_once(hook):
    """A connection that the server closes instead of responding does not fail the login."""

    async def close_once(request):
        hook.respond = None
        request.transport.close()
        return web.Response()

    hook.respond = close_once
    async with closing(hook.create_backend()) as backend:
        assert (await backend.authenticate(REQUEST)).name == "Carol"


async def test_check_reports_a_wrong_secret(hook):
    """The check needs no user's password, and fails unless the hook accepts the shared secret."""
    async with closing(hook.create_backend()) as backend:
        await backend.check()
    async with closing(HookAuthenticator(hook.url, SHARED_SECRET + "x")) as backend:
        with pytest.raises(BackendUnavailableError, match=r"status 401.*secret_file"):
            await backend.check()


async def test_the_certificate_is_verified(tmp_path):
    """No password is sent to a server whose certificate is not trusted."""
    certificate, key = tmp_path / "hook.pem", tmp_path / "hook.key"
    openssl = await asyncio.create_subprocess_exec(
        *("openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", "-subj", "/CN=hook"),
        *("-addext", "subjectAltName=IP:127.0.0.1", "-out", certificate, "-keyout", key),
    )
    assert await openssl.wait() == 0
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificate, key)
    async with run_hook(tls) as hook:
        async with closing(hook.create_backend()) as backend:
            with pytest.raises(BackendUnavailableError, match="CERTIFICATE_VERIFY_FAILED"):
                await backend.authenticate(REQUEST)
        assert not hook.requests
        trusting = hook.create_backend(tls=ssl.create_default_context(cafile=certificate))
        async with closing(trusting) as backend:
            assert (await backend.authenticate(REQUEST)).name == "Carol"
