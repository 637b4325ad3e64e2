"""Retries and concurrent requests are safe across two web servers."""

from __future__ import annotations

import asyncio
from contextlib import contextmanager
from unittest import mock

import pytest

from mailraft.accounts.administration import aliases
from mailraft.client import AsyncClient, Consistency, errors
from mailraft.web.api import idempotency
from web_site import PASSWORD

pytestmark = pytest.mark.asyncio(loop_scope="module")
KEY = {"Idempotency-Key": "one"}


@contextmanager
def fail_after(method, error=errors.UnavailableError):
    """Make a call of the client fail after the node has applied it."""
    original = getattr(AsyncClient, method)

    async def call(*arguments, **options):
        await original(*arguments, **options)
        raise error

    with mock.patch.object(AsyncClient, method, call):
        yield


async def test_a_response_is_replayed_only_for_the_same_request(site, api, second, domain):
    """Concurrent attempts generate one password, which is not stored in plain text."""
    await site.store.create_account(f"ann@{domain}")
    path, body = f"/accounts/ann@{domain}/device-passwords", {"name": "phone"}
    replies = await asyncio.gather(*(e.send("POST", path, KEY, json=body) for e in (api, second)))
    replay = await second.send("POST", path, KEY, json=body)
    assert (replay.status, replay.headers["Idempotent-Replayed"]) == (201, "true")
    for each in replies:
        is_same = (each.text, each.location) == (replay.text, replay.location)
        assert is_same or each.json()["code"] == "REQUEST_IN_PROGRESS"
    password = replay.json()["password"]
    assert await site.store.check_password(f"ann@{domain}", password) == "phone"
    listing = site.store.list_documents("$web", "web/", with_content=True)
    assert password not in str([each async for each in listing])
    assert (await api.send("POST", path, KEY, json={"name": "tablet"})).status == 422
    other = await (await site.use_token()).send("POST", f"/api/v1{path}", KEY, json=body)
    assert other.json()["code"] == "ALREADY_EXISTS"


@pytest.mark.parametrize("case", ["completed", "interrupted", "crashed", "conditional"])
async def test_a_retried_deletion_spares_a_new_account(site, api, second, domain, case):
    """That holds even if the first attempt could not record its response."""
    name, path = f"ann@{domain}", f"/accounts/ann@{domain}"
    await site.store.create_account(name)
    headers = {"If-Match": (await api.get(path)).headers["ETag"]} if case == "conditional" else KEY
    if error := {"interrupted": errors.UnavailableError, "crashed": RuntimeError}.get(case):
        with fail_after("delete_account", error):
            assert (await api.send("DELETE", path, headers)).status >= 500
    else:
        assert (await api.send("DELETE", path, headers)).status == 204
    await site.store.create_account(name)
    await site.store.create_account(name.upper())
    if case == "crashed":
        assert (await second.send("DELETE", path, KEY)).json()["code"] == "REQUEST_IN_PROGRESS"
        site.clock_offset_s += idempotency.LEASE_MS / 1000
    retry = await second.send("DELETE", path, headers)
    assert retry.status == (412 if case == "conditional" else 204)
    for each in (name, name.upper()):
        await site.store.get_account(each, consistency=Consistency.LINEARIZABLE)


async def test_a_retry_completes_an_interrupted_creation(site, api, second, domain):
    """The account gets its password, but only from the request that created it."""
    body = {"id": f"ann@{domain}", "password": PASSWORD}
    with fail_after("create_account"):
        assert (await api.send("POST", "/accounts", KEY, json=body)).status == 503
    other = await api.send("POST", "/accounts", {"Idempotency-Key": "two"}, json=body)
    assert other.status == 409
    assert (await second.send("POST", "/accounts", KEY, json=body)).status == 201
    assert await site.store.check_password(body["id"], PASSWORD) == ""


async def test_interrupted_changes_of_an_alias_can_be_retried(site, api, second, domain):
    """A creation succeeds, and a deletion spares a later alias with the same name."""
    name = f"info@{domain}"
    body, key = {"name": name, "targets": ["a@example.net"]}, {"Idempotency-Key": "two"}
    with fail_after("set_alias"):
        assert (await api.send("POST", "/aliases", KEY, json=body)).status == 503
    assert (await second.send("POST", "/aliases", KEY, json=body)).status == 201
    with fail_after("delete_alias"):
        assert (await api.send("DELETE", f"/aliases/{name}", key)).status == 503
    await site.store.set_alias(name, ["b@example.net"])
    assert (await second.send("DELETE", f"/aliases/{name}", key)).status == 412


async def test_only_one_conditional_change_succeeds(api, second, domain, monkeypatch):
    """Two servers that receive the same ETag cannot both replace an alias."""
    etags_checked = asyncio.Barrier(2)
    update_alias = aliases.update_alias

    async def update_together(*arguments, **options):
        await etags_checked.wait()
        return await update_alias(*arguments, **options)

    monkeypatch.setattr(aliases, "update_alias", update_together)
    path = f"/aliases/info@{domain}"
    created = await api.send("PUT", path, json={"targets": ["a@example.net"]})
    condition = {"If-Match": created.headers["ETag"]}
    replies = await asyncio.gather(
        api.send("PUT", path, condition, json={"targets": ["b@example.net"]}),
        second.send("PATCH", path, condition, json={"targets": ["c@example.net"]}),
    )
    assert [created.status, *sorted(each.status for each in replies)] == [201, 200, 412]


@pytest.mark.slow
async def test_two_servers_do_not_exceed_a_limit(api, second, domain):
    """Of six concurrent creations, exactly the permitted three succeed."""
    replies = await asyncio.gather(
        *(
            each.send("POST", "/accounts", json={"id": f"user{number}@{domain}"})
            for number, each in enumerate([api, second] * 3)
        )
    )
    assert sorted(each.status for each in replies) == [201] * 3 + [403] * 3
