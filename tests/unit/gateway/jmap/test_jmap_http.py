"""Logins, origins, downloads and push streams are closed by default."""

from __future__ import annotations

import asyncio
from base64 import b64encode
from contextlib import closing
from dataclasses import replace
from ipaddress import ip_network

import aiohttp
import pytest

from host_certificates import create_unverified_context, write_certificate
from jmap_site import (
    OPTIONS,
    WEBMAIL_ORIGIN,
    CommonPassword,
    TokenTable,
    format_basic,
    make_message,
    read_event,
)
from mailraft.gateway.auth.authenticator import SecretKind
from mailraft.gateway.auth.logins import LoginOptions
from mailraft.gateway.auth.throttle import LoginThrottle
from mailraft.gateway.common.tls import ServerTls
from mailraft.gateway.jmap import logins
from mailraft.gateway.jmap.push import streams
from mailraft.gateway.jmap.settings import WELL_KNOWN_PATH
from mailraft.gateway.listeners.proxy import ProxyPolicy
from mailraft.passwords.hashes import hash_password
from mailraft.v1 import session_pb2

pytestmark = pytest.mark.asyncio(loop_scope="module")
EVENTS = "/jmap/events?types=*&closeafter=no&ping=0"


@pytest.fixture(autouse=True)
def fail_logins_at_once(monkeypatch):
    """Remove the delay after a wrong password."""
    monkeypatch.setattr(LoginThrottle, "get_delay_s", lambda *_: 0)


async def _use_new_gateway(site, user, **options):
    gateway = await site.api.start_gateway(
        **{"jmap": OPTIONS, "logins": LoginOptions([CommonPassword()]), **options}
    )
    user.url = f"http://{site.api.addresses['jmap']}"
    return gateway


async def test_every_resource_needs_credentials(site):
    """A request without usable credentials gets a challenge."""
    resources = [("POST", "/jmap/api"), ("POST", "/jmap/upload/a"), ("GET", "/jmap/download/a/b/c")]
    for method, path in [*resources, ("GET", WELL_KNOWN_PATH), ("GET", EVENTS)]:
        for fields in ({}, {"Authorization": "Basic ?"}, {"Authorization": "Bearer x"}):
            async with site.http.request(method, site.url + path, headers=fields) as response:
                assert response.status == 401
                assert response.headers["WWW-Authenticate"].startswith("Basic ")


async def test_a_cached_login_does_not_let_guesses_evade_the_throttle(site, user):
    """Requests share one login, but the right password is throttled with the wrong ones."""
    attempts = []
    await _use_new_gateway(site, user, audit=attempts.append)
    await user.connect()
    for malformed in ("Bearer x", user.authorization.replace(" ", " !")):
        assert (await user.fetch("GET", WELL_KNOWN_PATH, headers={"Authorization": malformed}))[
            0
        ] == 401
    assert (await user.fetch("GET", WELL_KNOWN_PATH))[0] == 200
    assert [each.outcome for each in attempts] == ["ok"]
    status = 401
    while status == 401:
        guess = {"Authorization": format_basic(user.name, f"guess {len(attempts)}")}
        status, _ = await user.fetch("GET", WELL_KNOWN_PATH, headers=guess)
    assert status == 429
    assert (await user.fetch("GET", WELL_KNOWN_PATH))[0] == 429


async def test_a_user_at_the_limit_loses_the_login_that_was_used_least_recently(
    site, user, monkeypatch
):
    """A login with an open stream is never ended, and does not count."""
    monkeypatch.setattr(logins, "LOGINS_PER_USER_MAX", 2)
    attempts = []
    tokens = TokenTable(dict.fromkeys("abcd", user.name))
    await _use_new_gateway(site, user, logins=LoginOptions([tokens]), audit=attempts.append)

    async def is_verified_again(token):
        count = len(attempts)
        fields = {"Authorization": f"Bearer {token}"}
        assert (await user.fetch("GET", WELL_KNOWN_PATH, headers=fields))[0] == 200
        return len(attempts) > count

    user.authorization = "Bearer d"
    async with user.open("GET", EVENTS):
        verified = [each for each in "abacadb" if await is_verified_again(each)]
    assert verified == ["a", "b", "c", "b"]


async def test_only_listed_origins_are_served(user):
    """Neither the preflight nor the request of another origin succeeds."""
    for method in ("OPTIONS", "GET"):
        async with user.open(method, WELL_KNOWN_PATH, {"Origin": WEBMAIL_ORIGIN}) as response:
            assert response.status == 200
            assert response.headers["Access-Control-Allow-Origin"] == WEBMAIL_ORIGIN
        async with user.open(method, WELL_KNOWN_PATH, {"Origin": "https://other.test"}) as response:
            assert response.status == 403
            assert "Access-Control-Allow-Origin" not in response.headers


