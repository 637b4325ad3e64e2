"""Exports can be opened by other mail software, and later runs keep them in sync."""

import asyncio
import contextlib
import dataclasses
import datetime as dt
import json
import mailbox
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from tests.unit.node.services.test_node import ALICE, BOB, FakeNode, start_fake_node
from typer.testing import CliRunner, Result

from damage_sweep import run_target
from flushes import record_flushes
from mailraft.accounts.scripts.store import SCRIPTS_PREFIX
from mailraft.client import AsyncClient, MailboxRole, NewMessage, PutDocument
from mailraft.cluster.cli import app
from mailraft.cluster.errors import FileError, SettingsError
from mailraft.migrate import files as mailfiles
from mailraft.migrate.exports.exporter import _TARGETS, Exporter, ExportReport, open_target
from mailraft.migrate.exports.target import ExportTarget
from mailraft.migrate.files import (
    HIDDEN_INDEX_NAME,
    INDEX_NAME,
    ExportFormat,
    ExportIndex,
    IndexEntry,
)
from one_node import OneNode

WHEN = dt.datetime(2010, 3, 2, 10, 11, 12, tzinfo=dt.UTC)


def make_message(name: str) -> bytes:
    """Return a message whose subject is `name`."""
    return f"From: ann@example.org\r\nSubject: {name}\r\n\r\nFrom me\r\n".encode()


def make_new_message(name: str, *keywords: str, deleted: bool = False) -> NewMessage:
    """Return a message to append, with the subject `name` and the given flags."""
    return NewMessage(make_message(name), keywords, WHEN, deleted)


@asynccontextmanager
async def running_store() -> AsyncIterator[tuple[AsyncClient, FakeNode]]:
    """Run a node with the account ALICE, and yield a client and the node."""
    async with start_fake_node() as (node, _):
        node.time_ms = time.time_ns() // 1_000_000
        async with AsyncClient(f"127.0.0.1:{node.port}", insecure=True, direct=False) as client:
            await client.create_account(ALICE)
            yield client, node


async def export(
    client: AsyncClient,
    directory: Path,
    format_: ExportFormat,
    account: str = ALICE,
    mailbox: str = "",
) -> ExportReport:
    """Run the equivalent of `mailraft mail export` once."""
    return await Exporter(client, account, open_target(directory, format_), mailbox).run()


def read_mbox(path: Path) -> list[tuple[bytes, mailbox.mboxMessage]]:
    """Read an mbox file with Python's mailbox module, and return raw and parsed messages."""
    with contextlib.closing(mailbox.mbox(path, create=False)) as box:
        return [(box.get_bytes(key).replace(b">From", b"From"), box[key]) for key in box.iterkeys()]


def read_tree(directory: Path) -> dict[str, object]:
    """Return the content of all files below a directory, with the index as sorted lines."""
    contents: dict[str, object] = {}
    for path in directory.rglob("*"):
        name = path.relative_to(directory).as_posix()
        if path.name.endswith(INDEX_NAME):
            contents[name] = sorted(path.read_text("utf-8").splitlines())
        elif path.is_file():
            contents[name] = path.read_bytes()
        else:
            contents[name] = "folder"
    return contents


@pytest.mark.parametrize("format_", list(ExportFormat))
async def test_repeated_export_equals_fresh_export(format_: ExportFormat, tmp_path: Path) -> None:
    """After messages and mailboxes have changed, a repeated export equals a fresh one."""
    async with running_store() as (client, _):
        work = (await client.create_mailbox(ALICE, "Work")).id
        below = (await client.create_mailbox(ALICE, "Below", parent_id=work)).id
        old = (await client.create_mailbox(ALICE, "Old")).id
        one, two, _ = await client.append(
            ALICE,
            [
                make_new_message("one", "$seen", "travel"),
                make_new_message("two"),
                make_new_message("three"),
            ],
        )
        await client.append(ALICE, [make_new_message("four", "$flagged")], below)
        await client.append(ALICE, [make_new_message("five")], old)
        first = await export(client, tmp_path / "out", format_)
        assert (first.found, first.exported, first.before) == (5, 5, 0)

        await client.move_messages(ALICE, [one.message_id], work, source="INBOX")
        await client.expunge_messages(ALICE, [two.message_id])
        await client.update_mailbox(ALICE, below, name="Entwürfe")
        await client.delete_mailbox(ALICE, old, force=True)
        again = (await client.create_mailbox(ALICE, "Old")).id
        await client.append(
            ALICE, [make_new_message("six", "$answered", "travel", deleted=True)], again
        )
        report = await export(client, tmp_path / "out", format_)
        counts = (report.found, report.exported, report.before, report.changed, report.removed)
        assert counts == (4, 2, 2, 1, 3)
        await export(client, tmp_path / "new", format_)
        assert read_tree(tmp_path / "out") == read_tree(tmp_path / "new")

        before = read_tree(tmp_path / "out")
        report = await export(client, tmp_path / "out", format_)
        assert dataclasses.astuple(report) == (4, 0, 4, 0, 0, [], [], 0, 0)
        assert read_tree(tmp_path / "out") == before


