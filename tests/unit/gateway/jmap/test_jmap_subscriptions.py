"""A push subscription reaches only a listed service, and ends with its credential."""

from __future__ import annotations

import asyncio
import base64
import json
import time
from dataclasses import replace
from datetime import datetime
from functools import partial
from types import SimpleNamespace

import jwt
import pytest
import pytest_asyncio
from aiohttp import web
from cryptography.hazmat.primitives.asymmetric import ec

from host_certificates import write_certificate
from jmap_site import (
    OPTIONS,
    PASSWORD,
    CommonPassword,
    TokenTable,
    format_basic,
    make_message,
    run_jmap_site,
)
from jwt_keys import bind_key
from mailraft.accounts.domains.table import DomainTable
from mailraft.accounts.renaming.account import rename_account
from mailraft.client import PutDocument
from mailraft.gateway.auth.logins import LoginOptions
from mailraft.gateway.jmap.core import limits
from mailraft.gateway.jmap.push import claims, runner
from mailraft.gateway.jmap.subscriptions import records, sender, vapid
from mailraft.gateway.jmap.subscriptions.services import find_service, normalize_service
from mailraft.passwords.hashes import hash_password
from mailraft.wire import documents
from mailraft.wire.data_kinds import Treatment
from push_service import PushDevice, run_push_service
from three_nodes import wait_until

pytestmark = pytest.mark.asyncio(loop_scope="module")
KIND = "PushSubscription"
DAY_S = 86_400


class ExpiringTokens(TokenTable):
    """A back end whose tokens expire at `expire_time_ms`."""

    expire_time_ms = 0

    async def authenticate(self, request):
        """Add the expiry to the verdict."""
        return (await super().authenticate(request))._replace(expire_time_ms=self.expire_time_ms)


TOKENS = ExpiringTokens({})


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def services(tmp_path_factory):
    """Two push services that gateways list, and one that they do not."""
    files = write_certificate(tmp_path_factory.mktemp("push"), "localhost", "localhost")
    run = partial(run_push_service, *files)
    async with run() as first, run() as second, run() as unlisted:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("SSL_CERT_FILE", str(files[0]))
            patch.setattr(claims, "PAUSE_S", 0.01)
            patch.setattr(claims, "BACKOFF_MIN_S", 0.01)
            patch.setattr(sender, "REQUEST_TIMEOUT_S", 3_600)
            patch.setattr(sender, "REQUESTS_PER_SERVICE_MAX", 3)
            patch.setattr(runner, "POLL_INTERVAL_S", 0.2)
            yield first, second, unlisted


def _build_options(services):
    return {
        "jmap": replace(OPTIONS, push_services=[each.origin for each in services[:2]]),
        "logins": LoginOptions([CommonPassword(), "store", TOKENS], ["root@example.org"]),
    }


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def site(tmp_path_factory, services):
    """The running servers, with subscriptions enabled."""
    async with run_jmap_site(tmp_path_factory.mktemp("jmap"), **_build_options(services)) as each:
        yield each


async def _subscribe(user, service, **values):
    """Return a device whose subscription has been verified."""
    device = PushDevice(service)
    device.subscription_id = (await user.create(KIND, device.describe(**values)))["id"]
    patch = {"verificationCode": (await device.receive())["verificationCode"]}
    assert await user.update(KIND, device.subscription_id, patch) == "ok"
    return device


async def _list_ids(user):
    return [each["id"] for each in (await user.call(f"{KIND}/get"))["list"]]


async def _list_documents(site, name):
    listing = site.store.list_documents(name, records.PREFIX, with_content=True)
    return [each async for each in listing]


async def _deliver(site, name):
    await site.store.deliver(make_message(f"m{time.monotonic_ns()}"), [name])


async def _use_stored_password(site, user, name):
    await site.store.set_password(user.name, hash_password(f"password {name}"), name=name)
    user.authorization = format_basic(user.name, f"password {name}")


async def _wait_until_unserved(site, name):
    """Wait until no gateway can push for an account, after which silence proves something."""
    runners = [each._jmap_server._subscriptions for each in site.api.gateways]
    await wait_until(lambda: all(ref.account_id != name for e in runners for ref in e._tasks))


async def _restart_gateway(site, services):
    await site.api.start_gateway(**_build_options(services))
    site.url = f"http://{site.api.addresses['jmap']}"


def _get_lifetime_s(subscription):
    return datetime.fromisoformat(subscription["expires"]).timestamp() - time.time()