async def test_a_download_cannot_run_as_a_page(user):
    """HTML is a sandboxed attachment, and neither its name nor its type can add a field."""
    path = f"/jmap/download/{user.account_id}/{await user.upload(b'<script>')}/a%22%0D%0A.html"
    async with user.open("GET", f"{path}?type=text/html") as response:
        assert response.headers["Content-Type"] == "text/html"
        assert response.headers["Content-Disposition"].startswith("attachment;")
        assert response.headers["X-Content-Type-Options"] == "nosniff"
        assert response.headers["Content-Security-Policy"].endswith("sandbox")
    assert (await user.fetch("GET", f"{path}?type=a/b%0D%0ASet-Cookie:x"))[0] == 400


async def test_a_login_needs_tls_at_the_gateway_or_at_a_trusted_proxy(site, user, tmp_path):
    """X-Forwarded-For counts only if a trusted proxy has appended it."""
    tls = ServerTls(*write_certificate(tmp_path, "localhost"))
    options = replace(OPTIONS, plain_login=False, tls_address="127.0.0.1:0")
    forwarded = {"X-Forwarded-For": "192.0.2.1, 192.0.2.7"}
    await _use_new_gateway(site, user, jmap=options, tls=tls)
    assert (await user.fetch("GET", WELL_KNOWN_PATH, headers=forwarded))[0] == 403
    user.url = f"https://{site.api.addresses['jmaps']}"
    _, session = await user.fetch("GET", WELL_KNOWN_PATH, ssl=create_unverified_context())
    assert session["apiUrl"] == f"{user.url}/jmap/api"
    attempts = []
    options = replace(options, trusted_proxies=[ip_network("127.0.0.1")])
    await _use_new_gateway(site, user, jmap=options, audit=attempts.append)
    assert (await user.fetch("GET", WELL_KNOWN_PATH, headers=forwarded))[0] == 200
    assert [each.peer for each in attempts] == ["192.0.2.7"]


async def test_the_proxy_protocol_names_the_client(site, user, tmp_path):
    """Both listeners require the header from a load balancer, and a login still needs TLS."""
    attempts = []
    await _use_new_gateway(
        site,
        user,
        jmap=replace(OPTIONS, plain_login=False, tls_address="127.0.0.1:0"),
        tls=ServerTls(*write_certificate(tmp_path, "localhost")),
        proxy=ProxyPolicy([ip_network("127.0.0.1")], ("jmap", "jmaps")),
        audit=attempts.append,
    )
    fields = f"Host: localhost\r\nAuthorization: {user.authorization}\r\nConnection: close\r\n"
    for listener, status in (("jmap", b"403"), ("jmaps", b"200")):
        host, _, port = site.api.addresses[listener].rpartition(":")
        reader, writer = await asyncio.open_connection(host, port)
        with closing(writer):
            writer.write(b"PROXY TCP4 192.0.2.7 192.0.2.1 50000 443\r\n")
            if listener == "jmaps":
                await writer.start_tls(create_unverified_context())
            writer.write(f"GET {WELL_KNOWN_PATH} HTTP/1.1\r\n{fields}\r\n".encode())
            assert (await reader.read()).split()[1] == status
    with pytest.raises(aiohttp.ClientError):
        await user.read_session()
    assert [(each.peer, each.outcome) for each in attempts] == [("192.0.2.7", "ok")]


async def test_changes_are_pushed_with_the_states_of_get(site, user):
    """A stream covers shared accounts, and Last-Event-ID reveals a missed change."""
    owner = await site.add_user()
    await site.share(owner.name, user.name, "lr")
    await user.read_session()
    async with user.open("GET", EVENTS) as stream:
        await site.store.deliver(make_message("one"), [owner.name])
        event = await read_event(stream)
    [(user.account_id, states)] = event["data"]["changed"].items()
    assert states.pop("EmailDelivery")
    assert states == {each: await user.read_state(each) for each in ("Email", "Mailbox", "Thread")}
    await site.store.deliver(make_message("missed"), [owner.name])
    path = "/jmap/events?types=Email&closeafter=state&ping=0"
    async with user.open("GET", path, {"Last-Event-ID": event["id"]}) as stream:
        changed = (await read_event(stream))["data"]["changed"]
        assert changed[owner.account_id] == {"Email": await user.read_state("Email")}
        assert await stream.read() == b""


async def test_a_stream_is_pinged_and_ends_when_its_gateway_stops(site, user, monkeypatch):
    """An open stream does not use up the grace period of a shutdown."""
    monkeypatch.setattr(streams, "_PING_MAX_S", 0.01)
    gateway = await _use_new_gateway(site, user)
    async with user.open("GET", "/jmap/events?ping=30") as stream:
        assert await read_event(stream) == {"event": "ping", "data": {"interval": 0.01}}
        await site.api.stop_gateway(gateway, grace_s=3_600)
        assert b"state" not in await stream.read()


