"""Tests Debian's Roundcube, with its default settings, on a newly created account."""

import asyncio
import http.cookiejar
import json
import re
import shutil
import urllib.parse
import urllib.request

import pytest
from tests.compat.mail_clients.plain_gateway import plain_gateway
from tests.compat.mail_clients.roundcube_instance import WEB_ROOT, roundcube

from mailraft.client import Consistency

MESSAGE = (
    "From: bob@example.org\r\nSubject: =?utf-8?q?Gr=C3=BC=C3=9Fe?=\r\n"
    "Content-Type: text/plain; charset=utf-8\r\n\r\nBis später\r\n"
).encode()


class Browser:
    """A minimal HTTP client that sends the same requests as Roundcube's web pages."""

    def __init__(self, port):
        self._port, self._token = port, ""
        cookies = urllib.request.HTTPCookieProcessor(http.cookiejar.CookieJar())
        self._opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), cookies)

    def request(self, query, **form):
        body = urllib.parse.urlencode({"_token": self._token, **form}).encode() if form else None
        with self._opener.open(f"http://127.0.0.1:{self._port}/?{query}", body, 60) as response:
            page = response.read().decode()
        if token := re.search(r'"request_token":"(\w+)"', page):
            self._token = token[1]
        return page

    def list_messages(self, mailbox):
        page = self.request(f"_task=mail&_action=list&_remote=1&_mbox={mailbox}")
        return json.loads(page)["exec"]


def use_webmail(directory, imap_port):
    """Use Roundcube to log in, read a message, flag it, move it to Trash and save a draft."""
    with roundcube(directory, imap_port) as port:
        browser = Browser(port)
        browser.request("_task=login")
        page = browser.request("_task=login", _action="login", _user="alice", _pass="secret")
        for role, name in (("drafts", "Drafts"), ("trash", "Trash"), ("junk", "Junk")):
            assert f'"{role}_mailbox":"{name}"' in page
        assert "_mbox=Sent" in page
        assert "Grüße" in browser.list_messages("INBOX")
        assert "Bis später" in browser.request("_task=mail&_action=show&_uid=1&_mbox=INBOX")
        action = "_task=mail&_remote=1&_action="
        browser.request(f"{action}mark", _uid="1", _mbox="INBOX", _flag="flagged")
        browser.request(f"{action}move", _uid="1", _mbox="INBOX", _target_mbox="Trash")
        assert "Grüße" in browser.list_messages("Trash")
        page = browser.request("_task=mail&_action=compose")
        browser.request(
            "_task=mail&_action=send",
            _id=re.search(r'"compose_id":"(\w+)"', page)[1],
            _draft="1",
            _from="alice@example.org",
            _to="bob@example.org",
            _subject="Unfinished",
            _message="Text",
        )
        assert "Unfinished" in browser.list_messages("Drafts")


@pytest.mark.skipif(
    not (shutil.which("php") and WEB_ROOT.is_dir()),
    reason="Roundcube is not installed (roundcube-core, roundcube-sqlite3, php-cli)",
)
@pytest.mark.timeout(300)
async def test_roundcube_works_on_a_new_account(tmp_path):
    """Roundcube finds the special-use mailboxes of a new account, and its changes reach the
    store.
    """
    async with plain_gateway(tmp_path) as (client, port):
        await client.deliver(MESSAGE, ["alice"])
        await asyncio.to_thread(use_webmail, tmp_path / "roundcube", port)
        trash = await client.find_mailbox("alice", "Trash", consistency=Consistency.LINEARIZABLE)
        [deleted] = (await client.list_messages("alice", trash.id)).messages
        assert list(deleted.keywords) == ["$flagged", "$seen"]
        assert not (await client.list_messages("alice", "INBOX")).messages
