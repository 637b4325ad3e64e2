"""Tests each page over HTTP. The tests share a node, and each one uses its own accounts."""

import html
import re
from unittest.mock import AsyncMock

import pytest
import pytest_asyncio

import web_samples as samples
from login_hook import HOOK_PASSWORD, run_hook
from mailraft.accounts import expiry
from mailraft.accounts.administration.authority import AdminAuthority
from mailraft.accounts.undelete import recent
from mailraft.client import errors
from mailraft.gateway.auth.logins import LoginOptions
from mailraft.web.endpoints import EndpointTls, MailEndpoint, MailEndpoints, MailProtocol
from mailraft.web.pages import account_lists, deleted_mail
from mailraft.web.pages.formats import build_url
from mailraft.web.pages.routes import ROUTES
from mailraft.web.status import OverallHealth, StatusReport
from web_site import PASSWORD, run_web_site

pytestmark = pytest.mark.asyncio(loop_scope="module")
# No message on a page names a field of a request or an option of a command.
API_TERMS = re.compile(r"^[\w.\[\]]+: |[a-z]_[a-z]| --[a-z]")
ROOT = "root@example.org"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def site(tmp_path_factory):
    """Run a web server with a sample status report."""
    imap = MailEndpoint(MailProtocol.IMAP, "mail.example.org", 993, EndpointTls.IMPLICIT)
    status = AsyncMock(return_value=samples.build_report(3, 4))
    async with run_web_site(
        tmp_path_factory.mktemp("web"), status=status, endpoints=MailEndpoints((imap,))
    ) as site:
        yield site


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def admin(site):
    """Log in as an admin of all domains."""
    return await site.log_in_admin(ROOT)


async def submit(visitor, path, /, **fields):
    """Submit a form that must be accepted, and return the page that follows."""
    reply = await visitor.post(path, **fields)
    assert reply.status == 303, reply.text
    return (await visitor.get(reply.location)).text


def find(pattern, text):
    """Return the first match in a page as plain text."""
    return html.unescape(re.findall(pattern, text)[0])


def find_rejected_field(reply):
    """Return the name of the field at which a rejected form shows its error."""
    assert reply.status == 422, reply.text
    return "".join(re.findall(r'name="(\w+)"[^>]* aria-invalid', reply.text))


async def test_every_page_opens_without_scripts_or_inline_styles(admin):
    """The browser tests visit the same lists, so a new page must be added to them."""
    pages = {*samples.USER_PAGES, *samples.ADMIN_PAGES}
    others = {"/", *samples.DETAIL_PAGES, *(each.split("?")[0] for each in samples.ODD_ADMIN_PAGES)}
    assert {each.path for each in ROUTES if each.method == "GET"} == pages | others
    for path in pages:
        reply = await admin.get(path)
        assert reply.status == 200, path
        assert not re.search(r"<script|<style|\sstyle=|https?://", reply.text), path


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("text", ["", "\x00\n<i>", "9" * 2000], ids=["empty", "control", "long"])
async def test_bad_input_causes_no_server_error(site, admin, text):
    """Each route answers a malformed value with a page that does not contain it as markup."""
    fields = "id name account members targets domains hours trash max_bytes confirmation"
    form = dict.fromkeys([*fields.split(), "grantee", "mailbox", "rights", "message-x"], text)
    await site.add_user("input@example.org")
    for route in ROUTES:
        for name in (text, "input@example.org"):
            query = dict.fromkeys(
                ["search", "cursor", "id", "member", "device", "target"], text[:1100]
            )
            url = build_url(route.path, name=name, **query)
            reply = await (admin.get(url) if route.method == "GET" else admin.post(url, **form))
            assert reply.status < 500, route.name
            assert "<i>" not in reply.text, route.name
            refusals = re.findall(r'(?:"alert">|"error">|</h1>\s*<p>)(.+?)</p>', reply.text)
            assert not list(filter(API_TERMS.search, refusals)), route.name


async def test_names_and_subjects_stay_text(site, admin):
    """Markup is escaped, and an account whose name nobody can type can still be deleted."""
    await samples.add_odd_names(site.store)
    owner = await site.log_in(samples.ODD_OWNER)
    for visitor, paths in ((owner, samples.ODD_USER_PAGES), (admin, samples.ODD_ADMIN_PAGES)):
        for path in paths:
            reply = await visitor.get(path)
            assert (reply.status, "<i>" in reply.text) == (200, False), path
            assert samples.MARKUP in html.unescape(reply.text), path
    url = build_url("/admin/accounts/delete", name=samples.ODD_USER)
    assert "<i>" not in await submit(admin, url, confirmation=" ".join(samples.ODD_USER.split()))


