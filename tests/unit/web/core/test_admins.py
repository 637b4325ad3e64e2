"""Tests of admins, their second factor, one-time links and tokens."""

from __future__ import annotations

import asyncio
import base64
from dataclasses import replace

import pytest

from mailraft.accounts import listing
from mailraft.accounts.administration.authority import GLOBAL_AUTHORITY, AdminAuthority
from mailraft.accounts.logins.web_documents import ADMIN_DOCUMENT
from mailraft.client import PutDocument, errors
from mailraft.common.errors import ClusterError
from mailraft.gateway.auth.authenticator import Accepted, Authenticator
from mailraft.gateway.auth.logins import LoginOptions
from mailraft.web.records.admins import POINTERS_PREFIX
from mailraft.web.records.links import create_login_link, revoke_login_links
from mailraft.web.records.second_factor import FAILURES_MAX, SecondFactor, generate_code
from mailraft.wire.name_search import WEB_ACCOUNT
from web_site import PASSWORD, WEB_KEY, hash_password

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]


async def is_admin(visitor):
    """Return whether a browser has the authority for all domains."""
    return (await visitor.get("/who/admin")).status == 200


async def test_codes_follow_rfc_6238():
    """The codes are those of appendix B, and are valid for one step before and after their own."""
    factor = SecondFactor(secret=base64.b32encode(b"12345678901234567890").decode())
    assert generate_code(factor.secret, 59_000) == "287082"
    times_ms = [1_111_111_109_000 + step * 30_000 for step in range(-2, 3)]
    assert [bool(factor.accept("081 804", e)) for e in times_ms] == [False, True, True, True, False]
    assert not any(factor.accept(each, 59_000) for each in ("", "é", "28708"))


async def test_deleted_admins_do_not_use_up_the_limit(site, name, monkeypatch):
    """Their entries expire, unless a namesake becomes an admin."""
    records, client = site.services.admins, site.services.admins._client
    former, returning = f"former-{name}", f"returning-{name}"

    async def list_expiring():
        pointers = client.list_documents(WEB_ACCOUNT, POINTERS_PREFIX, with_content=True)
        names = {each.content.decode() async for each in pointers if each.expire_time_ms}
        return names & {former, returning, name}

    for each in (former, returning):
        await client.create_account(each)
        await records.set(each, GLOBAL_AUTHORITY)
    count = len(await records._retire_pointers(dry_run=True))
    monkeypatch.setattr("mailraft.web.records.admins.ADMINS_MAX", count)
    await client.create_account(name)
    with pytest.raises(ClusterError, match="at most"):
        await records.set(name, GLOBAL_AUTHORITY)
    for each in (former, returning):
        await client.delete_account(each, force=True)
    await records.set(name, GLOBAL_AUTHORITY, dry_run=True)
    assert await list_expiring() == set()
    await records.set(name, GLOBAL_AUTHORITY)
    assert await list_expiring() == {former, returning}
    await client.create_account(returning)
    await records.set(returning, GLOBAL_AUTHORITY)
    assert await list_expiring() == {former}


async def test_enrolment(site, name):
    """Only the session that proves its own key becomes an admin, and it gets a new cookie."""
    earlier = await site.log_in(name)
    await site.services.admins.set(name, GLOBAL_AUTHORITY)
    assert (await earlier.get("/login/code")).location == "/login"
    first, second = await site.log_in(name), await site.log_in(name)
    secret, other = [(await e.get("/login/code")).find_totp_secret() for e in (first, second)]
    before = replace(first)
    assert (await first.post("/login/code", code="wrong")).find_totp_secret() == secret != other
    assert not await is_admin(first)
    reply = await first.post("/login/code", code=site.generate_code(secret))
    assert len(set(reply.find_recovery_codes())) == 10
    assert await is_admin(first)
    assert not await is_admin(before)
    site.clock_offset_s += 60
    assert (await second.post("/login/code", code=site.generate_code(other))).status == 403
    assert "<svg" not in (await second.get("/login/code")).text
    site.clock_offset_s += 900
    assert (await second.get("/login/code")).location == "/login"


