"""Tests that `mail import` and `mail export` transfer Sieve scripts and other documents."""

from __future__ import annotations

import json
import shutil
import time
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from mailraft.accounts.scripts.out_of_office import DOCUMENT, OutOfOfficeReply
from mailraft.client import Client, Consistency, DeleteDocument, PutDocument
from mailraft.cluster.cli import app
from mailraft.cluster.errors import CorpusError
from mailraft.migrate.document_files import DocumentEntry
from mailraft.migrate.sources.sieve_scripts import find_scripts, read_scripts
from served_node import serve_node

KEEP, DISCARD, STOP = b"keep;\r\n", b"discard;\n", b"stop;"
_numbers = count(1)


def create_files(root: Path, files: dict[str, bytes | str]) -> None:
    """Create files below `root`. A string is the target of a symbolic link."""
    for name, content in files.items():
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.unlink(missing_ok=True)
        if isinstance(content, str):
            path.symlink_to(content)
        else:
            path.write_bytes(content)


@pytest.fixture
def maildir(tmp_path: Path) -> Path:
    """Return a Maildir with one message in the home directory `alice`."""
    create_files(tmp_path, {"alice/Maildir/cur/1700000000.M1.host:2,": b"Subject: a\n\nb\n"})
    return tmp_path / "alice" / "Maildir"


@pytest.mark.parametrize("home", ["..", ".", "home"])
@pytest.mark.parametrize(
    ("active_file", "active"),
    [
        ("sieve/b.sieve", "b"),
        ("/former/home/sieve/b.sieve", "b"),
        (DISCARD, "b"),
        (STOP, "dovecot.orig"),
    ],
)
def test_layouts(maildir: Path, home: str, active_file: bytes | str, active: str) -> None:
    """The active script may be a relative link, a broken absolute link, a copy, or a plain file."""
    files = {"sieve/a.sieve": KEEP, "sieve/b.sieve": DISCARD, "sieve/tmp/partial": b""}
    create_files(maildir / home, {**files, ".dovecot.sieve": active_file})
    found = find_scripts(maildir)
    assert found is not None
    plain = {"dovecot.orig": STOP} if active_file == STOP else {}
    assert found.sources == {"a": KEEP, "b": DISCARD, **plain}
    assert (found.active, found.problems) == (active, [])


def test_scripts_of_a_shared_parent_are_not_taken(tmp_path: Path) -> None:
    """A directory of global scripts beside the Maildirs of several users belongs to none."""
    create_files(tmp_path, {"alice/cur/1": b"", "sieve/global.sieve": DISCARD})
    assert find_scripts(tmp_path / "alice") is None


def test_other_locations(tmp_path: Path) -> None:
    """--sieve accepts a link, a directory of scripts or a file, and rejects anything else."""
    create_files(tmp_path, {"u/a.sieve": KEEP, "u/b.sieve": STOP, "u.sieve": "u/b.sieve"})
    for path, sources, active in (
        ("u.sieve", {"a": KEEP, "b": STOP}, "b"),
        ("u", {"a": KEEP, "b": STOP}, None),
        ("u/a.sieve", {"a": KEEP}, "a"),
    ):
        found = read_scripts(tmp_path / path)
        assert (found.sources, found.active) == (sources, active)
    with pytest.raises(CorpusError, match="no Sieve scripts"):
        read_scripts(tmp_path / "missing")


def test_links_cannot_leave_the_home_directory(maildir: Path, tmp_path: Path) -> None:
    """A link to a file outside the home directory, or to itself, is reported and not read."""
    create_files(tmp_path, {"other.sieve": DISCARD})
    links = {"sieve/a.sieve": "../../other.sieve", "sieve/loop.sieve": "loop.sieve"}
    create_files(maildir.parent, {**links, ".dovecot.sieve": "../other.sieve"})
    found = find_scripts(maildir)
    assert found is not None
    assert (found.sources, len(found.problems)) == ({}, 3)


class Account:
    """Runs the import and export commands for a new account."""

    def __init__(self, address: str, client: Client) -> None:
        self.name, self._address, self._client = f"user{next(_numbers)}", address, client
        client.create_account(self.name)

    def run(self, command: str, *words: str | Path, status: int = 0) -> Any:
        """Run `mailraft mail COMMAND`, assert its exit status, and return its JSON report."""
        options = ["--server", self._address, "--insecure", "--json"]
        result = CliRunner().invoke(app, ["mail", command, self.name, *map(str, words), *options])
        assert result.exit_code == status, (result.output, result.exception)
        return json.JSONDecoder().raw_decode(result.stdout)[0]

    def write(self, *changes: PutDocument | DeleteDocument) -> None:
        self._client.write_documents(self.name, changes)

    def read(self, field: str = "content") -> dict[str, Any]:
        """Return one field of every document, by name."""
        documents = self._client.list_documents(
            self.name, with_content=True, consistency=Consistency.LINEARIZABLE
        )
        return {each.name: getattr(each, field) for each in documents}


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, Client]]:
    """Yield the address and a client of a node that the tests of this module share."""
    with (
        serve_node(tmp_path_factory.mktemp("node")) as address,
        Client(address, insecure=True) as client,
    ):
        yield address, client


