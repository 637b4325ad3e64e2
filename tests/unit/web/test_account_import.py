"""The page that imports accounts from CSV, with a new domain for each test."""

import io
import re
import secrets

import pytest
import pytest_asyncio

from mailraft.accounts.administration.authority import AdminAuthority
from mailraft.accounts.personal_names import get_personal_name
from mailraft.client import errors
from mailraft.passwords import hashes
from mailraft.web.pages import account_import
from mailraft.web.pages.account_import import FILE_MAX_BYTES, PATH, ROWS_MAX
from web_site import PASSWORD, run_web_site

pytestmark = pytest.mark.asyncio(loop_scope="module")
SECRET = "from-the-file"  # noqa: S105


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def site(tmp_path_factory):
    """Run a web server with cheap password hashes."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(hashes, "MEMORY_KIB", 8)
        async with run_web_site(tmp_path_factory.mktemp("web")) as site:
            yield site


@pytest_asyncio.fixture(loop_scope="module")
async def admin(site):
    """Log in the admin of a new domain, in which two more accounts may be created."""
    domain = f"d{secrets.token_hex(4)}.example"
    visitor = await site.log_in_admin(f"boss@{domain}", AdminAuthority((domain,), max_accounts=3))
    visitor.domain = domain
    return visitor


async def preview(admin, text):
    """Upload a file, in which DOMAIN stands for the admin's domain."""
    content = text.replace("DOMAIN", getattr(admin, "domain", "")).encode()
    reply = await admin.post(f"{PATH}/preview", file=io.BytesIO(content))
    assert SECRET not in reply.text
    return reply


async def confirm(admin, shown):
    """Press the button of a preview."""
    [sealed] = re.findall(r'name="sealed_file" value="(.+?)"', shown.text)
    reply = await admin.post(PATH, sealed_file=sealed)
    assert SECRET not in reply.text
    return reply


async def list_users(site, admin):
    """Return the local parts of the accounts in the admin's domain."""
    names = [each.account_id.partition("@") async for each in site.store.list_accounts()]
    return sorted(user for user, _, domain in names if domain == admin.domain)


async def test_the_preview_predicts_the_import_within_the_authority(site, admin):
    """The domains, the limit and the password policy apply, and each change is audited."""
    await site.add_user("taken@other.example")
    rows = [
        f"taken@other.example,X,{SECRET}",
        f"free@other.example,X,{SECRET}",
        "weak@DOMAIN,,short",
        *(f"{each}@DOMAIN,{each.title()},{SECRET}" for each in ("ann", "bob", "cy")),
    ]
    shown = await preview(admin, "\n".join(["Email,Name,Password", *rows]))
    assert "2 to create · 0 to update · 0 unchanged · 4 rejected" in shown.text
    assert await list_users(site, admin) == ["boss"]
    result = await confirm(admin, shown)
    for reply in (shown, result):
        assert reply.text.count("must be in one of your domains") == 2
        assert "at least 8 characters" in reply.text
        assert "limit of 3 accounts" in reply.text
    assert await list_users(site, admin) == ["ann", "bob", "boss"]
    assert await site.store.check_password(f"ann@{admin.domain}", SECRET) == ""
    assert not get_personal_name(await site.store.get_account("taken@other.example"))
    audited = {each.account for each in site.audit if each.method == f"POST {PATH}"}
    assert {f"ann@{admin.domain}", f"bob@{admin.domain}"} <= audited


async def test_the_scheme_of_the_preview_applies_to_the_import(site, admin):
    """Without a scheme, the page warns of plaintext. A hash never becomes a password itself."""
    digest = "sgbW9fZo06qDRCKMbO0niHiwm6W3byVD"
    shown = await preview(admin, f"Email,Password\nann@DOMAIN,{SECRET}\nbob@DOMAIN,{digest}")
    assert "plaintext is assumed" in shown.text
    assert "1 to create · 0 to update · 0 unchanged · 1 rejected" in shown.text
    shown = await preview(admin, f"Email,Password\nann@DOMAIN,{{PLAIN}}{{SSHA}}{digest}")
    assert "must not be a hash" in shown.text
    content = f"Email,Password\nann@{admin.domain},{digest}".encode()
    rejected = await admin.post(f"{PATH}/preview", file=io.BytesIO(content), default_scheme="}")
    assert "must be one of PLAIN" in rejected.text
    shown = await admin.post(f"{PATH}/preview", file=io.BytesIO(content), default_scheme="SSHA")
    await confirm(admin, shown)
    assert await site.store.check_password(f"ann@{admin.domain}", "geheim") == ""