@pytest.mark.parametrize("kind", ["totp", "recovery"])
async def test_a_code_works_once(site, name, kind):
    """Of concurrent and later uses of a code in two processes, exactly one succeeds."""
    admin, urls = await site.log_in_admin(name), (site.url, site.visit(await site.add_server()).url)
    visitors = [replace(await site.log_in(name), url=url) for url in urls * 2]
    site.clock_offset_s += 30
    code = site.generate_code(admin.totp_secret) if kind == "totp" else admin.recovery_codes[3]
    await asyncio.gather(*(each.post("/login/code", code=code.upper()) for each in visitors[1:]))
    await visitors[0].post("/login/code", code=code)
    assert sum([await is_admin(each) for each in visitors]) == 1


async def test_attempts_are_limited_across_processes(site, name):
    """Neither parallel requests, another process nor a new login yields further guesses."""
    admin, visitor = await site.log_in_admin(name), await site.log_in(name)
    visitors = [visitor, replace(visitor, url=site.visit(await site.add_server()).url)] * 2
    statuses = []
    for _ in range(FAILURES_MAX):
        replies = await asyncio.gather(*(each.post("/login/code", code="x") for each in visitors))
        statuses += [each.status for each in replies]
    assert statuses.count(403) == FAILURES_MAX
    visitor, right = await site.log_in(name), admin.recovery_codes[0]
    for code, status in [(right, 429), ("x", 403), (right, 429), (right, 303)]:
        assert (await visitor.post("/login/code", code=code)).status == status
        site.clock_offset_s += 61


async def test_new_recovery_codes_replace_the_old_ones(site, name):
    """A session alone cannot obtain recovery codes."""
    admin = await site.log_in_admin(name)
    assert (await admin.post("/second-factor", code="")).status == 403
    new = (await admin.post("/second-factor", code=admin.recovery_codes[0])).find_recovery_codes()
    visitor = await site.log_in(name)
    assert (await visitor.post("/login/code", code=admin.recovery_codes[1])).status == 403
    assert (await visitor.post("/login/code", code=new[0], next="/who")).location == "/who"
    later = await site.log_in(name)
    assert (await later.post("/login/code", code=new[1], next="/who")).location == "/who"


async def test_changes_of_an_admin_apply_to_open_sessions(site, name):
    """New domains apply at once, and a reset or a removal ends the sessions for good."""
    admins, visitor = site.services.admins, await site.log_in_admin(name)
    await admins.set(name, AdminAuthority(("example.org",)))
    assert (await visitor.get("/who/admin")).status == 403
    await admins.reset_second_factor(name)
    assert (await visitor.get("/who")).status == 303
    visitor = await site.log_in_admin(name)
    await admins.remove(name)
    await site.log_in_admin(name)
    assert (await visitor.get("/who")).status == 303


async def test_an_admin_record_is_valid_in_one_account(site, name):
    """A copy in another account, or in a later one with the same name, grants nothing."""
    await site.log_in_admin(name)
    document = await site.services.records.get_document(name, ADMIN_DOCUMENT)
    await site.store.delete_account(name)
    for each in (name, f"other-{name}"):
        await site.add_user(each)
        await site.store.write_documents(each, [PutDocument(ADMIN_DOCUMENT, document.content)])
        assert await site.services.admins.find(each) is None


async def test_a_slow_clock_destroys_no_record(site):
    """A record that a process with a slow clock fails to replace stays valid."""
    records = site.services.records
    await site.use_token(name="slow")
    etag = await records.write(WEB_ACCOUNT, "web/test/record", {"role": "admin"})
    site.clock_offset_s = -7200
    with pytest.raises(ClusterError, match="clock of this host"):
        await records.write(WEB_ACCOUNT, "web/test/record", {"role": "admin"}, if_etag=etag)
    site.clock_offset_s = 0
    assert (await records.read(WEB_ACCOUNT, "web/test/record")).value == {"role": "admin"}