@pytest.fixture
def account(node: tuple[str, Client]) -> Account:
    """Return a new account."""
    return Account(*node)


def test_a_repeated_import(account: Account, maildir: Path) -> None:
    """A later run applies the changes of the source, and keeps those of the account."""
    files = {f"sieve/{name}.sieve": KEEP for name in "abcd"}
    create_files(maildir, {**files, ".dovecot.sieve": "/old/sieve/a.sieve", "sieve/a.svbin": b"\0"})
    report = account.run("import", maildir)
    assert (report["scripts"], report["imported"], report["passed_over"]) == (4, 1, {})
    assert account.read()["sieve/active"] == b"a"
    etags = account.read("etag")
    assert account.run("import", maildir)["scripts"] == 0
    assert account.read("etag") == etags

    account.write(
        PutDocument("sieve/scripts/b", STOP),
        PutDocument("sieve/scripts/c", STOP),
        DeleteDocument("sieve/scripts/d"),
        PutDocument("sieve/active", b""),
    )
    create_files(maildir, {"sieve/a.sieve": DISCARD, "sieve/c.sieve": DISCARD})
    [conflict] = account.run("import", maildir, status=1)["skipped"]
    assert "c.sieve: the account has a different script" in conflict
    assert account.read() == {
        "sieve/active": b"",
        "sieve/scripts/a": DISCARD,
        "sieve/scripts/b": STOP,
        "sieve/scripts/c": STOP,
    }


def test_activation_follows_the_source(account: Account, maildir: Path) -> None:
    """The active script follows the source until another one is activated in the account."""
    create_files(maildir.parent, {f"sieve/{name}.sieve": KEEP for name in "abc"})
    for name in ("a", "b", "", "a"):
        (maildir.parent / ".dovecot.sieve").unlink(missing_ok=True)
        if name:
            create_files(maildir.parent, {".dovecot.sieve": f"sieve/{name}.sieve"})
        account.run("import", maildir)
        assert account.read()["sieve/active"] == name.encode()
    account.write(PutDocument("sieve/active", b"c"))
    create_files(maildir.parent, {".dovecot.sieve": "sieve/b.sieve"})
    assert '"c" stays active' in account.run("import", maildir)["notes"][0]
    assert account.read()["sieve/active"] == b"c"


def test_invalid_scripts_are_reported(account: Account, maildir: Path) -> None:
    """Every run reports a script that does not compile, and imports the mail and other scripts."""
    files = {"sieve/good.sieve": KEEP, "sieve/bad.sieve": b'keep;\nrequire "vnd.dovecot.pipe";'}
    create_files(maildir.parent, {**files, ".dovecot.sieve": "sieve/bad.sieve"})
    for _ in range(2):
        report = account.run("import", maildir, status=1)
        [problem] = report["skipped"]
        assert "bad.sieve" in problem
        assert "line 2" in problem
        assert '"bad" was not imported' in report["notes"][0]
        assert report["found"] == 1
        assert account.read() == {"sieve/active": b"", "sieve/scripts/good": KEEP}
    create_files(maildir.parent, {"sieve/bad.sieve": STOP})
    account.run("import", maildir)
    assert account.read()["sieve/active"] == b"bad"


@pytest.mark.parametrize("options", [["--no-sieve"], ["--mailbox", "INBOX"]])
def test_scripts_can_be_left_out(account: Account, maildir: Path, options: list[str]) -> None:
    """Scripts that are not imported are listed as ignored, and --sieve imports others."""
    create_files(maildir.parent, {".dovecot.sieve": DISCARD, "elsewhere/x.sieve": KEEP})
    assert len(account.run("import", maildir, *options)["passed_over"]) == 1
    assert account.read() == {}
    account.run("import", maildir, "--sieve", maildir.parent / "elsewhere" / "x.sieve")
    assert account.read() == {"sieve/active": b"x", "sieve/scripts/x": KEEP}


@pytest.mark.parametrize("format_", ["maildir", "mbox", "eml", "thunderbird"])
def test_export_and_import(node: tuple[str, Client], tmp_path: Path, format_: str) -> None:
    """Documents survive with their expiry, except for the queue, which is reported."""
    old, new, directory = Account(*node), Account(*node), tmp_path / "export"
    node[1].create_mailbox(old.name, "sieve")
    expiry_ms = int(time.time() * 1000) + 3_600_000
    old.write(
        PutDocument("sieve/active", "Grüße 1.0".encode()),
        PutDocument("sieve/scripts/Grüße 1.0", KEEP),
        PutDocument("sieve/scripts/..", STOP),
        PutDocument("sieve/vacation/1", b"", expire_time_ms=expiry_ms),
        PutDocument("webmail/settings", b"\xff\0"),
    )
    contents, expiries = old.read(), old.read("expire_time_ms")
    old.write(PutDocument("queue/smtp/1", b"mail"))
    assert "1 outgoing mails" in old.run("export", directory, "--format", format_)["notes"][0]
    report = new.run("import", directory)
    assert (report["scripts"], report["documents"], report["passed_over"]) == (2, 2, {})
    assert (new.read(), new.read("expire_time_ms")) == (contents, expiries)
    new.write(DeleteDocument("webmail/settings"))
    assert new.run("import", directory)["documents"] == 0


