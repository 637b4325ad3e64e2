"""Sends every route a real request from every kind of caller. `pytest -s` prints the table."""

from __future__ import annotations

import io
import json
import re
import secrets
from dataclasses import replace

import pytest
import pytest_asyncio

from mailraft.accounts.administration import groups, locks, shares
from mailraft.accounts.administration.accounts import create_team
from mailraft.accounts.administration.authority import GLOBAL_AUTHORITY, AdminAuthority
from mailraft.accounts.administration.context import AdminContext
from mailraft.accounts.domains.records import DomainRecord
from mailraft.accounts.domains.store import DomainStore
from mailraft.accounts.shares.records import locate_pointer
from mailraft.client import AsyncClient
from mailraft.passwords import hashes
from mailraft.v1 import common_pb2, document_pb2
from mailraft.web.core.cookies import BrowserCookies
from mailraft.web.endpoints import EndpointTls, MailEndpoint, MailEndpoints, MailProtocol
from mailraft.web.pages.account_import import seal_file
from mailraft.web.records.links import create_login_link
from mailraft.web.records.second_factor import SecondFactor
from mailraft.web.records.sessions import SessionLogin
from mailraft.web.server import ROUTES
from mailraft.wire.name_search import WEB_ACCOUNT
from sso_provider import run_sso_provider
from web_access import (
    ADMINS,
    CASES,
    COLLEAGUE,
    EVERYBODY,
    FOREIGNERS,
    GLOBAL_ADMINS,
    OWN_ADMINS,
    OWN_TOKENS,
    RECOVERY_CODE,
    USERS,
    WAITING,
)
from web_samples import add_deleted_mail, add_queued_mail, build_report
from web_site import PASSWORD, WEB_KEY, run_web_site

pytestmark = pytest.mark.every_commit

OWN_DOMAIN, OTHER_DOMAIN = AdminAuthority(("example.org",)), AdminAuthority(("example.net",))
# A request with one of these placeholders changes that name instead of the account.
OTHER_NAMES = ("domain", "new_domain", "suspended_domain", "new", "alias", "team", "group")
PLACEHOLDER = re.compile(r"\{(\w+)\}")