@pytest.mark.parametrize("cause", ["password", "disabled", "kick"])
async def test_a_revoked_login_loses_its_stream(site, user, cause):
    """A stream ends with its session, and only a kicked user can log in again."""
    await _use_new_gateway(site, user, logins=LoginOptions())
    async with user.open("GET", EVENTS) as stream:
        if cause == "password":
            await site.store.set_password(user.name, hash_password("another password"))
        elif cause == "disabled":
            await site.store.disable_account(user.name)
        else:
            ended = await site.query_sessions(user.name, session_pb2.SESSION_ACTION_KICK)
            assert {each.protocol for each in ended} == {"jmap"}
        with pytest.raises(aiohttp.ClientError):
            await stream.read()
    assert (await user.fetch("GET", WELL_KNOWN_PATH))[0] == (200 if cause == "kick" else 401)


async def test_an_expired_token_loses_its_stream(site, user, monkeypatch):
    """A stream verifies its credentials again, because no watch reports their expiry."""
    monkeypatch.setattr(logins, "EXTERNAL_VALID_S", 0)
    monkeypatch.setattr(streams, "CHECK_INTERVAL_S", 0.02)
    tokens = TokenTable({"abc": user.name})
    await _use_new_gateway(site, user, logins=LoginOptions([tokens]))
    user.authorization = "Bearer abc"
    async with user.open("GET", EVENTS) as stream:
        assert stream.status == 200
        tokens.users.clear()
        with pytest.raises(aiohttp.ClientError):
            await stream.read()
    assert (await user.fetch("GET", WELL_KNOWN_PATH))[0] == 401


async def test_a_password_that_moves_to_the_store_can_be_revoked(site, user, monkeypatch):
    """A session that a directory began is verified again, although the store has accepted it."""
    monkeypatch.setattr(logins, "EXTERNAL_VALID_S", 0)
    directory = TokenTable({"in both places": user.name})
    directory.secret_kind = SecretKind.PASSWORD
    await _use_new_gateway(site, user, logins=LoginOptions(["store", directory]))
    user.authorization = "Basic " + b64encode(f"{user.name}:in both places".encode()).decode()
    assert (await user.fetch("GET", WELL_KNOWN_PATH))[0] == 200
    directory.users.clear()
    for password, status in (("in both places", 200), ("another password", 401)):
        await site.store.set_password(user.name, hash_password(password))
        assert (await user.fetch("GET", WELL_KNOWN_PATH))[0] == status


async def test_downloads_support_ranges_and_head(user):
    """An upload, a part of a message and a part of an upload follow RFC 9110 section 14."""
    content = b"0123456789"
    raw = b"Content-Transfer-Encoding: base64\r\n\r\nMDEyMzQ1Njc4OQ==\r\n"
    [part] = (await user.get("Email", await user.store(raw)))["textBody"]
    for blob_id in await user.upload(content), part["blobId"], f"{await user.upload(raw)}_1":
        path = f"/jmap/download/{user.account_id}/{blob_id}/f"
        async with user.open("HEAD", path, {"Range": "bytes=0-1"}) as response:
            assert (response.status, response.content_length) == (200, 10)
            etag = response.headers["ETag"]
        for fields, expected in [
            ({"Range": "bytes=2-4", "If-Range": etag}, (206, "bytes 2-4/10", b"234")),
            ({"Range": "bytes=8-99"}, (206, "bytes 8-9/10", b"89")),
            ({"Range": "bytes=7-"}, (206, "bytes 7-9/10", b"789")),
            ({"Range": "bytes=-2"}, (206, "bytes 8-9/10", b"89")),
            ({"Range": "bytes=2-4", "If-Range": '"other"'}, (200, None, content)),
            ({"Range": "bytes=4-2"}, (200, None, content)),
            ({"Range": "bytes=0-1,4-5"}, (200, None, content)),
        ]:
            async with user.open("GET", path, fields) as response:
                content_range = response.headers.get("Content-Range")
                assert (response.status, content_range, await response.read()) == expected
        async with user.open("GET", path, {"Range": "bytes=10-"}) as response:
            assert (response.status, response.headers["Content-Range"]) == (416, "bytes */10")
    async with user.open("HEAD", f"/jmap/download/{user.account_id}/Mvvv/f") as response:
        assert response.status == 404


@pytest.mark.parametrize("size", [2_000, 600_000])
async def test_an_api_response_is_compressed_if_the_client_accepts_gzip(user, size):
    """This applies to a response in memory and to one in a spool."""
    call = ["Core/echo", {"text": "a" * size}, "0"]
    body = {"using": ["urn:ietf:params:jmap:core"], "methodCalls": [call]}
    for codings, expected in ("br, gzip;q=0.5", "gzip"), ("gzip;q=0", None), ("identity", None):
        fields = {"Accept-Encoding": codings}
        async with user.open("POST", "/jmap/api", fields, json=body) as response:
            assert response.headers.get("Content-Encoding") == expected
            assert (await response.json())["methodResponses"] == [call]
