"""The pages and the provisioning API name what a deletion removes, and refuse outdated forms."""

import re

import pytest

from web_site import run_web_site

ANN = "ann@xn--bcher-kva.test"
POSTMASTER = "postmaster@example.org"


@pytest.fixture
async def site(tmp_path):
    """Yield a site with an account that is the only target of an alias."""
    async with run_web_site(tmp_path) as running:
        await running.store.create_account(ANN)
        await running.store.set_alias(POSTMASTER, [ANN])
        yield running


@pytest.mark.parametrize("count", [0, 10])
async def test_the_pages_name_every_lost_alias(site, count):
    """A long result gets its own page, and the confirmation accepts the Unicode spelling."""
    names = [POSTMASTER, *(f"role{number}@example.org" for number in range(count))]
    for each in names[1:]:
        await site.store.set_alias(each, [POSTMASTER])
    admin = await site.open_link()
    path = f"/admin/accounts/delete?name={ANN}"
    before = await admin.get(path)
    after = await admin.post(path, confirmation="ann@bücher.test")
    assert after.status == (200 if count else 303)
    if not count:
        after = await admin.get(after.location)
    for each in names:
        assert f"{each} is deleted" in before.text
        assert f"{each} is deleted" in after.text


async def test_the_api_previews_and_reports(site):
    """The report of a deletion equals its preview."""
    api = await site.use_token()
    await site.store.set_alias("info@example.org", [ANN])
    await api.send("POST", "/api/v1/groups", json={"name": "staff", "members": [ANN]})
    affected = {"groups/staff": ANN, "aliases/info@example.org": ANN, f"accounts/{ANN}": POSTMASTER}
    for path, name in affected.items():
        preview = (await api.get(f"/api/v1/{path}/deletion")).json()
        assert [each["name"] for each in preview["effects"]] == [name]
        assert (await api.send("DELETE", f"/api/v1/{path}?report=true")).json() == preview
        assert (await api.get(f"/api/v1/{path}")).status == 404


async def test_an_outdated_form_changes_nothing(site):
    """The forms for the quota and for forwarding carry the etag with which they were shown."""
    admin = await site.open_link()
    page = await admin.get(f"/admin/accounts/edit?name={ANN}")
    changed = await site.store.update_account(ANN, max_messages=5)
    for action in ("quota", "forwarding"):
        form = page.text.partition(f'action="/admin/accounts/{action}?')[2].partition("</form>")[0]
        [etag] = re.findall(r'name="etag" value="([^"]+)"', form)
        path = f"/admin/accounts/{action}?name={ANN}"
        reply = await admin.post(path, etag=etag, max_messages="9", targets="home@example.net")
        assert "in the meantime" in reply.text
    assert (await site.store.get_account(ANN)).etag == changed.etag
