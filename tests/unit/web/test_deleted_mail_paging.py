"""Tests of paging through deleted mail, and of searching it by sender."""

from __future__ import annotations

import html
import re

from mailraft.accounts.undelete import plan, recent
from mailraft.web.pages import deleted_mail
from mailraft.web.pages.formats import build_url
from web_samples import add_deleted_mail
from web_site import run_web_site


async def test_every_deleted_message_can_be_reached(tmp_path, monkeypatch):
    """Each page examines a bounded number of messages, and the next one continues after them."""
    monkeypatch.setattr(deleted_mail, "PAGE_ROWS", 2)
    monkeypatch.setattr(recent, "SEARCHED_MESSAGES_MAX", 4)
    async with run_web_site(tmp_path) as site:
        anna = await site.log_in("anna")
        raws = [b'From: "<i>" <ben%d@example.org>\r\n\r\n' % number for number in range(5)]
        stored = await site.store.append("anna", raws, "INBOX")
        await site.store.expunge_messages("anna", [each.message_id for each in stored])

        async def read_senders(path):
            text = (await anna.get(path)).text
            senders = "".join(re.findall(r"&lt;i&gt; &lt;ben(\d)@", text))
            link = re.search(r'rel="next" href="(.+?)"', text)
            return [senders, *(await read_senders(html.unescape(link[1])) if link else ())]

        assert await read_senders(deleted_mail.PATH) == ["43", "21", "0"]
        assert await read_senders(f"{deleted_mail.PATH}?search=BEN0") == ["", "0"]
        assert (await anna.get(f"{deleted_mail.PATH}?cursor=nonsense")).status == 400


async def test_a_selection_is_found_from_its_own_page(tmp_path, monkeypatch):
    """The restore of an old message does not read all newer ones."""
    monkeypatch.setattr(plan, "PAGE_SIZE", 1)
    monkeypatch.setattr(plan, "SELECTION_PAGES_MAX", 1)
    async with run_web_site(tmp_path) as site:
        anna = await site.log_in("anna")
        oldest, *_ = await add_deleted_mail(site.store, "anna", "abc")
        page = await site.store.list_expunged_page("anna", page_size=2)
        path = f"{deleted_mail.PATH}/messages"
        form = {f"message-{oldest}": "on"}
        assert "the list has changed" in (await anna.post(path, **form)).text
        await anna.post(build_url(path, cursor=page.next_page_token), **form)
        assert (await site.store.get_account("anna")).usage.messages == 1