async def test_password_change_keeps_only_this_session(site):
    """Each mistake is reported at its field, and no password is sent back."""
    user, other = [await site.log_in("change@example.org") for _ in range(2)]
    form = {
        "current_password": PASSWORD,
        "password": "new secret",
        "repeated_password": "new secret",
    }
    for mistake in (
        {"current_password": "x"},
        {"repeated_password": "x"},
        {"password": "x", "repeated_password": "x"},
    ):
        reply = await user.post("/account/password", **form | mistake)
        assert find_rejected_field(reply) == next(iter(mistake))
        assert not re.search(f"new secret|{PASSWORD}", reply.text)
    assert "has been changed" in await submit(user, "/account/password", **form)
    assert await site.store.check_password("change@example.org", "new secret") == ""
    assert (await other.get("/account/overview")).location.startswith("/login")


async def test_password_of_a_directory_is_not_replaced(site):
    """The page explains who manages the password, and a submitted form stores none."""
    await site.store.create_account(name := "carol@example.org")
    async with run_hook() as hook:
        user = site.visit(await site.add_server(logins=LoginOptions([hook.create_backend()])))
        await user.post("/login", name=name, password=HOOK_PASSWORD)
        assert "organization manages" in (await user.get("/account/password")).text
        reply = await user.post("/account/devices", name="Phone", current_password=HOOK_PASSWORD)
        assert "has not enabled device passwords" in reply.text
        form = {"password": PASSWORD, "repeated_password": PASSWORD}
        reply = await user.post("/account/password", current_password=HOOK_PASSWORD, **form)
    assert "was not changed" in reply.text
    assert not await site.store.list_passwords(name)


@pytest.mark.parametrize("is_enabled", [False, True])
async def test_device_passwords_of_a_directory_need_a_setting(site, is_enabled):
    """By default, nobody can create a password that outlives the entry in the directory."""
    async with run_hook() as hook:
        logins = LoginOptions(["store", hook.create_backend()])
        user = site.visit(
            await site.add_server(logins=logins, directory_device_passwords=is_enabled)
        )
        await user.post("/login", name="carol@example.org", password=HOOK_PASSWORD)
        reply = await user.post("/account/devices", name="Tablet", current_password=HOOK_PASSWORD)
        assert reply.status == (200 if is_enabled else 422)
        revoked = await user.post("/account/devices/revoke?name=Tablet")
        assert (revoked.status == 303) == is_enabled


async def test_the_overview_shows_the_login_before_this_one(site):
    """The user's own login to the pages does not hide an earlier one."""
    await site.add_user(name := "returning@example.org")
    await site.store.record_login(name, time_ms=1_600_000_000_000)
    user = await site.log_in(name)
    await site.store.record_login(name)
    assert "2020" in find(r"(?s)Last login(.+?)</p>", (await user.get("/account/overview")).text)


async def test_a_master_user_cannot_be_taken_over(site):
    """The password of a master user opens every account, also those of other domains."""
    await site.add_user(existing := "support@masters.example")
    logins = LoginOptions(master_users=[existing, "spare@masters.example"])
    token = await site.use_token(AdminAuthority(("masters.example",)))
    token.url = site.visit(await site.add_server(logins=logins)).url
    body, accounts = {"password": "another password"}, "/api/v1/accounts"
    for reply in (
        await token.send("PUT", f"{accounts}/{existing.upper()}/password", json=body),
        await token.send("DELETE", f"{accounts}/{existing}"),
        await token.send("POST", accounts, json={"id": "Spare@masters.example", **body}),
    ):
        assert (reply.status, "is a master user" in reply.text) == (403, True), reply.text
    assert await site.store.check_password(existing, PASSWORD) == ""


async def test_device_password_is_shown_once(site, admin):
    """Creating one needs the main password, which a revocation never deletes."""
    user = await site.log_in(name := "device@example.org")
    reply = await user.post("/account/devices", name="Phone", current_password="")
    assert find_rejected_field(reply) == "current_password"
    reply = await user.post("/account/devices", name="Phone", current_password=PASSWORD)
    password = find('class="secret">(.+?)<', reply.text)
    assert await site.store.check_password(name, password) == "Phone"
    assert password not in (await user.get("/account/devices")).text
    await submit(user, "/account/devices/revoke?name=Phone")
    assert (await user.post("/account/devices/revoke")).status == 422
    assert (await admin.post(f"/admin/accounts/revoke?name={name}")).status == 422
    assert [each.name for each in await site.store.list_passwords(name)] == [""]