def _respond_with(status, **fields):
    async def respond():
        return web.Response(status=status, headers=fields)

    return respond


async def test_a_verified_subscription_gets_encrypted_and_signed_pushes(site, services, user):
    """Nothing but the code is sent until the client has returned it."""
    device = PushDevice(services[0])
    created = await user.create(KIND, device.describe(types=["Email", "EmailDelivery"]))
    verification = await device.receive()
    assert verification["pushSubscriptionId"] == created["id"]
    assert (await user.get(KIND, created["id"]))["verificationCode"] is None
    assert await user.fail(f"{KIND}/get", properties=["url"]) == "forbidden"
    assert await user.update(KIND, created["id"], {"verificationCode": "é"}) == "invalidProperties"
    await _deliver(site, user.name)
    assert [each.due_time_ms for each in await _list_documents(site, user.name)] == [0]
    patch = {"verificationCode": verification["verificationCode"]}
    assert await user.update(KIND, created["id"], patch) == "ok"
    await _deliver(site, user.name)
    push = await device.inbox.get()
    assert set(device.decrypt(push.body)["changed"][user.account_id]) == {"Email", "EmailDelivery"}
    assert (push.fields["Content-Encoding"], push.fields["TTL"]) == ("aes128gcm", "86400")
    key = (await user.read_session())["capabilities"][limits.VAPID]["applicationServerKey"]
    token, signer = push.fields["Authorization"].removeprefix("vapid t=").split(",k=")
    assert signer == key
    point = base64.urlsafe_b64decode(key + "=")
    public_key = ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), point)
    bound_key = bind_key(public_key, "ES256")
    signed = jwt.decode(token, bound_key, ["ES256"], audience=services[0].origin)
    assert signed["sub"] == "mailto:postmaster@mx"
    assert await user.update(KIND, created["id"], {"types": ["Mailbox"]}) == "ok"
    await user.create("Mailbox", {"name": "New"})
    assert list((await device.receive())["changed"][user.account_id]) == ["Mailbox"]
    assert await user.destroy(KIND, created["id"]) == "ok"
    await _deliver(site, user.name)
    await _wait_until_unserved(site, user.name)
    assert device.inbox.empty()


async def test_the_contact_is_in_the_first_domain(site, services, user):
    """A push service may refuse a contact at a host name that is not public."""
    domains = ["bücher.example", "example.org"]
    gateway = await site.api.start_gateway(domains=domains, **_build_options(services))
    try:
        user.url = f"http://{site.api.addresses['jmap']}"
        device = PushDevice(services[0])
        await user.create(KIND, device.describe())
        push = await device.inbox.get()
    finally:
        await site.api.stop_gateway(gateway)
    token, _ = push.fields["Authorization"].removeprefix("vapid t=").split(",k=")
    signed = jwt.decode(token, options={"verify_signature": False})
    assert signed["sub"] == "mailto:postmaster@xn--bcher-kva.example"


async def test_only_listed_services_are_allowed():
    """No spelling of a URL reaches another host or port."""
    listed = [normalize_service(e) for e in ("https://A.test:443/", "https://*.push.test")]
    for url in ("https://a.test", "https://A.TEST:443/x?y=%2F", "https://b.c.push.test/x"):
        assert find_service(listed, url), url
    others = """
        http://a.test/ https://a.test:444/ https://b.a.test/ https://a.test.b.test/
        https://a.test@b.test/ https://a.test:443@b.test/ https://b.test\\.push.test/
        https://b.test/.push.test https://b.test#.push.test https://b.test?.push.test
        https://push.test/ https://xpush.test/ https://b.push.test:444/ https://%61.test/
    """
    for url in (*others.split(), "https://a.test/\n", "https://a.test/" + "x" * 2_048, ""):
        assert find_service(listed, url) is None, url
    for entry in (
        "*",
        "https://*",
        "https://*.org",
        "https://*.0.1",
        "http://a.test",
        "https://a/b",
    ):
        with pytest.raises(ValueError, match="must"):
            normalize_service(entry)