@pytest.mark.parametrize("format_", ["maildir", "mbox"])
def test_an_out_of_office_reply(node: tuple[str, Client], tmp_path: Path, format_: str) -> None:
    """Dovecot gets a script while the reply is on, and an import restores only the record."""
    old = Account(*node)
    new = Account(*node)
    directory = tmp_path / "export"
    old.write(PutDocument(DOCUMENT, OutOfOfficeReply(True, text_body="Away").encode()))
    assert "out-of-office.sieve" in old.run("export", directory, "--format", format_)["notes"][0]
    (script,) = directory.glob("*out-of-office.sieve")
    assert 'vacation "Away";' in script.read_text()
    assert new.run("import", directory)["passed_over"] == {}
    assert new.read() == old.read()
    old.write(PutDocument(DOCUMENT, OutOfOfficeReply().encode()))
    old.run("export", directory, "--format", format_)
    assert not script.exists()


def test_a_repeated_export(account: Account, tmp_path: Path) -> None:
    """A later export removes the scripts that it wrote, but not the files of others."""
    directory = tmp_path / "export"
    account.write(
        PutDocument("sieve/active", b"a"),
        PutDocument("sieve/scripts/a", KEEP),
        PutDocument("sieve/scripts/b", STOP),
        PutDocument("sieve/scripts/" + "n" * 300, STOP),
    )
    [problem] = account.run("export", directory, "--format", "maildir", status=1)["skipped"]
    assert "too long" in problem
    assert (directory / "dovecot.sieve").readlink() == Path("sieve/a.sieve")
    shutil.copy(directory / "dovecot.sieve", directory / "sieve/foreign.sieve")
    account.write(
        PutDocument("sieve/active", b""),
        DeleteDocument("sieve/scripts/a"),
        DeleteDocument("sieve/scripts/" + "n" * 300),
    )
    account.run("export", directory, "--format", "maildir")
    assert {each.name for each in directory.glob("sieve/*")} == {"b.sieve", "foreign.sieve"}
    assert not (directory / "dovecot.sieve").is_symlink()


def test_a_damaged_document_file(account: Account, maildir: Path) -> None:
    """Invalid lines and queue entries are reported, and expired documents are omitted."""
    entries = (
        DocumentEntry("queue/smtp/1", b"mail", due_time_ms=1),
        DocumentEntry("no-collection"),
        DocumentEntry("a/large", bytes(1024 * 1024 + 1)),
        DocumentEntry("a/expired", expire_time_ms=1),
        DocumentEntry("a/good", b"1"),
    )
    lines = "".join(each.to_line() for each in entries).encode()
    create_files(maildir, {"documents.jsonl": lines + b'[]\n\xff\n{"name": "a/trunc'})
    assert len(account.run("import", maildir, status=1)["skipped"]) == 6
    assert account.read() == {"a/good": b"1"}


@pytest.mark.slow
def test_mailbox_names_are_adapted(account: Account, maildir: Path) -> None:
    """A dry run reports the same rules, and a repeated import leaves an edited script alone."""
    source = b'require "fileinto";\nfileinto "INBOX.Clubs.Chess";\nfileinto "Gone";\n'
    name = "sieve/scripts/dovecot.orig"
    create_files(maildir, {".Clubs.Chess/cur/1.M1.host:2,": b"Subject: c\n\nd\n"})
    create_files(maildir.parent, {".dovecot.sieve": source})
    dry = account.run("import", maildir, "--dry-run")
    assert account.read() == {}
    report = account.run("import", maildir)
    assert (dry["notes"], dry["scripts"]) == (report["notes"], report["scripts"])
    assert ['"Clubs/Chess"' in report["notes"][0], "line 3" in report["notes"][1]] == [True, True]
    assert account.read()[name] == source.replace(b"INBOX.Clubs.", b"Clubs/")
    assert account.run("import", maildir)["scripts"] == 0
    create_files(maildir.parent, {".dovecot.sieve": source + STOP})
    assert account.run("import", maildir)["scripts"] == 1
    assert account.read()[name] == source.replace(b"INBOX.Clubs.", b"Clubs/") + STOP
    account.write(PutDocument(name, KEEP))
    assert (account.run("import", maildir)["skipped"], account.read()[name]) == ([], KEEP)
