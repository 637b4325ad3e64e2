"""The mail file formats, and round trips through export and import."""

import hashlib
import io
import json
import tarfile
import time
import tracemalloc
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
import zstandard
from hypothesis import given
from hypothesis import strategies as st
from tests.unit.node.services.test_node import ALICE, BOB, FakeNode, account_in, start_fake_node

from corpora import list_corpora
from mailbox_audit import audit
from mailraft.client import AsyncClient, MailboxRole, NewMessage, errors
from mailraft.cluster.errors import CorpusError, SettingsError
from mailraft.migrate import files as mailfiles
from mailraft.migrate.corpus import Corpus, default_path
from mailraft.migrate.exports.exporter import Exporter, open_target
from mailraft.migrate.exports.exporter import ExportReport as Exported
from mailraft.migrate.files import ExportFormat, IndexEntry
from mailraft.migrate.imports import writer as mail_import
from mailraft.migrate.imports.importer import Importer, check_size
from mailraft.migrate.imports.report import ImportReport
from mailraft.migrate.imports.state import ImportRecord, ImportState
from mailraft.migrate.sources import maildir, mbox
from mailraft.migrate.sources.reading import FileSource
from mailraft.migrate.sources.source import SkippedItem, SourceMessage
from mailraft.wire.limits import MESSAGE_MAX_BYTES
from permissions import list_accessible_to_others

MAX = 1_000_000
CAROL = account_in(0, "carol")


def hash_messages(raws: Iterator[bytes] | list[bytes]) -> list[str]:
    """Return the sorted SHA-256 digests of messages, for comparisons that ignore their order."""
    return sorted(hashlib.sha256(raw).hexdigest() for raw in raws)


@dataclass(frozen=True)
class ReadResult:
    """A message that an import source yields, or the problem that prevented reading it."""

    raw: bytes
    problem: str = ""
    mailbox: tuple[str, ...] = ()
    keywords: tuple[str, ...] = ()


def read_results(path: Path, max_bytes: int) -> list[ReadResult]:
    """Return the messages and problems that an import finds at a path."""
    results = []
    for each in FileSource(path, max_bytes):
        if isinstance(each, SkippedItem) and each.lost and "index" not in each.name:
            results.append(ReadResult(b"", each.reason))
        elif isinstance(each, SourceMessage):
            try:
                raw = check_size(each.read() or b"", max_bytes)
            except CorpusError as error:
                results.append(ReadResult(b"", error.message))
            else:
                results.append(ReadResult(raw, "", each.folder.path, each.keywords))
    return results


def read_mbox(written: bytes, max_bytes: int = MAX) -> list[bytes | str]:
    """Return each message of an mbox file, or the problem that prevented reading it."""
    return [each.problem or each.raw for each in mbox.read(io.BytesIO(written), max_bytes)]


class SilentProgress:
    """A progress bar that displays nothing."""

    def advance(self, done: int) -> None:
        pass


# ---- File formats --------------------------------------------------------------------------------

LINES = st.sampled_from(
    [b"From ", b">From ", b">>From x", b"From a 10:00 2024", b"x", b"", b"\xff\x00", b"From"]
)
RAW = st.lists(st.tuples(LINES, st.sampled_from([b"\n", b"\r\n", b"\r", b"", b"\n\n"]))).map(
    lambda lines: b"".join(line + end for line, end in lines)
)


@given(st.lists(RAW, min_size=1, max_size=5))
def test_mbox_round_trip(raws: list[bytes]) -> None:
    """Any messages that are written to an mbox file are read back byte for byte."""
    written = b"".join(mailfiles.format_mbox_message(raw, 1_700_000_000_000) for raw in raws)
    assert read_mbox(written) == raws
    # Other programs recognize a separator only after an empty line.
    assert written.count(b"\n\nFrom MAILER-DAEMON") == len(raws) - 1