async def test_an_existing_account_keeps_its_password(site, admin):
    """One without a password gets it, so that a second import completes an interrupted one."""
    ann = f"ann@{admin.domain}"
    bob = f"bob@{admin.domain}"
    await site.add_user(ann)
    await site.store.create_account(bob)
    text = f"Email,Name,Password,Quota\n{ann},Ann,{SECRET},1G\n{bob},,{SECRET}\n"
    assert "2 updated" in (await confirm(admin, await preview(admin, text))).text
    account = await site.store.get_account(ann)
    assert (get_personal_name(account), account.quota.max_bytes) == ("Ann", 2**30)
    assert await site.store.check_password(ann, PASSWORD) == ""
    assert await site.store.check_password(bob, SECRET) == ""
    repeated = await preview(admin, text)
    assert "2 unchanged" in repeated.text
    assert "sealed_file" not in repeated.text


async def test_secondary_addresses_alone_can_be_confirmed(site, admin):
    """They become aliases only within the admin's domains."""
    ann = f"ann@{admin.domain}"
    await site.add_user(ann)
    shown = await preview(admin, f"Email,Aliases\n{ann},a@DOMAIN a@other.example\n")
    assert "a@other.example is left out" in (await confirm(admin, shown)).text
    assert (await site.store.get_alias(f"a@{admin.domain}")).targets == [ann]


async def test_admins_are_not_locked_out_or_taken_over(site, admin):
    """A domain admin cannot give an admin a password, and no admin can disable the own account."""
    name = f"chief@{admin.domain}"
    chief = await site.log_in_admin(name)
    assert "lock you out" in (await preview(chief, f"Email,Active\n{name},no\n")).text
    await site.store.delete_password(name, "")
    assert "belongs to an admin" in (await preview(admin, f"Email,Pass\n{name},{SECRET}\n")).text


async def test_the_row_of_an_admin_is_rejected_even_if_it_changes_nothing(site, admin):
    """The import checks the authority when it reads an account, and not only in a later write."""
    name = f"chief@{admin.domain}"
    await site.log_in_admin(name)
    shown = await preview(admin, f"Email\n{name}\n")
    assert "belongs to an admin" in shown.text


async def test_a_preview_is_valid_in_one_session_for_a_short_time(site, admin, monkeypatch):
    """Somebody who finds the page later cannot use the passwords in it."""
    shown = await preview(admin, "Email\nann@DOMAIN\n")
    assert "has expired" in (await confirm(await site.open_link(), shown)).text
    monkeypatch.setattr(account_import, "PREVIEW_LIFETIME_MS", -1)
    assert "has expired" in (await confirm(admin, await preview(admin, "Email\nann@DOMAIN"))).text
    with pytest.raises(errors.AccountNotFoundError):
        await site.store.get_account(f"ann@{admin.domain}")


async def test_size_and_time_are_bounded(site, admin, monkeypatch):
    """The largest file fits into the confirmation, and rows beyond the time limit are reported."""
    text = f"Email\nann@{admin.domain}\n".ljust(FILE_MAX_BYTES, "\n")
    assert "larger than 128 KiB" in (await preview(admin, text + "\n")).text
    assert "more than 500 rows" in (await preview(admin, "Email\n" + "a\n" * (ROWS_MAX + 1))).text
    shown = await preview(admin, text)
    monkeypatch.setattr(account_import, "TIME_LIMIT_S", 0)
    assert "time ran out before 1 row" in (await confirm(admin, shown)).text
    assert await list_users(site, admin) == ["boss"]


@pytest.mark.parametrize(
    ("body", "status"),
    [
        (b"", 400),
        (b"--b\r\nno header\r\n--b--", 400),
        (b'--b\r\nContent-Disposition: form-data; name="a"\r\n\r\n\xff\r\n--b--', 400),
        (b"--b\r\nA: b\r\n\r\nx\r\n" * 17 + b"--b--", 400),
        (b'--b\r\nContent-Disposition: form-data; name="file"; filename=""\r\n\r\nx\r\n--b--', 403),
    ],
)
async def test_a_malformed_upload_or_one_without_a_token_is_refused(site, body, status):
    """No such request causes an internal error."""
    headers = {"Content-Type": "multipart/form-data; boundary=b"}
    admin = await site.open_link()
    assert (await admin.send("POST", f"{PATH}/preview", headers, data=body)).status == status