async def test_rejected_forwarding_keeps_its_input(site):
    """The text and the cleared checkbox are shown again."""
    user = await site.log_in("forward@example.org")
    reply = await user.post("/account/forwarding", targets="no address", keep_copy="")
    assert find_rejected_field(reply) == "targets"
    assert ">no address<" in reply.text
    assert " checked" not in reply.text
    page = await submit(
        user, "/account/forwarding", targets="a@b.example, c@d.example", keep_copy="on"
    )
    assert ">a@b.example\nc@d.example<" in page


async def test_only_the_owner_sees_and_restores_deleted_mail(site, admin):
    """A restored message or mailbox leaves the page, which never shows a body."""
    user = await site.log_in(name := "deleted@example.org")
    [single] = await samples.add_deleted_mail(site.store, name, ["Tickets"])
    await samples.add_deleted_mail(site.store, name, ["Invoice"], "Bills")
    page = (await user.get("/account/deleted")).text
    assert "Tickets" in page
    assert samples.BODY not in page
    assert "Tickets" not in (await user.get("/account/deleted?search=INVOICE")).text
    for path in ("/account/deleted", "/admin/accounts/edit"):
        assert "Tickets" not in (await admin.get(build_url(path, name=name))).text
    await submit(user, "/account/deleted/messages", **{f"message-{single}": "on"})
    page = await submit(user, "/account/deleted/folder", id=find('name="id" value="(.+?)"', page))
    assert "Restored 1 message and 1 folder." in page
    assert "Nothing to restore" in page


async def test_large_restore_is_refused_as_a_whole(site, monkeypatch):
    """The search and the restore stop at their limits."""
    user = await site.log_in(name := "large@example.org")
    await samples.add_deleted_mail(site.store, name, "abc")
    monkeypatch.setattr(recent, "SEARCHED_MESSAGES_MAX", 2)
    monkeypatch.setattr(deleted_mail, "PAGE_ROWS", 2)
    assert "Next page" in (await user.get("/account/deleted?search=zzz")).text
    monkeypatch.setattr(deleted_mail, "RESTORED_MESSAGES_MAX", 2)
    assert "more than 2 messages" in (await user.post("/account/deleted/period", hours="1")).text
    monkeypatch.undo()
    monkeypatch.setattr(deleted_mail, "RESTORED_MESSAGES_MAX", 3)
    await site.store.update_account(name, max_messages=2)
    assert "does not fit" in (await user.post("/account/deleted/period", hours="1")).text
    await site.store.update_account(name, max_messages=3)
    assert "Restored 3 messages." in await submit(user, "/account/deleted/period", hours="1")


async def test_ages_of_trash_and_junk(site):
    """An age that is not among the usual choices stays selected."""
    await samples.add_user(site.store, name := "ages@example.org")
    user = await site.log_in(name)
    assert find_rejected_field(await user.post("/account/emptying", trash="5")) == "trash"
    assert "selected>After 2 hours" in await submit(
        user, "/account/emptying", trash="7200000", junk="0"
    )
    ages = {each.path: each.own_ms for each in await expiry.list_expiry(site.store, name)}
    assert (ages["Trash"], ages["Junk"], ages["INBOX"]) == (7_200_000, 0, None)


async def test_search_continues_on_the_next_page(site, admin, monkeypatch):
    """The pages of a search list each account once."""
    monkeypatch.setattr(account_lists, "PAGE_ROWS", 2)
    for each in "abc":
        await site.store.create_account(f"{each}@paged.example")
    first = (await admin.get("/admin/accounts?search=paged")).text
    second = (await admin.get(find('rel="next" href="(.+?)"', first))).text
    assert re.findall(r">(\w+)@[\w.]+</a>", first + second) == ["a", "b", "c"]


async def test_quota_needs_a_unit_and_is_not_rounded(site, admin):
    """Saving the form as it was shown changes nothing."""
    await site.store.create_account(name := "quota@example.org", max_bytes=10**9)
    url = build_url("/admin/accounts/quota", name=name)
    assert find_rejected_field(await admin.post(url, max_bytes="5")) == "max_bytes"
    page = (await admin.get(build_url("/admin/accounts/edit", name=name))).text
    await submit(admin, url, max_bytes=find('name="max_bytes"[^>]*value="(.*?)"', page))
    assert (await site.store.get_account(name)).quota.max_bytes == 10**9