def test_an_earlier_export_of_a_message_without_a_final_newline() -> None:
    """Up to 0.7.0, a single newline followed such a message."""
    separator = b"From MAILER-DAEMON Thu Jan  1 00:00:00 1970\n"
    written = separator + b"Subject: a\n" + separator + b"Subject: b\n\n"
    assert read_mbox(written) == [b"Subject: a", b"Subject: b\n"]


@given(RAW)
def test_quoting_can_be_undone(raw: bytes) -> None:
    """The mboxrd quoting is reversible, and leaves no line that starts with "From "."""
    quoted = mailfiles.quote_from_lines(raw)
    assert mailfiles.unquote_from_lines(quoted) == raw
    assert not any(line.startswith(b"From ") for line in quoted.split(b"\n"))


@pytest.mark.slow
@pytest.mark.parametrize("path", list_corpora(), ids=lambda path: path.name)
def test_mbox_round_trip_of_corpus(path: Path, tmp_path: Path) -> None:
    """Every corpus message is read back from an mbox file with the same bytes and in order."""
    raws = [message.raw for message in Corpus(path)]
    written = tmp_path / "all.mbox"
    with written.open("wb") as file:
        for raw in raws:
            file.write(mailfiles.format_mbox_message(raw, 0))
    with written.open("rb") as file:
        assert [each.raw for each in mbox.read(file, 4 * MAX)] == raws


def test_mbox_written_by_other_software() -> None:
    """Lines that only resemble a separator are body text, and text before the first is ignored."""
    other = (
        b"leading\nFrom ann@example.org Sat Jan  3 01:05:34 1996\nSubject: a\n\n"
        b"From here on it is text\n>From quoted\n\n"
        b"From bob Sat Jan  3 01:05:34 1996 +0100\nSubject: b\n\nb\n\n"
    )
    assert read_mbox(other) == [
        b"Subject: a\n\nFrom here on it is text\nFrom quoted\n",
        b"Subject: b\n\nb\n",
    ]


def test_oversized_message_does_not_stop_the_reader() -> None:
    """An oversized message in an mbox file is reported, and the next message is still read."""
    raws = [b"small", b"x\n" * 5_000, b"next"]
    written = b"".join(mailfiles.format_mbox_message(raw, 0) for raw in raws)
    results = read_mbox(written, 1_000)
    assert results == [b"small", "larger than 1000 bytes", b"next"]


NAMES = st.text(st.characters(exclude_categories=["Cs", "Cc"]), min_size=1, max_size=20)


@given(st.lists(NAMES, min_size=1, max_size=3).map(tuple))
def test_mailbox_paths_become_valid_file_names(path: tuple[str, ...]) -> None:
    """File names of mailboxes have no slash, are not hidden, are reversible and are short
    enough.
    """
    name = mailfiles.format_file_name(path)
    assert "/" not in name
    assert not name.startswith(".")
    assert len(name) <= mailfiles.NAME_MAX_CHARS
    directory = mailfiles.format_maildir_directory(path)
    if len("".join(path).encode()) < 40 and path != ("INBOX",):
        assert maildir.parse_directory_name(directory) == path
    assert len(mailfiles.format_file_name(("ä" * 85,) * 16)) <= mailfiles.NAME_MAX_CHARS


def test_flags_in_maildir_file_names(tmp_path: Path) -> None:
    """A Maildir file name encodes the standard flags, and omits keywords that have no letter."""
    name = mailfiles.format_maildir_name("M1", 1_700_000_000_000, ("$seen", "$flagged", "x"), True)
    assert name == "1700000000.M1.mailraft:2,FST"
    (tmp_path / "cur").mkdir()
    (tmp_path / "cur" / name).touch()
    (tmp_path / "cur" / "1800000000.M1.host").touch()
    one, two = maildir.Maildir(tmp_path, {})
    assert (one.keywords, one.deleted) == (("$flagged", "$seen"), True)
    assert (two.keywords, two.deleted) == ((), False)