async def test_invalid_subscriptions_are_refused(site, services, user):
    """None of them is stored or causes a request."""
    device = PushDevice(services[0])
    unlisted = PushDevice(services[2])
    assert (await user.create(KIND, unlisted.describe()))["type"] == "forbidden"
    keys = device.describe()["keys"]
    for values in (
        {"url": device.url.replace("https", "http")},
        {"keys": keys | {"p256dh": "B" + "A" * 86}},
        {"keys": keys | {"auth": "AA"}},
        {"keys": {}},
        {"verificationCode": "mine"},
        {"expires": "2000-01-01T00:00:00Z"},
        {"deviceClientId": "x" * 256},
        {"types": ["x"] * 65},
    ):
        assert (await user.create(KIND, device.describe(**values)))["type"] == "invalidProperties"
    await site.add_user("root@example.org")
    user.authorization = format_basic(f"{user.name}*root@example.org")
    assert (await user.create(KIND, device.describe()))["type"] == "forbidden"
    assert device.inbox.empty()
    assert unlisted.inbox.empty()


async def test_the_subscriptions_of_a_user_are_limited(services, user, monkeypatch):
    """Concurrent creations cannot exceed the count, and deletions do not reset the rate."""
    monkeypatch.setattr(records, "SUBSCRIPTIONS_MAX", 1)
    monkeypatch.setattr(records, "CREATIONS_PER_HOUR_MAX", 2)
    create = partial(user.create, KIND, PushDevice(services[0]).describe())
    for _ in range(2):
        results = await asyncio.gather(create(), create(), create())
        assert [each["type"] for each in results if "id" not in each] == ["overQuota"] * 2
        assert await user.destroy(KIND, *await _list_ids(user)) == "ok"
    assert (await create())["type"] == "rateLimit"


async def test_a_failed_push_is_repeated_without_following_a_redirect(site, services, user):
    """The changes are kept until the service accepts them, and 410 ends the subscription."""
    device = await _subscribe(user, services[0], types=["EmailDelivery"])
    target = PushDevice(services[1])
    services[0].responders[device.path] = _respond_with(307, Location=target.url)
    await _deliver(site, user.name)
    for _ in range(2):
        assert "EmailDelivery" in (await device.receive())["changed"][user.account_id]
    assert target.inbox.empty()
    services[0].responders[device.path] = _respond_with(410)
    await _wait_until_unserved(site, user.name)
    assert not await _list_documents(site, user.name)


async def test_a_service_can_ask_for_a_pause(site, services, user):
    """After 429 with Retry-After, another device gets several pushes and this one none."""
    paused = await _subscribe(user, services[0], types=["Email"])
    other = await _subscribe(user, services[1], types=["Email"])
    services[0].responders[paused.path] = _respond_with(429, **{"Retry-After": "3600"})
    for _ in range(3):
        await _deliver(site, user.name)
        await other.receive()
    await paused.receive()
    assert paused.inbox.empty()


async def test_a_slow_service_or_account_does_not_delay_others(site, services, user):
    """An account gets only some slots of a service, and a service has only its own."""
    released = asyncio.Event()

    async def hang():
        await released.wait()
        return web.Response(status=201)

    async def occupy(client, count):
        device = PushDevice(services[0])
        services[0].responders[device.path] = hang
        for _ in range(3):
            await client.create(KIND, device.describe())
        for _ in range(count):
            await device.receive()

    neighbour = await site.add_user()
    try:
        await occupy(user, 2)
        await _subscribe(neighbour, services[0], types=[])
        await occupy(neighbour, 1)
        device = await _subscribe(neighbour, services[1])
        await _deliver(site, neighbour.name)
        assert "EmailDelivery" in (await device.receive())["changed"][neighbour.account_id]
    finally:
        released.set()


@pytest.mark.parametrize(
    "cause", ["password", "device password", "disabled", "suspended", "recreated"]
)
async def test_a_subscription_ends_with_its_credential(site, services, user, monkeypatch, cause):
    """No later change is pushed, and the URL is erased."""
    await _use_stored_password(site, user, "phone" if cause == "device password" else "")
    device = await _subscribe(user, services[0], types=["Email"])
    if cause == "password":
        await site.store.set_password(user.name, hash_password("another password"))
    elif cause == "device password":
        await site.store.delete_password(user.name, "phone")
    elif cause == "disabled":
        await site.store.disable_account(user.name)
        assert not await _list_documents(site, user.name)
        await site.store.enable_account(user.name)
    elif cause == "suspended":
        monkeypatch.setattr(DomainTable, "is_account_suspended", lambda _, name: name == user.name)
    else:
        await site.store.delete_account(user.name)
        await site.store.create_account(user.name)
    await _deliver(site, user.name)
    await _wait_until_unserved(site, user.name)
    assert not await _list_documents(site, user.name)
    assert device.inbox.empty()


