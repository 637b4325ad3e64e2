"""Tests of paging through deleted mail, and of searching it by sender."""

from __future__ import annotations

import html
import re

from mailraft.accounts.undelete import recent
from mailraft.web.pages import deleted_mail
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