def test_invalid_index_lines_are_reported(tmp_path: Path) -> None:
    """Invalid index lines are reported, valid ones are read, and unknown fields are ignored."""
    good = IndexEntry("a.eml", 1, "00", ("INBOX",), keywords=("$seen",))
    path = tmp_path / mailfiles.INDEX_NAME
    later = json.dumps({**json.loads(good.to_line()), "file": "b.eml", "shape": "round"})
    path.write_text(f'{good.to_line()}[]\n{{"file": 1}}\n{later}\n{{"file"', "utf-8")
    index = mailfiles.ExportIndex.read(path)
    assert index.entries["a.eml", 0] == good
    assert ("b.eml", 0) in index.entries
    assert [problem.partition(": ")[0] for problem in index.problems] == [
        "index.jsonl:2",
        "index.jsonl:3",
        "index.jsonl:5",
    ]


def test_source_formats_are_detected(tmp_path: Path) -> None:
    """Each file format is detected, and corrupt or empty messages are reported without raising."""
    (tmp_path / "box").mkdir()
    (tmp_path / "box" / "a.mbox").write_bytes(mailfiles.format_mbox_message(b"1", 0))
    (tmp_path / "md" / "cur").mkdir(parents=True)
    (tmp_path / "md" / "cur" / "1.x:2,SR").write_bytes(b"2")
    (tmp_path / "md" / ".Work.Lists" / "new").mkdir(parents=True)
    (tmp_path / "md" / ".Work.Lists" / "new" / "2.x").write_bytes(b"3")
    (tmp_path / "tree" / "deep").mkdir(parents=True)
    (tmp_path / "tree" / "deep" / "x.eml").write_bytes(b"4")
    (tmp_path / "tree" / "empty.eml").write_bytes(b"")
    (tmp_path / "tree" / "large.eml").write_bytes(b"x" * 100)
    (tmp_path / "tree" / "other.eml").write_bytes(b"5")
    entry = IndexEntry("other.eml", 1, "beef", ("INBOX",))
    (tmp_path / "tree" / "index.jsonl").write_text(entry.to_line(), "utf-8")

    def read(name: str) -> list[ReadResult]:
        return read_results(tmp_path / name, 50)

    assert [each.raw for each in read("box")] == [b"1"]
    assert [each.raw for each in read("box/a.mbox")] == [b"1"]
    one, two = read("md")
    assert (one.keywords, one.mailbox) == (("$answered", "$seen"), ("INBOX",))
    assert two.mailbox == ("Work", "Lists")
    assert [(each.raw, each.problem) for each in read("tree")] == [
        (b"4", ""),
        (b"", "empty"),
        (b"", "larger than 50 bytes"),
        (b"", "corrupt: the message does not match its checksum in the index"),
    ]
    for name in ("nothing", "box/nothing.mbox", "tree/other.eml"):
        with pytest.raises(CorpusError):
            read(name)


def test_symlinks_out_of_the_source_are_not_followed(tmp_path: Path) -> None:
    """A symbolic link that points outside the source directory is reported and not followed.

    Otherwise the author of the directory could have any local file imported. Links within the
    directory, and a link to the directory itself, are followed.
    """
    secret = tmp_path / "secret"
    secret.mkdir()
    (secret / "a").write_bytes(mailfiles.format_mbox_message(b"secret", 0))
    (secret / "index.jsonl").write_text(
        IndexEntry("x.eml", 1, "beef", ("INBOX",)).to_line(), "utf-8"
    )
    (secret / "cur").mkdir()
    (secret / "cur" / "1.x").write_bytes(b"secret")
    for name in ("tree", "box", "md/cur", "md/.Work", "packed"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "tree" / "x.eml").write_bytes(b"1")
    (tmp_path / "tree" / "y.eml").symlink_to("x.eml")
    (tmp_path / "tree" / "z.eml").symlink_to(secret / "a")
    (tmp_path / "tree" / "index.jsonl").symlink_to(secret / "index.jsonl")
    (tmp_path / "box" / "a.mbox").symlink_to(secret / "a")
    (tmp_path / "box" / "b.mbox").write_bytes(mailfiles.format_mbox_message(b"2", 0))
    (tmp_path / "md" / "cur" / "1.x").symlink_to("../../secret/a")
    (tmp_path / "md" / ".Work" / "cur").symlink_to(secret / "cur")
    (tmp_path / "packed" / "a.tar.zst").symlink_to(secret / "a")
    (tmp_path / "link").symlink_to(tmp_path / "tree")

    def read(name: str) -> list[tuple[bytes, str]]:
        return [(each.raw, each.problem) for each in read_results(tmp_path / name, 50)]

    skipped_link = (b"", "is a symbolic link that points outside its directory")
    assert read("tree") == read("link") == [(b"1", ""), (b"1", ""), skipped_link]
    assert SkippedItem("index.jsonl", skipped_link[1]) in list(FileSource(tmp_path / "tree", 50))
    assert read("box") == [skipped_link, (b"2", "")]
    assert read("md") == [skipped_link, skipped_link]
    [(raw, problem)] = read("packed")
    assert not raw
    assert skipped_link[1] in problem


