"""Tests of the out-of-office reply over HTTP, with the certificate of the web process."""

import pytest

from mailraft.accounts.administration.authority import GLOBAL_AUTHORITY
from sharing_steps import share
from web_site import run_web_site

TEAM = "info@example.org"


@pytest.mark.slow
async def test_a_member_and_a_token_change_the_reply_of_a_team(tmp_path):
    """Only a member reaches the page, which confirms nothing while no gateway can reply."""
    async with run_web_site(tmp_path) as site:
        await site.store.create_account(TEAM)
        user = await site.log_in("ann@example.org")
        page = "/account/out-of-office?team=info%40example.org"
        assert (await user.get(page)).status == 404
        assert (await user.post(page, text_body="Closed")).status == 404
        await share(site.store, TEAM, "ann", "lra", path="")
        assert page in (await user.get("/account/out-of-office")).text
        rejected = await user.post(page, text_body="Closed", last_day="2020-01-01")
        assert (rejected.status, "is over" in rejected.text) == (422, True)
        saved = await user.post(page, text_body="<i>Closed", last_day="24.12.2130")
        text = (await user.get(saved.location)).text
        assert "no gateway that receives mail" in text
        assert "banner good" not in text
        assert "<i>" not in text

        api = await site.use_token(GLOBAL_AUTHORITY)
        path = f"/api/v1/accounts/{TEAM}/out-of-office"
        changed = await api.send("PATCH", path, json={"subject": "Holiday"})
        assert (changed.json()["state"], changed.json()["last_day"]) == ("active", "2130-12-24")
        assert (await api.get(path)).headers["ETag"] == changed.headers["ETag"]
        await user.post(page, turn_off="on")
        stale = {"If-Match": changed.headers["ETag"]}
        assert (await api.send("PATCH", path, stale, json={"enabled": True})).status == 412
        final = (await api.get(path)).json()
        assert (final["state"], final["text_body"]) == ("off", "<i>Closed")