@pytest.mark.parametrize("format_", list(ExportFormat))
async def test_an_export_survives_a_power_failure(
    format_: ExportFormat, tmp_path: Path, tmp_path_factory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nothing is indexed, removed or reported before what it depends on has been flushed."""
    out = tmp_path / "out"
    append_to_index = ExportTarget._append_to_index
    write_index = ExportTarget._write_index
    remove = _TARGETS[format_]._remove

    def append_flushed(target: ExportTarget, entries: list[IndexEntry]) -> None:
        assert all(flushes.has_content(out / each.file) for each in entries)
        append_to_index(target, entries)

    def remove_last(target: ExportTarget, path: Path) -> None:
        assert all(flushes.is_durable(out / each.file, below=out) for each in target._messages)
        remove(target, path)

    def write_index_last(target: ExportTarget, entries: list[IndexEntry]) -> None:
        assert [each for each in flushes.list_unflushed(out) if each != target._index] == []
        write_index(target, entries)
        assert flushes.is_durable(target._index, below=out)

    monkeypatch.setattr(ExportTarget, "_write_index", write_index_last)
    monkeypatch.setattr(ExportTarget, "_append_to_index", append_flushed)
    monkeypatch.setattr(_TARGETS[format_], "_remove", remove_last)
    async with run_target(tmp_path_factory.mktemp("node")) as (cluster, _):
        client = cluster.client
        await client.create_account(ALICE)
        work = (await client.create_mailbox(ALICE, "Work")).id
        below = (await client.create_mailbox(ALICE, "Below", parent_id=work)).id
        one, two = await client.append(ALICE, [make_new_message("one"), make_new_message("two")])
        await client.append(ALICE, [make_new_message("three")], below)
        await client.write_documents(ALICE, [PutDocument(f"{SCRIPTS_PREFIX}main", b"keep;")])
        with record_flushes() as flushes:
            assert (await export(client, out, format_)).scripts == 1
            assert flushes.list_unflushed(tmp_path) == []
            await client.move_messages(ALICE, [one.message_id], work, source="INBOX")
            await client.expunge_messages(ALICE, [two.message_id])
            await client.update_mailbox(ALICE, below, name="Renamed")
            await export(client, out, format_)
            assert flushes.list_unflushed(tmp_path) == []


async def test_maildir_export_for_dovecot_and_mutt(tmp_path: Path) -> None:
    """A Maildir++ export has encoded names, flags, keywords, dates, UIDs and subscriptions.

    Empty mailboxes are exported too.
    """
    async with running_store() as (client, _):
        work = await client.create_mailbox(ALICE, "Work")
        drafts = await client.create_mailbox(
            ALICE, "Entwürfe & v1.2", parent_id=work.id, subscribed=True
        )
        await client.append(
            ALICE, [make_new_message("one", "$seen", "$forwarded", "travel", deleted=True)]
        )
        await client.append(
            ALICE, [make_new_message("two", "$draft", "$flagged", "$answered")], drafts.id
        )
        await export(client, tmp_path / "out", ExportFormat.MAILDIR)
    directory = ".Work.Entw&APw-rfe &- v1\\2e2"
    assert {each.name for each in (tmp_path / "out").iterdir() if each.is_dir()} == {
        *("cur", "new", "tmp", ".Work", directory)
    }
    [one] = (tmp_path / "out" / "cur").iterdir()
    [two] = (tmp_path / "out" / directory / "cur").iterdir()
    assert one.name.endswith(":2,PSTab")
    assert two.name.endswith(":2,DFR")
    assert one.stat().st_mtime == two.stat().st_mtime == WHEN.timestamp()
    assert (tmp_path / "out" / "dovecot-keywords").read_text() == "0 $forwarded\n1 travel\n"
    header, line = (tmp_path / "out" / directory / "dovecot-uidlist").read_text().splitlines()
    assert header.startswith(f"3 V{drafts.uid_validity} N2 G")
    assert line == f"1 :{two.name.partition(':')[0]}"
    assert (tmp_path / "out" / ".Work" / "maildirfolder").is_file()
    assert (tmp_path / "out" / "subscriptions").read_text() == f"INBOX\n{directory[1:]}\n"


@pytest.mark.parametrize(
    ("format_", "names"),
    [
        (
            ExportFormat.MBOX,
            ["Empty.mbox", "INBOX.mbox", "Work.mbox", "Work.Zürich v1%2E2%2F3.mbox"],
        ),
        (ExportFormat.THUNDERBIRD, ["Empty", "INBOX", "Work", "Work.sbd/Zürich v1.2%2F3"]),
    ],
)
async def test_mbox_export_for_mutt_and_thunderbird(
    format_: ExportFormat, names: list[str], tmp_path: Path
) -> None:
    """An mbox export has flags in the fields that mutt and Thunderbird read, and dated
    separators.
    """
    async with running_store() as (client, _):
        work = await client.create_mailbox(ALICE, "Work")
        await client.create_mailbox(ALICE, "Empty")
        below = await client.create_mailbox(ALICE, "Zürich v1.2/3", parent_id=work.id)
        await client.append(
            ALICE, [make_new_message("one", "$seen", "$flagged", "travel"), make_new_message("two")]
        )
        await client.append(ALICE, [make_new_message("three", "$answered", deleted=True)], below.id)
        await export(client, tmp_path, format_)
    file_names = {name for name, content in read_tree(tmp_path).items() if content != "folder"}
    assert file_names - {INDEX_NAME, HIDDEN_INDEX_NAME} == set(names)
    (_, one), (raw, _) = read_mbox(tmp_path / names[1])
    assert (one.get_flags(), one["X-Keywords"], one["X-Mozilla-Keys"]) == ("ROF", *["travel"] * 2)
    assert one["X-Mozilla-Status"] == "0005"
    assert one.get_from() == f"MAILER-DAEMON {time.asctime(WHEN.timetuple())}"
    assert raw == make_message("two")
    [(raw, three)] = read_mbox(tmp_path / names[3])
    assert raw.endswith(b"\r\n" + make_message("three"))
    assert three.get_flags() == "OAD"


async def test_directory_holds_one_account_in_one_format(tmp_path: Path) -> None:
    """An export directory rejects another format, another account and a recreated account."""
    async with running_store() as (client, node):
        await client.create_account(BOB)
        for account in (ALICE, BOB):
            await client.append(account, [make_new_message(account)])
        await export(client, tmp_path / "out", ExportFormat.MBOX)
        before = read_tree(tmp_path / "out")
        with pytest.raises(SettingsError, match=f"contains the mail of account '{ALICE}'"):
            await export(client, tmp_path / "out", ExportFormat.MBOX, BOB)
        for format_ in set(ExportFormat) - {ExportFormat.MBOX}:
            with pytest.raises(SettingsError, match="another format"):
                await export(client, tmp_path / "out", format_)
        await client.delete_account(ALICE, force=True)
        node.time_ms += 1
        await client.create_account(ALICE)
        await client.append(ALICE, [make_new_message(ALICE)])
        with pytest.raises(SettingsError, match="an earlier account"):
            await export(client, tmp_path / "out", ExportFormat.MBOX)
        assert read_tree(tmp_path / "out") == before


@pytest.mark.parametrize("format_", [ExportFormat.MBOX, ExportFormat.MAILDIR, ExportFormat.EML])
async def test_export_by_earlier_release_is_continued(
    format_: ExportFormat, tmp_path: Path
) -> None:
    """An export by version 0.3.0, which recorded no account or flags, is upgraded in place.

    Continuing it with a different account is rejected.
    """
    async with running_store() as (client, _):
        await client.create_account(BOB)
        drafts = await client.create_mailbox(ALICE, "Entwürfe")
        await client.append(
            ALICE, [make_new_message("one", "$seen"), make_new_message("two")], drafts.id
        )
        await client.append(BOB, [make_new_message("three")])
        await export(client, tmp_path / "new", format_)
        _convert_to_030(tmp_path / "new", tmp_path / "out", format_)
        with pytest.raises(SettingsError, match=f"mail that is not in account '{BOB}'"):
            await export(client, tmp_path / "out", format_, BOB)
        report = await export(client, tmp_path / "out", format_)
        assert (report.exported, report.before) == (0, 2)
        assert read_tree(tmp_path / "out") == read_tree(tmp_path / "new")


def _convert_to_030(export_directory: Path, directory: Path, format_: ExportFormat) -> None:
    """Copy the messages of an export into a directory, in the layout of version 0.3.0."""
    directory.mkdir()
    end_bytes = 0
    for entry in ExportIndex.read(export_directory / INDEX_NAME).entries.values():
        if not entry.message_id:
            continue
        raw = make_message("one" if entry.uid == 1 else "two")
        name, message = (
            "Entw%C3%BCrfe.mbox",
            mailfiles.format_mbox_message(raw, entry.internal_time_ms),
        )
        if format_ is ExportFormat.MBOX:
            end_bytes += len(message)
        else:
            name = f"{'.' * (format_ is ExportFormat.MAILDIR)}Entw%C3%BCrfe"
            name, message = name + entry.file[entry.file.index("/") :], raw
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        with (directory / name).open("ab") as file:
            file.write(message)
        line = dataclasses.asdict(dataclasses.replace(entry, file=name, end_bytes=end_bytes))
        del line["account"], line["account_created_ms"]
        with (directory / INDEX_NAME).open("a", encoding="utf-8") as file:
            file.write(json.dumps(line, ensure_ascii=False) + "\n")


@pytest.mark.parametrize("format_", list(ExportFormat))
async def test_changes_by_other_programs_are_repaired(
    format_: ExportFormat, tmp_path: Path
) -> None:
    """The next export restores files that other software has renamed, modified or deleted."""
    async with running_store() as (client, _):
        await client.append(ALICE, [make_new_message(str(number)) for number in range(5)])
        await export(client, tmp_path / "out", format_)
        expected = read_tree(tmp_path / "out")
        files = [path for path in (tmp_path / "out").rglob("*") if path.is_file()]
        messages = sorted(each for each in files if b"ann@example" in each.read_bytes()[:200])
        if format_ is ExportFormat.MAILDIR:
            messages[0].rename(tmp_path / "out" / "new" / messages[0].name.partition(":")[0])
            messages[1].rename(f"{messages[1]}S")
            messages[2].unlink()
        elif format_ is ExportFormat.EML:
            messages[0].unlink()
            messages[1].write_bytes(b"cut")
        else:
            whole = messages[0].read_bytes()
            messages[0].write_bytes(whole.replace(b"Subject: 2", b"Status: RO\nSubject: 2"))
        report = await export(client, tmp_path / "out", format_)
        assert report.exported == {ExportFormat.MAILDIR: 1, ExportFormat.EML: 2}.get(format_, 3)
        assert report.exported + report.before == 5
        if format_ in (ExportFormat.MAILDIR, ExportFormat.EML):
            assert read_tree(tmp_path / "out") == expected
        else:
            expected_now = [make_message(str(number)) for number in range(5)]
            assert [raw for raw, _ in read_mbox(messages[0])] == expected_now


async def test_message_moved_during_export_is_not_missed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An export includes a message that is moved or delivered into an already listed mailbox."""
    async with running_store() as (client, _):
        work = await client.create_mailbox(ALICE, "Work")
        [one] = await client.append(ALICE, [make_new_message("one")], work.id)
        real_iter_messages, moved = client.iter_messages, []

        async def iter_and_move(account: str, mailbox: str, **args: int) -> AsyncIterator[object]:
            async for message in real_iter_messages(account, mailbox, **args):
                yield message
            if not moved:
                moved.append(mailbox)
                await client.move_messages(ALICE, [one.message_id], "INBOX", source=work.id)
                await client.append(ALICE, [make_new_message("two")])

        monkeypatch.setattr(client, "iter_messages", iter_and_move)
        report = await export(client, tmp_path, ExportFormat.MAILDIR)
    assert (report.found, report.exported) == (2, 2)
    assert len(list((tmp_path / "cur").iterdir())) == 2


async def test_unwritable_directory_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An export error names the directory, even if the operating system reports no file name."""
    async with running_store() as (client, _):
        await client.append(ALICE, [make_new_message("one")])
        (tmp_path / "file").write_text("x")
        with pytest.raises(SettingsError, match="file is not a directory"):
            await export(client, tmp_path / "file", ExportFormat.EML)

        def fail_with_disk_full(*_: object, **__: object) -> None:
            raise OSError(28, "No space left on device")

        monkeypatch.setattr(mailfiles, "write_file", fail_with_disk_full)
        with pytest.raises(FileError, match=r"cannot write to .*out: No space left"):
            await export(client, tmp_path / "out", ExportFormat.EML)
        target = open_target(tmp_path / "out", ExportFormat.EML)
        with pytest.raises(SettingsError, match="another export is writing"):
            await export(client, tmp_path / "out", ExportFormat.EML)
        target.close()


@pytest.fixture(scope="module")
def node() -> Iterator[OneNode]:
    """Run a node with three accounts, two of which have a mailbox Work."""
    instance = OneNode()
    instance.set_clock(time.time_ns() // 1_000_000)
    for account in ("ann@example.org", "bob", ".."):
        instance.wait(instance.client.create_account(account))
        instance.wait(instance.client.append(account, [make_new_message(account)]))
    for account in ("ann@example.org", "bob"):
        parent = instance.wait(
            instance.client.create_mailbox(account, "Work", role=MailboxRole.ARCHIVE)
        )
        below = instance.wait(instance.client.create_mailbox(account, "2010", parent_id=parent.id))
        instance.wait(instance.client.append(account, [make_new_message("work")], below.id))
    yield instance
    instance.close()


def run(node: OneNode, *arguments: object) -> Result:
    """Run `mailraft mail export` with the given arguments."""
    address = node.wait(node.client.cluster_map()).nodes[0].address
    command = ["mail", "export", *map(str, arguments), "--server", address, "--insecure"]
    return node.wait(asyncio.to_thread(CliRunner().invoke, app, command))


@pytest.mark.slow
def test_exporting_several_accounts(node: OneNode, tmp_path: Path) -> None:
    """Each account is exported to its own subdirectory, and one failure does not stop the
    others.
    """
    result = run(node, "--all", tmp_path / "all", "--format", "maildir", "-o", "json")
    accounts = json.loads(result.stdout)["accounts"]
    counts = {each["account"]: (each["found"], each["exported"]) for each in accounts}
    assert counts == {"..": (1, 1), "ann@example.org": (2, 2), "bob": (2, 2)}
    assert {each.name for each in (tmp_path / "all").iterdir()} == {
        *("%2E%2E", "ann@example.org", "bob")
    }
    (tmp_path / "two" / "bob").mkdir(parents=True)
    (tmp_path / "two" / "bob" / "notes").write_text("x")
    result = run(node, "ann@example.org", "bob", tmp_path / "two")
    assert result.exit_code == 1
    assert "is not empty and does not contain an export" in result.stderr
    assert (tmp_path / "two" / "ann@example.org" / "INBOX.mbox").is_file()
    assert run(node, "bob", tmp_path / "one").exit_code == 0
    assert (
        "already holds the export of a single account"
        in run(node, "--all", tmp_path / "one").stderr
    )
    for arguments in (["bob"], ["--all", "bob", tmp_path / "x"]):
        assert "specify either an account or --all" in run(node, *arguments).stderr


def test_exporting_one_mailbox(node: OneNode, tmp_path: Path) -> None:
    """A single mailbox can be exported by path or as INBOX, and earlier exports are kept."""
    for mailbox_, files in (("Work/2010", 1), ("inbox", 2), ("Work", 3)):
        assert run(node, "bob", tmp_path / "out", "--mailbox", mailbox_).exit_code == 0
        assert len(list((tmp_path / "out").glob("*.mbox"))) == files
    assert run(node, "bob", tmp_path / "out", "--mailbox", "Play").exit_code == 4


def test_index_lists_empty_mailboxes(node: OneNode, tmp_path: Path) -> None:
    """The export index has an entry with the role of each mailbox, even of an empty one."""
    run(node, "bob", tmp_path / "out")
    entries = ExportIndex.read(tmp_path / "out" / INDEX_NAME).entries
    work = entries["Work.mbox", 0]
    assert isinstance(work, IndexEntry)
    assert (work.mailbox, work.role, work.message_id) == (("Work",), MailboxRole.ARCHIVE, "")


async def test_stale_mbox_flags_are_masked(tmp_path: Path) -> None:
    """An unread message that contains "Status: RO" is unread for readers of the exported mbox."""
    async with running_store() as (client, _):
        await client.append(ALICE, [b"Status: RO\nX-Status: F\nSubject: a\n\nText\n"])
        await export(client, tmp_path, ExportFormat.MBOX)
    [(_, message)] = read_mbox(tmp_path / "INBOX.mbox")
    assert message.get_flags() == ""


async def test_maildir_keyword_letters_are_stable(tmp_path: Path) -> None:
    """Maildir keyword letters keep their meaning across runs, and excess keywords are reported."""
    async with running_store() as (client, _):
        await client.append(ALICE, [make_new_message("one", "z")])
        await export(client, tmp_path, ExportFormat.MAILDIR)
        await client.append(
            ALICE, [make_new_message("two", *(f"k{number:02}" for number in range(26)))]
        )
        [note] = (await export(client, tmp_path, ExportFormat.MAILDIR)).notes
    assert "k25" in note
    assert (tmp_path / "dovecot-keywords").read_text().startswith("0 z\n")