@pytest.mark.parametrize("where", ["message", "name"])
def test_small_archive_does_not_exhaust_memory(tmp_path: Path, where: str) -> None:
    """An oversized member or tar header in an archive is reported without being decompressed."""
    large = 100_000_000
    path = tmp_path / "a.tar.zst"
    with (
        zstandard.open(path, "wb") as compressed,
        tarfile.open(fileobj=compressed, mode="w|") as archive,
    ):
        member = tarfile.TarInfo("large.eml")
        member.size = large
        if where == "name":
            member.type = tarfile.GNUTYPE_LONGNAME
        archive.addfile(member, ZeroStream())
        member = tarfile.TarInfo("next.eml")
        member.size = 4
        archive.addfile(member, io.BytesIO(b"next"))
    assert path.stat().st_size < 20_000
    tracemalloc.start()
    try:
        results = [(each.raw, each.problem) for each in read_results(path, MAX)]
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 10 * MAX
    if where == "message":
        assert results == [(b"", f"larger than {MAX} bytes"), (b"next", "")]
    else:
        [(raw, problem)] = results
        assert (raw, "a tar header in it is larger than 1 MiB" in problem) == (b"", True)


class ZeroStream(io.RawIOBase):
    """An endless stream of zero bytes."""

    def read(self, size: int = -1) -> bytes:
        return bytes(size)


# ---- Round trips through the store ---------------------------------------------------------------


def connect_to(port: int) -> AsyncClient:
    """Return a client for the in-process node that listens on a port."""
    return AsyncClient(f"127.0.0.1:{port}", insecure=True, direct=False)


async def run_import(mail: AsyncClient, account: str, source: Path, state: Path) -> ImportReport:
    """Run the equivalent of `mailraft mail import` once."""
    with ImportState.open(state, account) as done:
        results = FileSource(source, done.max_bytes)
        return await Importer(mail, account, results, done, "", SilentProgress()).run()


async def run_export(
    mail: AsyncClient, account: str, directory: Path, format_: ExportFormat
) -> Exported:
    """Run the equivalent of `mailraft mail export` once."""
    return await Exporter(mail, account, open_target(directory, format_), "").run()


async def fetch_all_bodies(mail: AsyncClient, account: str) -> list[bytes]:
    """Return the bytes of each message in each mailbox of an account."""
    return [
        await mail.fetch_body(account, message.id)
        for mailbox in await mail.list_mailboxes(account)
        async for message in mail.iter_messages(account, mailbox.id, page_size=500)
    ]