async def test_old_page_cannot_change_a_recreated_account(site, admin):
    """A deletion needs the typed name, and each form is bound to the incarnation."""
    page = await submit(
        admin, "/admin/accounts/new", id=(name := "twice@example.org"), is_external="on"
    )
    deletion = find('href="(/admin/accounts/delete.+?)"', page)
    assert find_rejected_field(await admin.post(deletion, confirmation="twice")) == "confirmation"
    await submit(admin, deletion, confirmation=name)
    await site.store.create_account(name)
    for url in (deletion, *map(html.unescape, re.findall('action="(/admin.+?)"', page))):
        assert (await admin.post(url, confirmation=name)).status == 404, url


@pytest.mark.parametrize(
    "action",
    ["accounts/disable", "accounts/delete", "accounts/password", "admins/remove", "admins/reset"],
)
async def test_admins_cannot_lock_themselves_out(admin, action):
    """The guard also recognizes another spelling of the name."""
    reply = await admin.post(build_url(f"/admin/{action}", name=ROOT.upper()), confirmation=ROOT)
    assert "Ask another admin" in reply.text


async def test_concurrent_edit_of_an_alias_is_refused(site, admin):
    """Saving an old page does not drop a target that somebody else has added."""
    await submit(admin, "/admin/aliases/new", name=(name := "all@example.org"), targets=ROOT)
    url = build_url("/admin/aliases/edit", name=name)
    etag = find('name="etag" value="(.+?)"', (await admin.get(url)).text)
    await submit(admin, url, targets=f"{ROOT}\na@b.example", etag=etag)
    assert "in the meantime" in (await admin.post(url, targets=ROOT, etag=etag)).text
    await submit(admin, build_url("/admin/aliases/delete", name=name))
    with pytest.raises(errors.AliasNotFoundError):
        await site.store.get_alias(name)


async def test_member_sees_the_team_among_the_shares(site, admin):
    """The share appears and disappears with the membership."""
    user, team = await site.log_in(name := "member@example.org"), "team@example.org"
    await submit(admin, "/admin/teams/new", id=team)
    await submit(admin, build_url("/admin/accounts/add-member", name=team), members=name)
    assert team in (await user.get("/account/shares")).text
    await submit(admin, build_url("/admin/accounts/remove-member", name=team, member=name))
    assert team not in (await user.get("/account/shares")).text


async def test_only_copy_is_deleted_only_after_a_warning(site, admin):
    """The form that can delete the only copy of a message says so."""
    await site.store.create_account(name := "queue@example.org")
    await samples.add_queued_mail(site.store, name, return_path="")
    page = await submit(admin, build_url("/admin/queue/retry", name=name, id="1"))
    assert "only copy" in page
    assert (await admin.post(build_url("/admin/queue/delete", name=name, id="1"))).status == 422
    assert name not in await submit(admin, find('action="([^"]+only_copy.+?)"', page))


async def test_domain_admin_stays_within_the_limits(site, admin):
    """An empty list of domains grants nothing, and other domains are invisible."""
    await site.add_user(name := "boss@club.example")
    reply = await admin.post("/admin/admins/new", account=name, domains="")
    assert find_rejected_field(reply) == "domains"
    await submit(
        admin,
        "/admin/admins/new",
        account=name,
        domains="club.example",
        max_accounts="1",
        max_quota="1 GB",
    )
    authority = (await site.services.admins.find(name)).authority
    assert authority == AdminAuthority(("club.example",), 1, None, 1 << 30)
    boss = await site.log_in_admin(name, authority)
    assert ROOT not in (await boss.get("/admin/accounts")).text
    assert (await boss.get(build_url("/admin/accounts/edit", name=ROOT))).status == 404
    assert "limit of 1" in (await boss.post("/admin/accounts/new", id="a@club.example")).text
    await submit(admin, build_url("/admin/admins/remove", name=name))
    assert (await boss.get("/admin/accounts")).status != 200


async def test_status_page_is_bounded_and_shows_problems_first(site, admin):
    """The page works for the largest cluster, and for one that does not respond."""
    source = site.services.options.status
    source.return_value = samples.build_report(100, 4096)
    page = (await admin.get("/admin/status")).text
    assert len(page) < 200_000
    assert page.index("n100.example.com") < page.index("n1.example.com")
    for text in ("99 of 100", "Unreachable", "2 hours ago", "Start the node again."):
        assert text in page
    source.return_value = StatusReport(OverallHealth.UNAVAILABLE, 1)
    assert "Some mail is unavailable" in (await admin.get("/admin/status")).text