async def test_a_push_that_waits_for_its_turn_is_revoked_too(site, services, user):
    """The credential is checked immediately before the request."""
    await _use_stored_password(site, user, "phone")
    device = await _subscribe(user, services[0], types=["Email"])
    [gateway] = site.api.gateways
    push = gateway._jmap_server._subscriptions._sender
    async with push.take_turn(user.name, device.url), push.take_turn(user.name, device.url):
        await _deliver(site, user.name)
        await wait_until(lambda: user.name in push._slots[services[0].origin]._turns)
        await site.store.delete_password(user.name, "phone")
    await _wait_until_unserved(site, user.name)
    assert device.inbox.empty()


async def test_only_its_own_credential_sees_a_subscription(site, services, user):
    """Each kind of credential has its longest lifetime, and another password does not matter."""
    device = PushDevice(services[0])
    TOKENS.users |= {"first": user.name, "second": user.name}
    TOKENS.expire_time_ms = round(time.time() + DAY_S) * 1000
    await _use_stored_password(site, user, "phone")
    lifetimes = {user.authorization: 7, format_basic(user.name, PASSWORD): 2}
    lifetimes |= {"Bearer first": 1, "Bearer second": 1}
    await _use_stored_password(site, user, "")
    lifetimes[user.authorization] = 7
    ids = []
    for user.authorization, days in lifetimes.items():
        created = await user.create(KIND, device.describe(expires="9999-01-01T00:00:00Z"))
        assert round(_get_lifetime_s(created) / DAY_S) == days
        assert await _list_ids(user) == [created["id"]]
        assert not ids or await user.destroy(KIND, ids[-1]) == "notFound"
        ids.append(created["id"])
    stored = {e.name.removeprefix(records.PREFIX) for e in await _list_documents(site, user.name)}
    assert stored == set(ids)


async def test_a_subscription_ends_when_it_expires(site, services, user, monkeypatch):
    """The gateway's clock suffices, so a token's subscription does not outlive it."""
    device = await _subscribe(user, services[0], types=["Email"])
    [document] = await _list_documents(site, user.name)
    assert document.expire_time_ms
    monkeypatch.setattr(records, "now_ms", lambda: document.expire_time_ms)
    await _deliver(site, user.name)
    await _wait_until_unserved(site, user.name)
    assert device.inbox.empty()


async def test_a_subscription_follows_the_rights_in_shares(site, services, user):
    """A share that has ended is no longer reported."""
    owner = await site.add_user()
    device = await _subscribe(user, services[0], types=["Email"])
    await site.share(owner.name, user.name, "lr")
    assert list((await device.receive())["changed"]) == [owner.account_id]
    await site.share(owner.name, user.name, "")
    await _deliver(site, owner.name)
    await _deliver(site, user.name)
    assert list((await device.receive())["changed"]) == [user.account_id]
    assert await _list_ids(owner) == []


@pytest.mark.slow
async def test_a_rename_ends_a_subscription(site, services, user):
    """The new account has no copy."""
    await _subscribe(user, services[0], types=[])
    await rename_account(site.store, user.name, f"new-{user.name}")
    await _wait_until_unserved(site, user.name)
    assert not await _list_documents(site, f"new-{user.name}")


async def test_a_copy_of_a_subscription_is_void(site, services, user):
    """No operation copies one, and a copy in another incarnation would be deleted unused."""
    assert set(documents.get_kind(records.PREFIX).treatments) == {Treatment.SKIP}
    await _subscribe(user, services[0], types=[])
    [document] = await _list_documents(site, user.name)
    other = await site.add_user()
    copy = PutDocument(document.name, document.content, due_time_ms=1)
    await site.store.write_documents(other.name, [copy])
    assert await _list_ids(other) == []
    assert not await _list_documents(site, other.name)


@pytest.mark.parametrize("has_crashed", [False, True])
async def test_another_gateway_pushes_what_was_missed(
    site, services, user, monkeypatch, has_crashed
):
    """A stop hands a subscription over, and after a crash its claim runs out."""
    if has_crashed:
        monkeypatch.setattr(claims, "CLAIM_S", 0.5)
        monkeypatch.setattr(runner, "_release", lambda _: asyncio.sleep(0))
    key = (await user.read_session())["capabilities"][limits.VAPID]
    device = await _subscribe(user, services[0], types=["EmailDelivery"])
    [gateway] = site.api.gateways
    await wait_until(lambda: any(e._id == device.subscription_id for e in _get_claims(gateway)))
    await site.api.stop_gateway(gateway)
    await _deliver(site, user.name)
    await _restart_gateway(site, services)
    assert "EmailDelivery" in (await device.receive())["changed"][user.account_id]
    user.url = site.url
    assert (await user.read_session())["capabilities"][limits.VAPID] == key