def sync_clock_and_get_port(node: FakeNode) -> int:
    """Set a fake node's clock to the present, and return its port.

    Request IDs contain the client's time, so the clocks must agree.
    """
    node.time_ms = time.time_ns() // 1_000_000
    return node.port


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("path", list_corpora(), ids=lambda path: path.name)
async def test_corpus_round_trip(path: Path, tmp_path: Path) -> None:
    """A corpus keeps its bytes through an import, an mbox or Maildir export and another import."""
    async with start_fake_node() as (node, _), connect_to(sync_clock_and_get_port(node)) as mail:
        expected = hash_messages(message.raw for message in Corpus(path) if message.raw)
        for account in (ALICE, BOB, CAROL):
            await mail.create_account(account)
        report = await run_import(mail, ALICE, path, tmp_path / "state")
        assert report.imported == len(expected)
        assert hash_messages(await fetch_all_bodies(mail, ALICE)) == expected
        for account, format_ in ((BOB, ExportFormat.MBOX), (CAROL, ExportFormat.MAILDIR)):
            directory = tmp_path / format_
            out = await run_export(mail, ALICE, directory, format_)
            assert (out.exported, out.skipped) == (len(expected), [])
            back = await run_import(mail, account, directory, tmp_path / f"state-{format_}")
            assert (back.imported, back.skipped) == (len(expected), [])
            assert hash_messages(await fetch_all_bodies(mail, account)) == expected


@pytest.mark.parametrize("format_", list(ExportFormat))
async def test_metadata_survives_round_trip(format_: ExportFormat, tmp_path: Path) -> None:
    """Export and import preserve paths, roles, flags, dates, order and shared messages."""
    async with start_fake_node() as (node, _), connect_to(sync_clock_and_get_port(node)) as mail:
        await mail.create_account(ALICE)
        await mail.create_account(BOB)
        work = await mail.create_mailbox(ALICE, "Work. / ü")
        lists = await mail.create_mailbox(ALICE, "Lists", parent_id=work.id)
        junk = await mail.create_mailbox(ALICE, "Spam", role=MailboxRole.JUNK)
        when = mail_import._to_datetime(1_600_000_123_456)
        [first] = await mail.append(
            ALICE, [NewMessage(b"one", keywords=["$seen", "Work!"], internal_time=when)]
        )
        await mail.append(ALICE, [NewMessage(b"two", deleted=True), b"three\n"], lists.id)
        await mail.append(ALICE, [b"four\r\n"], junk.id)
        await mail.copy_messages(ALICE, [first.message_id], lists.id)
        await run_export(mail, ALICE, tmp_path / "out", format_)
        back = await run_import(mail, BOB, tmp_path / "out", tmp_path / "state")
        assert back.skipped == []

        async def describe_account(account: str) -> dict[str, object]:
            results: dict[str, object] = {}
            mailboxes = {each.id: each for each in await mail.list_mailboxes(account)}
            for mailbox in mailboxes.values():
                parent = mailboxes[mailbox.parent_id].name if mailbox.parent_id else ""
                results[f"{parent}/{mailbox.name}"] = [
                    mailbox.role,
                    [
                        (
                            await mail.fetch_body(account, message.id),
                            list(message.keywords),
                            message.internal_time_ms,
                            len(message.memberships),
                            next(
                                each.deleted
                                for each in message.memberships
                                if each.mailbox_id == mailbox.id
                            ),
                        )
                        async for message in mail.iter_messages(account, mailbox.id)
                    ],
                ]
            return results

        before, after = await describe_account(ALICE), await describe_account(BOB)
        assert after == before
        usage = (await mail.get_account(BOB)).usage
        assert usage.messages == 4