class AccessTable:
    """Creates callers and objects, and records the writes that each request causes."""

    def __init__(self, site, provider):
        self.provider = provider
        self.site, self.store, self.services = site, site.store, site.services
        self.callers, self.writes, self.rows = {}, [], []

    async def add_account(self):
        name = f"u{secrets.token_hex(6)}@example.org"
        account = await self.store.create_account(name)
        await self.store.set_password(name, hashes.hash_password(PASSWORD))
        return account

    async def add_caller(self, kind):
        """Return the name and the visitor of a new caller."""
        site, admins = self.site, self.services.admins
        authority = OWN_DOMAIN if "domain" in kind else GLOBAL_AUTHORITY
        authority = OTHER_DOMAIN if kind in FOREIGNERS else authority
        if kind == "nobody":
            return "", site.visit()
        if kind == "link":
            return "one-time link", await site.open_link()
        if kind.endswith("token"):
            name = secrets.token_hex(6)
            visitor = await site.use_token(authority, name, -1 if "expired" in kind else 0)
            if "revoked" in kind:
                await self.services.tokens.revoke(name)
            return f"token:{name}", visitor
        account = await self.add_account()
        name = account.account_id
        login = SessionLogin(name, account.incarnation, account.highest_modseq, login_name=name)
        if "admin" in kind:
            factor = SecondFactor(secret="A" * 32).replace_recovery_codes([RECOVERY_CODE])
            await admins.set(name, authority)
            await admins.save_factor(await admins.find(name), factor)
            login = replace(login, factor_id=factor.id, awaits_second_factor=kind in WAITING)
        cookie = await self.services.sessions.create(login)
        return name, replace(site.visit(), cookies={"mailraft-session": cookie})

    async def get_caller(self, kind):
        if kind not in self.callers:
            self.callers[kind] = await self.add_caller(kind)
        return self.callers[kind]

    async def add_objects(self, route, account=""):
        """Return the values of a route's placeholders, in a new account by default."""
        account = account or (await self.add_account()).account_id
        kinds = {"account", *PLACEHOLDER.findall(f"{route.path} {CASES[route.name][1:]}")}
        deleted = kinds & {"deleted_mail", "deleted_mailbox"}
        objects = {each: await self.add_object(each, account) for each in kinds - deleted}
        owner = objects.get("team", account)
        return objects | {each: await self.add_object(each, owner) for each in deleted}

    async def add_object(self, kind, account):  # noqa: C901, PLR0912
        store, name = self.store, f"{kind}-{account}"
        match kind:
            case "account" | "member":
                name = account
            case "search":
                name = account.partition("@")[0]
            case "admin":
                name = (await self.services.admins.set(account, OWN_DOMAIN)).account_id
            case "alias":
                await store.set_alias(name, [account])
            case "team":
                await create_team(AdminContext.for_operator(store), name, [account], may_exist=True)
            case "group":
                await groups.create_group(AdminContext(store, GLOBAL_AUTHORITY), name, [account])
            case "new_domain":
                name = account.replace("@", ".")
            case "domain" | "suspended_domain":
                record = DomainRecord(account.replace("@", "."), suspended=kind != "domain")
                name = (await DomainStore(store).create(record)).name
            case "device":
                await store.set_password(account, hashes.hash_password("device"), name=name)
            case "disabled":
                await store.disable_account(account)
            case "mailbox":
                role = common_pb2.MAILBOX_ROLE_TRASH
                name = (await store.create_mailbox(account, "Trash", role=role)).id
            case "deleted_mailbox":
                await store.delete_mailbox(
                    account, name := (await store.create_mailbox(account, "Old")).id
                )
            case "deleted_mail":
                (name,) = await add_deleted_mail(store, account, ["Subject"])
            case "queued_mail":
                await add_queued_mail(store, account)
                name = "1"
            case "grantee":
                name = (await self.add_account()).account_id
            case "share" | "own_share":
                grantee = await self.add_object("grantee", account)
                context = AdminContext.for_operator(store)
                name = (await shares.grant(context, account, grantee, "read")).id
            case "secret":
                name = (await create_login_link(store, WEB_KEY, "")).rpartition("/")[2]
        return name

    def encode_form(self, fields, cookies):
        """Turn the text of a file into an upload, or into what its preview would have returned."""
        if "file" in fields:
            fields["file"] = io.BytesIO(fields["file"].encode())
        if "sealed_file" in fields:
            content = fields["sealed_file"].encode()
            now_ms = self.services.records.now_ms()
            fields["sealed_file"] = seal_file(self.services.key, cookies.session, content, now_ms)
        return fields

    async def send(self, route, kind, objects, *, with_csrf_token=True):
        case, (_, visitor) = CASES[route.name], await self.get_caller(kind)
        text = json.dumps([f"{route.path}?{case.query}", case.body])
        path, body = json.loads(PLACEHOLDER.sub(lambda match: objects[match[1]], text))
        cookies = BrowserCookies(visitor.cookies, self.services.key, uses_https=False)
        token = cookies.issue_csrf_token() if with_csrf_token else ""
        options = {"json": body if route.method != "GET" else None}
        if route.method != "GET" and not path.startswith("/api/"):
            options = {"data": self.encode_form({**(body or {}), "csrf_token": token}, cookies)}
        visitor = replace(visitor, cookies={"mailraft-session": cookies.session})
        if route.path == "/login/sso/callback":
            url = (await visitor.get("/login/sso")).location
            path = self.provider.authorize(url, objects["account"])
        self.writes.clear()
        self.site.audit.clear()
        return await visitor.send(route.method, path, **options)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def table(tmp_path_factory):
    """A web server with all routes."""

    async def get_status():
        return build_report(3, 1)

    async def record_write(client, request, deadline_s):
        is_lock = isinstance(request, document_pb2.WriteDocumentsRequest) and all(
            each.name.startswith(locks.PREFIX) for each in request.changes
        )
        if hasattr(request, "write_options") and not is_lock:
            table.writes.append(request)
        return await send(client, request, deadline_s)

    imap = MailEndpoint(MailProtocol.IMAP, "mail.example.org", 993, EndpointTls.IMPLICIT)
    jmap = MailEndpoint.from_jmap_url("https://jmap.example.org")
    options = {"status": get_status, "endpoints": MailEndpoints((imap, jmap))}
    directory = tmp_path_factory.mktemp("web")
    async with (
        run_sso_provider() as provider,
        run_web_site(directory, **options, **provider.build_options()) as site,
    ):
        table, send = AccessTable(site, provider), AsyncClient._send
        await site.store.create_account(COLLEAGUE)
        await DomainStore(site.store).create(DomainRecord("example.org"))
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(AsyncClient, "_send", record_write)
            patch.setattr(hashes, "MEMORY_KIB", 8)
            patch.setattr("mailraft.web.records.sessions.EXTENSION_INTERVAL_MS", 10**9)
            yield table
    print("\n| route |", " | ".join(sorted(EVERYBODY)), "|")
    print("|---" * (len(EVERYBODY) + 1) + "|", *table.rows, sep="\n")


def test_every_route_has_a_case():
    """A new route fails here until tests/support/web_access.py states who may use it."""
    assert sorted(each.name for each in ROUTES) == sorted(CASES)


@pytest.mark.slow
@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize("route", list(ROUTES), ids=lambda route: route.name)
async def test_route(table, route):
    """The allowed callers succeed, and their changes are audited. The others write nothing."""
    case, statuses = CASES[route.name], {}
    objects = await table.add_objects(route)
    if "domain" in objects:  # Its admins can read their own domain, but cannot change even that.
        objects["domain"] = "example.org"
    for kind in sorted(EVERYBODY - case.allowed):
        reply = await table.send(route, kind, objects)
        statuses[kind] = "login" if reply.location else reply.status
        refusals = (401, 403, 404, 422) if kind in FOREIGNERS else (401, 403)
        assert reply.status in refusals or reply.location.startswith("/login"), kind
        assert not table.writes, kind
        assert all(each.denial_reason for each in table.site.audit), kind
    if not route.read_only:
        await check_forbidden_changes(table, route, objects)
    for kind in sorted(case.allowed):
        reply = await (
            read(table, route, kind, objects) if route.read_only else change(table, route, kind)
        )
        statuses[kind] = reply.status
    table.rows.append(
        f"| {route.name} | {' | '.join(str(statuses[e]) for e in sorted(statuses))} |"
    )


