"""Every row of the doveadm table in docs/administration.md has its effect on `mailraft up`."""

from __future__ import annotations

import imaplib
import json
import re
import smtplib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from local_up import DEADLINE_S, invoke, log_in, run_up

PAGE = Path(__file__).parents[3] / "docs/administration.md"
MESSAGE = b"From: bob@example.net\r\nSubject: invoice\r\n\r\nPlease pay.\r\n"
SCRIPT = 'require "fileinto"; fileinto "Projects";\n'


class Table:
    """The rows of the page, which must be run in order."""

    def __init__(self) -> None:
        section = PAGE.read_text("utf-8").split("## Coming from doveadm")[1].split("\n## ")[0]
        rows = re.findall(r"^\| `(.+?)` \| `(.+?)` \|", section, re.MULTILINE)
        assert len(rows) == 21
        self.remaining: Iterator[tuple[str, str]] = iter(rows)

    def run_text(self, doveadm: str, options: str = "") -> bytes:
        """Run the next row, which must be that of the given doveadm command."""
        original, self.line = next(self.remaining)
        assert original.startswith(doveadm)
        return invoke(f"{self.line} {options}", stdin="new secret\n").stdout_bytes

    def run(self, doveadm: str) -> Any:
        return json.loads(self.run_text(doveadm, "--json"))


def list_mailboxes(imap: imaplib.IMAP4) -> set[str]:
    """Return the names that LIST reports."""
    return {each.split()[-1].decode().strip('"') for each in imap.list()[1]}


def search(imap: imaplib.IMAP4, mailbox: str, query: str = "ALL") -> list[bytes]:
    """Return the UIDs that match a query."""
    assert imap.select(mailbox, readonly=True)[0] == "OK"
    found = imap.uid("SEARCH", query)[1][0].split()
    imap.close()
    return found


def fetch(imap: imaplib.IMAP4, mailbox: str) -> bytes:
    """Return the first message of a mailbox."""
    imap.select(mailbox, readonly=True)
    raw = imap.fetch("1", "BODY.PEEK[]")[1][0][1]
    imap.close()
    return raw


@pytest.mark.slow
@pytest.mark.timeout(240)
def test_every_row_has_its_effect(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The commands run as printed, and an IMAP client sees what each reports or changes."""
    monkeypatch.chdir(tmp_path)
    Path("message.eml").write_bytes(MESSAGE)
    Path("filters.sieve").write_text(SCRIPT)
    table = Table()
    with run_up(tmp_path, nodes=1) as addresses:
        invoke("account create alice --max-bytes 1M --password-stdin", stdin="old secret\n")
        _check_users_and_connections(table, addresses["imap"])
        with log_in(addresses["imap"], "alice", "new secret") as imap:
            _check_mail(table, imap)
            table.run("sieve put")
            host, port = addresses["lmtp"].split(":")
            with smtplib.LMTP(host, int(port), "localhost", timeout=DEADLINE_S) as lmtp:
                lmtp.sendmail("bob@example.net", "alice@example.org", MESSAGE)
            assert (len(search(imap, "INBOX")), len(search(imap, "Projects"))) == (0, 2)
    assert not list(table.remaining)


def _check_users_and_connections(table: Table, address: str) -> None:
    assert table.run("user") == [{"account": "alice", "extension": "", "login": True}]
    invoke("account resolve nobody@example.org", status=4)
    with log_in(address, "alice@example.org", "old secret") as imap:
        table.run("pw")
        with pytest.raises((imaplib.IMAP4.abort, ConnectionError)):
            imap.noop()
    assert table.run("auth test") == {"account": "alice", "name": ""}
    invoke(table.line, stdin="old secret\n", status=1)
    with log_in(address, "alice", "new secret") as imap:
        assert re.search(rb"^alice +imap +127\.0\.0\.1 ", table.run_text("who"), re.MULTILINE)
        assert imap.noop()[0] == "OK"
        table.run("kick")
        with pytest.raises((imaplib.IMAP4.abort, ConnectionError)):
            imap.noop()


def _check_mail(table: Table, imap: imaplib.IMAP4) -> None:
    defaults = list_mailboxes(imap)
    table.run("mailbox create")
    assert list_mailboxes(imap) == {*defaults, "Work"}
    table.run("mailbox rename")
    assert list_mailboxes(imap) == {*defaults, "Projects"}
    table.run("save")
    assert fetch(imap, "INBOX") == MESSAGE
    assert re.search(rb"^INBOX +\S+ +inbox +1 +1 ", table.run_text("mailbox status"), re.MULTILINE)
    assert b"MESSAGES 1 UNSEEN 1" in imap.status("INBOX", "(MESSAGES UNSEEN)")[1][0]
    quota = table.run("quota get")
    assert (quota["bytes"], quota["max_bytes"]) == (len(MESSAGE), 1 << 20)
    assert b"STORAGE 1 1024" in imap.getquotaroot("INBOX")[1][1][0]
    assert [each["subject"] for each in table.run("search")["messages"]] == ["invoice"]
    assert search(imap, "INBOX", "SUBJECT invoice UNSEEN") == [b"1"]
    assert table.run_text("fetch") == MESSAGE
    table.run("flags add")
    assert search(imap, "INBOX", "SEEN") == [b"1"]
    table.run("move")
    assert (search(imap, "INBOX"), search(imap, "Projects")) == ([], [b"1"])
    invoke("account create bob")
    table.run("acl set")
    assert re.search(rb'"?bob"? "?lr\b', imap.getacl("Projects")[1][0])
    assert table.run("index")["rebuilding"]
    assert search(imap, "Projects", "BODY pay") == [b"1"]
    table.run("backup")
    assert [each.read_bytes() for each in Path("copy/.Projects/cur").iterdir()] == [MESSAGE]
    table.run("expunge")
    assert search(imap, "Projects") == []
    table.run("mailbox delete")
    assert list_mailboxes(imap) == defaults
    table.run("import")
    assert (fetch(imap, "Projects"), search(imap, "Projects", "SEEN")) == (MESSAGE, [b"1"])