async def test_interrupted_import_resumes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An import that is interrupted at any step stores each message exactly once when resumed.

    That includes an interruption between a response and its record in the state file. Repeating a
    finished import stores nothing.
    """
    monkeypatch.setattr(mail_import, "BATCH_MESSAGES_MAX", 3)
    source = tmp_path / "in"
    source.mkdir()
    for number in range(10):
        (source / f"{number}.eml").write_bytes(b"mail %d" % number)
    async with start_fake_node() as (node, _), connect_to(sync_clock_and_get_port(node)) as mail:
        await mail.create_account(ALICE)
        state = tmp_path / "state"
        for step in ("record_request", "record_response", "record_response"):
            with monkeypatch.context() as broken:
                broken.setattr(ImportState, step, raise_interrupt)
                with pytest.raises(KeyboardInterrupt):
                    await run_import(mail, ALICE, source, state)
        report = await run_import(mail, ALICE, source, state)
        assert report.imported + report.before == 10
        assert hash_messages(await fetch_all_bodies(mail, ALICE)) == hash_messages(
            [b"mail %d" % n for n in range(10)]
        )
        again = await run_import(mail, ALICE, source, state)
        assert (again.imported, again.before) == (0, 10)
        (source / "0.eml").rename(source / "99.eml")
        renamed = await run_import(mail, ALICE, source, state)
        assert (renamed.imported, renamed.before, renamed.gone) == (0, 10, 0)
        with pytest.raises(SettingsError, match="a different account"):
            ImportState.open(state, BOB)


def raise_interrupt(*_: object) -> None:
    """Raise KeyboardInterrupt, to simulate Ctrl-C."""
    raise KeyboardInterrupt


@pytest.mark.parametrize("format_", [ExportFormat.MBOX, ExportFormat.MAILDIR])
async def test_large_message_round_trip(
    format_: ExportFormat, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Messages above the RPC size limit are uploaded in order, and once despite an interruption."""
    large = b"Subject: large\r\n\r\nFrom x\n" + hashlib.shake_128(b"x").digest(5 * 1024 * 1024)
    raws = [b"small", large, b"last\n"]
    source = tmp_path / "in"
    source.mkdir()
    for number, raw in enumerate(raws):
        (source / f"{number}.eml").write_bytes(raw)
    async with start_fake_node() as (node, _), connect_to(sync_clock_and_get_port(node)) as mail:
        for account in (ALICE, BOB):
            await mail.create_account(account)
        state = tmp_path / "state"
        record_response = ImportState.record_response

        def broken(
            state: ImportState, messages: list[ImportRecord], ids: list[tuple[str, int]]
        ) -> None:
            if messages[0].size_bytes == len(large):
                raise KeyboardInterrupt
            record_response(state, messages, ids)

        with monkeypatch.context() as patched:
            patched.setattr(ImportState, "record_response", broken)
            with pytest.raises(KeyboardInterrupt):
                await run_import(mail, ALICE, source, state)
        again = await run_import(mail, ALICE, source, state)
        assert (again.imported, again.before, again.skipped) == (1, 2, [])
        assert await fetch_all_bodies(mail, ALICE) == raws
        await run_export(mail, ALICE, tmp_path / "out", format_)
        back = await run_import(mail, BOB, tmp_path / "out", tmp_path / "back")
        assert (back.imported, back.skipped) == (3, [])
        assert await fetch_all_bodies(mail, BOB) == raws
        shard = node.shard_of(ALICE)
        audit(shard.view, shard.bodies)


async def test_import_by_version_010_keeps_its_size_limit(tmp_path: Path) -> None:
    """An import that version 0.1.0 began continues to skip messages above 3 MiB."""
    source = tmp_path / "in"
    source.mkdir()
    for number, size_bytes in enumerate((3, MESSAGE_MAX_BYTES + 1, 4)):
        (source / f"{number}.eml").write_bytes(b"x" * size_bytes)
    async with start_fake_node() as (node, _), connect_to(sync_clock_and_get_port(node)) as mail:
        await mail.create_account(ALICE)
        state = tmp_path / "state"
        state.write_text(json.dumps({"run": bytes(16).hex(), "account": ALICE}) + "\n")
        for imported, before in ((2, 0), (0, 2)):
            report = await run_import(mail, ALICE, source, state)
            assert (report.imported, report.before) == (imported, before)
            assert report.skipped == [f"1.eml: larger than {MESSAGE_MAX_BYTES} bytes"]