@pytest.mark.slow
@pytest.mark.asyncio(loop_scope="module")
async def test_admins_of_a_suspended_domain_change_nothing(table):
    """This also holds for a token, and for an admin whose own account is in another domain."""
    routes = [
        e for e in ROUTES if not e.read_only and CASES[e.name].allowed in (OWN_ADMINS, OWN_TOKENS)
    ]
    requests = [(each, await table.add_objects(each)) for each in routes]
    name = "reseller@example.com"
    table.callers["reseller"] = (name, await table.site.log_in_admin(name, OWN_DOMAIN))
    store = DomainStore(table.store)
    record = await store.update(replace(await store.get("example.org"), suspended=True))
    try:
        for route, objects in requests:
            kind = "domain token" if route.path.startswith("/api/") else "reseller"
            reply = await table.send(route, kind, objects)
            assert reply.status in (403, 422), route.name
            assert "is suspended" in reply.text, route.name
            assert not table.writes, route.name
    finally:
        await store.update(replace(record, suspended=False))


async def check_forbidden_changes(table, route, objects):
    """Check that a form needs its token, and that only global admins change an admin's account."""
    case = CASES[route.name]
    if route.method != "GET" and not route.path.startswith(("/api/", "/roundcube/")):
        reply = await table.send(route, min(case.allowed), objects, with_csrf_token=False)
        assert (reply.status, table.writes) == (403, [])
    if case.allowed in (OWN_ADMINS, OWN_TOKENS) and objects.keys().isdisjoint(OTHER_NAMES):
        await table.add_object("admin", objects["account"])
        for kind in case.allowed - GLOBAL_ADMINS:
            reply = await table.send(route, kind, objects)
            assert (reply.status in (403, 422), table.writes) == (True, []), kind


async def read(table, route, kind, objects):
    """Check that a read succeeds, writes nothing, and shows only what the caller may see."""
    if "own_share" in objects:
        assert (await table.send(route, kind, objects)).status == 404, kind
        caller, _ = await table.get_caller(kind)
        objects = objects | {"own_share": await table.add_object("share", caller)}
    reply = await table.send(route, kind, objects)
    redirects = {"/": 303, "/login/sso": 303, "/.well-known/jmap": 307}
    assert reply.status == redirects.get(route.path, 200), (kind, reply.text)
    assert not reply.location.startswith("/login"), kind
    assert not table.writes, kind
    if kind in FOREIGNERS or CASES[route.name].allowed == USERS:
        assert objects["account"] not in reply.text, kind
    elif "search" in objects:
        assert objects["account"] in reply.text, kind
    return reply


def is_pointer(request, owner):
    """Return whether a write only tells a grantee that an owner may share something with it."""
    is_document = isinstance(request, document_pb2.WriteDocumentsRequest)
    return is_document and [each.name for each in request.changes] == [locate_pointer(owner)]


async def change(table, route, kind):
    """Check that a change succeeds, and that the audit logs name its author and its account."""
    author, _ = await table.get_caller(kind)
    is_personal = route.path.startswith("/account/") or route.path.endswith(("/code", "-factor"))
    objects = await table.add_objects(route, author if is_personal else "")
    affected = next(objects[e] for e in (*OTHER_NAMES, "account") if e in objects)
    if "/groups" in route.path:
        affected = groups.build_account_id(affected)
    reply = await table.send(route, kind, objects | ({"account": COLLEAGUE} if is_personal else {}))
    assert reply.status < 400, (kind, reply.text)
    is_login = route.path.startswith(("/login", "/logout"))
    if (is_login and "token" not in kind) or route.path == "/account/password":
        del table.callers[kind]  # Its session has been replaced.
    if route.path == "/logout":
        if kind not in USERS | ADMINS | WAITING:
            return reply
        affected = WEB_ACCOUNT if kind == "link" else author
    elif "secret" in objects:
        author, affected = "one-time link", WEB_ACCOUNT
        table.callers.pop("link", None)  # The new session may have displaced that caller's.
    elif CASES[route.name].allowed == EVERYBODY:
        author = affected
    records = [(e.method, e.caller, e.account, e.denial_reason) for e in table.site.audit]
    assert records == [(route.name, author, affected, "")], kind
    if "/domains" in route.path:
        affected = WEB_ACCOUNT
    written = {each.account_id for each in table.writes if not is_pointer(each, affected)}
    assert written == {affected} if is_personal else affected in written, kind
    if not is_login and route.path != "/second-factor":
        assert author in {each.write_options.actor for each in table.writes}, kind
    return reply