async def test_a_wrong_date_does_not_block_the_second_factor():
    """A code that was used and a lock that began at a future date have no effect today."""
    now_ms = 1_800_000_000_000
    future_ms = now_ms + 7_200_000
    factor = SecondFactor(secret="A" * 32)
    factor = factor.accept(generate_code(factor.secret, future_ms), future_ms)
    for _ in range(FAILURES_MAX):
        factor = factor.count_failure(future_ms)
    assert factor.compute_wait_ms(future_ms)
    assert not factor.compute_wait_ms(now_ms)
    assert factor.accept(generate_code(factor.secret, now_ms), now_ms)


async def test_a_revoked_token_cannot_be_put_back(site, monkeypatch):
    """A gateway may not write the document, and an operator's later copy is not valid."""
    site.clock_offset_s = -120
    token = await site.use_token(name="old")
    assert (await token.get("/api/who")).text == "token:old"
    document = await site.services.records.get_document(WEB_ACCOUNT, "web/tokens/old")
    await site.services.tokens.revoke("old")
    changes = [PutDocument(document.name, document.content)]
    with pytest.raises(errors.PermissionDeniedError):
        await site.connect("gateway").write_documents(WEB_ACCOUNT, changes)
    monkeypatch.setattr("mailraft.web.records.store.WRITE_DELAY_MAX_MS", 60_000)
    await site.store.write_documents(WEB_ACCOUNT, changes)
    assert (await token.get("/api/who")).status == 401
    with pytest.raises(ClusterError, match="clock of this host"):
        await site.use_token()


async def test_a_token_name_can_be_reused(site):
    """The revoked token does not work again under the new record."""
    old = await site.use_token(name="a_b")
    await site.services.tokens.revoke("a_b")
    new = await site.use_token(name="a_b")
    assert [(await each.get("/api/who")).status for each in (old, new)] == [401, 200]


async def test_a_link_works_once(site):
    """One of several browsers gets the session, and neither HEAD nor a prefetch uses the link."""
    link = await create_login_link(site.store, WEB_KEY, "")
    await site.visit().send("HEAD", link)
    await site.visit().send("GET", link, {"Sec-Purpose": "prefetch"})
    visitors = [site.visit() for _ in range(4)]
    replies = await asyncio.gather(*(each.get(link) for each in visitors))
    assert sorted(each.status for each in replies) == [303, 410, 410, 410]
    assert sum([await is_admin(each) for each in visitors]) == 1
    assert link.rpartition("/")[2] not in repr(site.audit)


async def test_links_expire_and_can_be_revoked(site):
    """A revocation also ends the sessions that links have opened."""
    visitor, link = await site.open_link(), await create_login_link(site.store, WEB_KEY, "")
    site.clock_offset_s = 3601
    assert (await site.visit().get(link)).status == 410
    site.clock_offset_s = 0
    await revoke_login_links(site.services.records)
    assert (await visitor.get(link)).status == 410
    assert not await is_admin(visitor)


async def test_the_web_account_is_hidden(site):
    """It is not listed and has no login, even with a password."""
    await site.open_link()
    assert WEB_ACCOUNT not in [e.account_id for e in await listing.list_accounts(site.store)]
    await site.store.set_password(WEB_ACCOUNT, hash_password(PASSWORD))
    for each in (WEB_ACCOUNT, "$WEB@example.org"):
        assert (await site.visit().post("/login", name=each, password=PASSWORD)).status == 403


async def test_a_back_end_cannot_name_the_web_account(site, name):
    """A user whom LDAP or the hook calls `$web` does not get the session of a link."""

    class Directory(Authenticator):
        name = "hook"

        async def authenticate(self, request):
            return Accepted(WEB_ACCOUNT)

    visitor = site.visit(await site.add_server(logins=LoginOptions([Directory()])))
    assert (await visitor.post("/login", name=name, password=PASSWORD)).status >= 400
    assert not await is_admin(visitor)