@pytest.mark.parametrize("has_crashed", [False, True])
async def test_a_replacing_message_loses_nothing(site, services, user, monkeypatch, has_crashed):
    """An offline device finds the new mail of both accounts, although the gateway has changed."""
    if has_crashed:
        monkeypatch.setattr(claims, "CLAIM_S", 0.5)
        monkeypatch.setattr(runner, "_release", lambda _: asyncio.sleep(0))
    owner = await site.add_user()
    device = await _subscribe(user, services[0], types=["EmailDelivery"])
    stored = {}

    async def store_until(account_id):
        changed = {}
        while account_id not in changed:
            push = await device.inbox.get()
            changed = device.decrypt(push.body)["changed"]
            stored[push.fields["Topic"]] = changed

    await _deliver(site, owner.name)
    await site.share(owner.name, user.name, "lr")
    await store_until(owner.account_id)
    await site.api.stop_gateway(*site.api.gateways)
    await _restart_gateway(site, services)
    for _ in range(3):
        await _deliver(site, user.name)
        await store_until(user.account_id)
    assert len(stored) <= (2 if has_crashed else 1)
    assert set().union(*stored.values()) == {owner.account_id, user.account_id}


async def test_a_vapid_token_is_reused(site, monkeypatch):
    """It survives a reload of the key, and is renewed when it is old or the clock is set back."""
    push = site.api.gateways[0]._jmap_server._subscriptions._sender
    start_s = time.time()

    async def sign(hours, origin="https://push.test"):
        monkeypatch.setattr(vapid, "time", SimpleNamespace(time=lambda: start_s + hours * 3_600))
        return (await push.load_key()).sign(origin, "mailto:postmaster@example.org")

    assert await sign(0) == await sign(1) != await sign(1, "https://other.test")
    assert len({await sign(hours) for hours in (0, 11, 2)}) == 3


def _get_claims(gateway):
    return gateway._jmap_server._subscriptions._claims


async def test_a_gateway_that_has_lost_its_claim_is_silent(site, services, user):
    """Two gateways never serve one subscription for long."""
    device = await _subscribe(user, services[0], types=["Email"])
    [gateway] = site.api.gateways
    await wait_until(lambda: any(e._id == device.subscription_id for e in _get_claims(gateway)))
    [document] = await _list_documents(site, user.name)
    content = json.dumps(json.loads(document.content) | {"claim": "other"}).encode()
    takeover = PutDocument(document.name, content, due_time_ms=document.due_time_ms)
    await site.store.write_documents(user.name, [takeover])
    await _deliver(site, user.name)
    await _wait_until_unserved(site, user.name)
    assert device.inbox.empty()


async def test_subscriptions_are_off_by_default(site, services, user):
    """Without a list, the session has no key, and nothing can be created."""
    gateway = await site.api.start_gateway(**_build_options(services) | {"jmap": OPTIONS})
    user.url = f"http://{site.api.addresses['jmap']}"
    assert limits.VAPID not in (await user.read_session())["capabilities"]
    assert (await user.create(KIND, PushDevice(services[0]).describe()))["type"] == "forbidden"
    await site.api.stop_gateway(gateway)


@pytest.mark.parametrize(
    ("value", "delay_s"),
    [
        ("600", 600),
        ("Sun, 06 Nov 1994 08:59:37 GMT", 600),
        ("Sunday, 06-Nov-94 08:59:37 GMT", 600),
        ("Sun Nov  6 08:59:37 1994", 600),
        ("Sun, 06 Nov 1994 08:00:00 GMT", 0),
        ("soon", 0),
    ],
)
async def test_retry_after_may_be_a_date(value, delay_s):
    """A date counts from the service's own time if the response has one."""
    fields = {"Retry-After": value, "Date": "Sun, 06 Nov 1994 08:49:37 GMT"}
    assert sender.parse_retry_after_s(fields) == delay_s
    assert sender.parse_retry_after_s({"Retry-After": "Fri, 01 Jan 2100 00:00:00 GMT"}) > 3_600