async def test_rejected_message_is_skipped(tmp_path: Path) -> None:
    """A message that the store rejects is reported by name, and the rest of its batch is
    imported.
    """
    source = tmp_path / "in"
    source.mkdir()
    lines = []
    for name, keywords in (("a", ("ok",)), ("b", ("no good",)), ("c", ())):
        (source / f"{name}.eml").write_bytes(name.encode())
        digest = hashlib.sha256(name.encode()).hexdigest()
        entry = IndexEntry(f"{name}.eml", 1, digest, ("INBOX",), keywords=keywords)
        lines.append(entry.to_line())
    (source / "index.jsonl").write_text("".join(lines), "utf-8")
    async with start_fake_node() as (node, _), connect_to(sync_clock_and_get_port(node)) as mail:
        await mail.create_account(ALICE)
        report = await run_import(mail, ALICE, source, tmp_path / "state")
        assert report.imported == 2
        [skipped] = report.skipped
        assert skipped.startswith("b.eml: ")
        assert hash_messages(await fetch_all_bodies(mail, ALICE)) == hash_messages([b"a", b"c"])


@pytest.mark.parametrize("format_", list(ExportFormat))
async def test_interrupted_export_resumes(format_: ExportFormat, tmp_path: Path) -> None:
    """An interrupted export resumes, writes each message once and adds newer messages.

    The interruption may leave a truncated index or a half-written message.
    """
    async with start_fake_node() as (node, _), connect_to(sync_clock_and_get_port(node)) as mail:
        await mail.create_account(ALICE)
        await mail.append(ALICE, [b"mail %d" % number for number in range(20)])
        directory = tmp_path / "out"
        await run_export(mail, ALICE, directory, format_)
        index = next(directory.glob("*index.jsonl"))
        lines = index.read_text().splitlines(keepends=True)
        index.write_text("".join(lines[:7]) + lines[7][:30])
        if format_ is ExportFormat.MBOX:
            with (directory / "INBOX.mbox").open("ab") as file:
                file.write(b"From x half a mess")
        await mail.append(ALICE, [b"later"])
        report = await run_export(mail, ALICE, directory, format_)
        assert (report.exported, report.before) == (14, 7)
        raws = [record.raw for record in read_results(directory, MAX)]
        assert hash_messages(raws) == hash_messages(
            [*(b"mail %d" % number for number in range(20)), b"later"]
        )
        assert not any(record.problem for record in read_results(directory, MAX))
        other = ExportFormat.EML if format_ is ExportFormat.MBOX else ExportFormat.MBOX
        with pytest.raises(SettingsError, match="another format"):
            open_target(directory, other)
        with pytest.raises(SettingsError, match="not empty"):
            open_target(default_path(), format_)


@pytest.mark.parametrize("format_", list(ExportFormat))
async def test_export_is_readable_only_by_its_owner(format_: ExportFormat, tmp_path: Path) -> None:
    """The files of an export, and the state file of an import, are readable only by their owner."""
    async with start_fake_node() as (node, _), connect_to(sync_clock_and_get_port(node)) as mail:
        await mail.create_account(ALICE)
        work = await mail.create_mailbox(ALICE, "Work")
        await mail.append(ALICE, [b"one"])
        await mail.append(ALICE, [b"two"], work.id)
        (tmp_path / "in").mkdir(mode=0o700)
        await run_export(mail, ALICE, tmp_path / "in" / "deep" / "out", format_)
        await mail.create_account(BOB)
        await run_import(mail, BOB, tmp_path / "in" / "deep" / "out", tmp_path / "in" / "state")
    assert not list_accessible_to_others(tmp_path / "in")


async def test_corrupt_message_is_skipped_in_an_export(tmp_path: Path) -> None:
    """An export reports a corrupt message by its ID and exports the others."""
    async with start_fake_node() as (node, _), connect_to(sync_clock_and_get_port(node)) as mail:
        await mail.create_account(ALICE)
        stored_now = await mail.append(ALICE, [b"good", b"bad", b"good too"])
        shard = node.shard_of(ALICE)
        position = sorted(shard.bodies)[1]
        shard.bodies[position] = b"damaged"
        report = await run_export(mail, ALICE, tmp_path / "out", ExportFormat.EML)
        assert report.exported == 2
        [skipped] = report.skipped
        assert skipped.startswith(f"{stored_now[1].message_id}: ")
        with pytest.raises(errors.MailboxNotFoundError):
            await Exporter(mail, ALICE, open_target(tmp_path / "x", ExportFormat.EML), "Fzz").run()
