"""Reading the files that other mail software has written as an import source."""

import bz2
import gzip
import lzma
import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest
import zstandard

from mailraft.client import MailboxRole
from mailraft.cluster.errors import CorpusError
from mailraft.migrate import folders
from mailraft.migrate.files import MboxDialect
from mailraft.migrate.sources.reading import FileSource
from mailraft.migrate.sources.source import (
    SkippedItem,
    SourceFolder,
    SourceMessage,
    SourceNote,
)

MAX = 1_000_000
ASCTIME = "From kim@example.net Wed Jul  4 08:30:00 2007"
WHEN_MS = 1_183_537_800_000


def make_message(subject: str, more: str = "", text: str = "Text\n") -> str:
    """Return a message with the common header fields. `more` holds additional header lines."""
    return (
        f"From: kim@example.net\nTo: lee@example.net\nSubject: {subject}\n"
        f"Date: Wed, 4 Jul 2007 08:29:00 +0000\n{more}\n{text}"
    )


def make_mbox(*messages: str) -> str:
    """Return the content of an mbox file with the given messages."""
    return "".join(f"{ASCTIME}\n{each}\n" for each in messages)


@dataclass
class SourceContent:
    """The content of an import source: its messages by folder path, and its skipped items."""

    messages: dict[str, list[SourceMessage]]
    skipped: list[SkippedItem]

    def subjects(self) -> dict[str, list[str]]:
        return {
            path: [
                read_text(each).split("Subject: ")[1].split("\n")[0].strip() for each in messages
            ]
            for path, messages in self.messages.items()
        }

    def only(self) -> SourceMessage:
        [[message]] = [messages for messages in self.messages.values() if messages]
        return message


def read_text(message: SourceMessage) -> str:
    """Return the bytes of a source message as text."""
    raw = message.read()
    assert raw is not None
    return raw.decode("utf-8", "surrogateescape")


def read_source(path: Path) -> SourceContent:
    """Read everything that an import finds at a path."""
    source = SourceContent({}, [])
    for each in FileSource(path, MAX):
        match each:
            case SourceFolder():
                source.messages.setdefault("/".join(each.path), [])
            case SourceMessage():
                source.messages.setdefault("/".join(each.folder.path), []).append(each)
            case SkippedItem():
                source.skipped.append(each)
    return source


def write(path: Path, content: str | bytes) -> Path:
    """Write a file, creating its parent directories."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    return path


# ---- mbox ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("line", "received_ms"),
    [
        (ASCTIME, WHEN_MS),
        ("From - Wed Jul 04 08:30:00 2007", WHEN_MS),
        ("From 1111111111111111111@xxx Wed Jul 04 08:30:00 +0000 2007", WHEN_MS),
        ("From kim@example.net Wed Jul  4 10:30:00 2007 +0200", WHEN_MS),
        ("From kim Wed Jul  4 04:30 EDT 2007", WHEN_MS),
        ("From kim@example.net Wed, 4 Jul 2007 10:30:00 +0200", WHEN_MS),
        ("From kim@example.net 2007-07-04T08:30:00Z", WHEN_MS),
        ("From ???@??? Wed Jul 04 08:30:00 2007", WHEN_MS),
        ("From kim@example.net mer jui  4 08:30:00 2007", None),
        ("From kim@example.net", None),
        ("From MAILER-DAEMON Fri Jan  1 00:00:00 2100", 4_102_444_800_000),
        ("From -", None),
        ("From ", None),
    ],
)
def test_separator_formats(tmp_path: Path, line: str, received_ms: int | None) -> None:
    """Each separator format starts a message and gives its received date, by default in UTC."""
    path = write(
        tmp_path / "in.mbox", f"{line}\n{make_message('one')}\n{line}\n{make_message('two')}\n"
    )
    source = read_source(path)
    assert source.subjects() == {"INBOX": ["one", "two"]}
    assert {each.received_ms for each in source.messages["INBOX"]} == {received_ms}
    assert [read_text(each) for each in source.messages["INBOX"]] == [
        make_message("one"),
        make_message("two"),
    ]


def test_text_that_looks_like_a_separator(tmp_path: Path) -> None:
    """A line that starts with "From " is body text unless a header follows it."""
    text = "Dear Lee,\n\nFrom Monday on 10:00 is the time.\n\nFrom Kim\nNote: not mail\n"
    text += "\nFrom Monday 5 Mar 2012 10:00 we are closed.\nSorry.\n"
    path = write(tmp_path / "in.mbox", make_mbox(make_message("one", text=text)))
    assert read_text(read_source(path).only()) == make_message("one", text=text)


@pytest.mark.parametrize(
    ("dialect", "expected"),
    [
        (MboxDialect.MBOXO, "From me\n>>From you\n"),
        (MboxDialect.MBOXCL, "From me\n>>From you\n"),
        (MboxDialect.MBOXRD, "From me\n>From you\n"),
        (MboxDialect.MBOXCL2, ">From me\n>>From you\n"),
    ],
)
def test_a_named_dialect_decides_the_unquoting(
    tmp_path: Path, dialect: MboxDialect, expected: str
) -> None:
    """Only the quoting that the dialect adds is removed."""
    text = ">From me\n>>From you\n"
    message = make_message("one", f"Content-Length: {len(text)}\n", text)
    source = FileSource(write(tmp_path / "in.mbox", make_mbox(message)), MAX, dialect)
    [found] = [each for each in source if isinstance(each, SourceMessage)]
    assert read_text(found) == message.replace(text, expected)


def test_dialects(tmp_path: Path) -> None:
    """Quoting is removed (mboxo, mboxrd) unless a correct Content-Length indicates mboxcl2."""
    quoted = make_mbox(make_message("one", text=">From me\n>>From you\n"))
    assert read_text(read_source(write(tmp_path / "rd.mbox", quoted)).only()).endswith(
        "\nFrom me\n>From you\n"
    )
    text = f"Hi\n\n{make_mbox(make_message('inner'))}>From me\n"
    for length, subjects in ((len(text), ["one", "two"]), (len(text) + 7, ["one", "inner", "two"])):
        counted = make_message("one", f"Content-Length: {length}\n", text)
        path = write(tmp_path / "cl2.mbox", make_mbox(counted, make_message("two")))
        source = read_source(path)
        assert source.subjects() == {"INBOX": subjects}
        if len(subjects) == 2:
            assert read_text(source.messages["INBOX"][0]) == counted


@pytest.mark.parametrize(
    "change",
    [
        lambda text: b"\xef\xbb\xbf" + text.encode(),
        lambda text: b"\n \n" + text.encode(),
        lambda text: text.encode("utf-16"),
        lambda text: text.replace("\n", "\r").encode(),
        lambda text: text.removesuffix("\n").encode(),
        lambda text: text.encode() + b"\xef\xbb\xbf" + make_mbox(make_message("more")).encode(),
    ],
    ids=["byte-order mark", "empty lines first", "UTF-16", "old Mac", "cut end", "joined"],
)
def test_mbox_with_altered_encoding(tmp_path: Path, change) -> None:  # type: ignore[no-untyped-def]
    """An mbox file yields the same messages after an editor changed its encoding or line
    endings.
    """
    content = change(make_mbox(make_message("é"), make_message("two")))
    source = read_source(write(tmp_path / "IN.MBOX", content)).messages["INBOX"]
    assert [read_text(each) for each in source[:2]] == [make_message("é"), make_message("two")]


def test_windows_line_ends(tmp_path: Path) -> None:
    """A message in a CRLF mbox file keeps its own last line ending, but not the file's empty
    line.
    """
    text = make_mbox(make_message("one"), make_message("two")).replace("\n", "\r\n")
    source = read_source(write(tmp_path / "in.mbox", text)).messages["INBOX"]
    assert [read_text(each) for each in source] == [
        make_message(each).replace("\n", "\r\n") for each in ("one", "two")
    ]


@pytest.mark.parametrize(
    ("fields", "keywords"),
    [
        ("Status: RO\nX-Status: AF\nX-Keywords: Urgent  \n", "$answered $flagged $seen Urgent"),
        ("Status: O\n", ""),
        ("Status: APPROVED\nX-IMAP: yes\nX-Keywords: a, b\n", "a b"),
        (
            "X-Mozilla-Status: 1005\nX-Mozilla-Keys: $label2 Junk\n",
            "$flagged $forwarded $label2 $seen Junk",
        ),
        ("X-Mozilla-Status: 0001\nX-Mozilla-Status2: 02000000\n", "$label1 $seen"),
    ],
)
def test_flags_in_headers(tmp_path: Path, fields: str, keywords: str) -> None:
    """Flags are read from the header fields that mutt, Dovecot and Thunderbird write."""
    source = read_source(write(tmp_path / "in.mbox", make_mbox(make_message("one", fields)))).only()
    assert " ".join(source.keywords) == keywords


def test_hidden_messages_are_skipped(tmp_path: Path) -> None:
    """Messages deleted in Thunderbird and Pine's internal data are reported and not imported."""
    pine = (
        "From MAILER-DAEMON Wed Jul  4 08:30:00 2007\nFrom: Mail System Internal Data <a@b>\n"
        "Subject: DON'T DELETE THIS MESSAGE -- FOLDER INTERNAL DATA\nX-IMAP: 1183537800 00002\n"
        "\nThis text is part of the internal format of your mail folder\n\n"
    )
    gone = make_message("gone", "X-Mozilla-Status: 0009\n")
    source = read_source(write(tmp_path / "in.mbox", pine + make_mbox(gone, make_message("one"))))
    assert source.subjects() == {"INBOX": ["one"]}
    assert [(each.name, each.lost) for each in source.skipped] == [
        ("in.mbox#1", False),
        ("in.mbox#2", False),
    ]


def test_gmail_labels_become_mailboxes(tmp_path: Path) -> None:
    """Gmail labels, including localized and encoded ones, become mailboxes that share messages."""
    labels = {
        "one": "Inbox,Unread,Category Updates",
        "two": "Sent,Work/2007",
        "three": "Archived,Opened,Important",
        "four": "=?UTF-8?Q?Posteingang,Ge=C3=B6ffnet,Markiert,=22Haus,_Garten=22?=",
    }
    text = "".join(
        f"From 1@xxx Wed Jul 04 08:30:00 +0000 2007\nX-Gmail-Labels: {value}\n"
        f"{make_message(name)}\n"
        for name, value in labels.items()
    )
    source = read_source(write(tmp_path / "All mail.mbox", text))
    assert source.subjects() == {
        "INBOX": ["one", "four"],
        "Sent": ["two"],
        "Work/2007": ["two"],
        "Archive": ["three"],
        "Haus, Garten": ["four"],
    }
    assert (
        len({each.original_id for each in source.messages["Sent"] + source.messages["Work/2007"]})
        == 1
    )
    assert [each.keywords for each in source.messages["INBOX"]] == [(), ("$flagged", "$seen")]
    assert source.messages["Archive"][0].keywords == ("$important", "$seen")


def test_thunderbird_profile(tmp_path: Path) -> None:
    """Thunderbird's mbox files and .sbd directories become mailboxes, even if they are empty."""
    write(tmp_path / "Inbox", make_mbox(make_message("one")))
    write(tmp_path / "Inbox.msf", '// <!-- <mdb:mork:z v="1.4"/> -->')
    write(tmp_path / "Trash", "")
    write(tmp_path / "Trash.msf", "")
    write(tmp_path / "Work.sbd" / "2007", make_mbox(make_message("two")))
    write(tmp_path / "Work.sbd" / "2007.sbd" / "July", make_mbox(make_message("three")))
    write(tmp_path / "filterlog.html", "<html>")
    source = read_source(tmp_path)
    assert source.subjects() == {
        "INBOX": ["one"],
        "Trash": [],
        "Work/2007": ["two"],
        "Work/2007/July": ["three"],
    }
    assert [(each.name, each.lost) for each in source.skipped] == [("filterlog.html", False)]


# ---- Maildir -------------------------------------------------------------------------------------


def deliver(directory: Path, name: str, subject: str) -> Path:
    """Write a message file into a Maildir, with the timestamp in its name as its mtime."""
    path = write(directory / name, make_message(subject))
    when_s = int(path.name.partition(".")[0])
    os.utime(path, (when_s, when_s))
    return path


@pytest.mark.parametrize(
    ("layout", "paths"),
    [
        (["", ".Entw&APw-rfe", ".Work.R&-D", ".a\\2eb"], ["INBOX", "Entwürfe", "Work/R&D", "a.b"]),
        (["", "Sent", "Work/2007.old"], ["INBOX", "Sent", "Work/2007.old"]),
        (["INBOX", "INBOX/sub", "top/sub"], ["INBOX", "INBOX/sub", "top/sub"]),
        (["", "..sub", ".top.sub"], ["INBOX", "INBOX/sub", "top/sub"]),
        (
            ["inbox", "top", "top/.sub", "top/.sub/.deep"],
            ["INBOX", "top", "top/sub", "top/sub/deep"],
        ),
    ],
    ids=[
        "Maildir++",
        "Dovecot's LAYOUT=fs",
        "mbsync Verbatim",
        "mbsync Maildir++",
        "mbsync Legacy",
    ],
)
def test_maildir_layouts(tmp_path: Path, layout: list[str], paths: list[str]) -> None:
    """In every Maildir layout, each folder becomes a mailbox with its decoded name."""
    for number, folder in enumerate(layout):
        deliver(tmp_path / folder / "cur", f"118353780{number}.M1P1.host:2,S", folder)
    assert sorted(read_source(tmp_path).messages) == sorted(paths)


def test_dovecot_metadata_files(tmp_path: Path) -> None:
    """Dovecot's keywords and UID order are read, and an undefined keyword letter is reported."""
    deliver(tmp_path / "cur", "1183537800.M1P1.host,S=120,W=125:2,FSab", "second")
    deliver(tmp_path / "new", "1183537801.M2P1.host", "first")
    deliver(tmp_path / "cur", "1183537802.M3P1.host:2,Tz", "third")
    write(tmp_path / "dovecot-keywords", "0 Travel\n1 $Label1\n")
    write(
        tmp_path / "dovecot-uidlist",
        "3 V1183537000 N9 G0123\n5 :1183537801.M2P1.host\n"
        "7 W125 :1183537800.M1P1.host,S=120,W=125:2,S\n",
    )
    source = read_source(tmp_path)
    assert source.subjects() == {"INBOX": ["first", "second", "third"]}
    first, second, third = source.messages["INBOX"]
    assert [each.uid for each in (first, second, third)] == [5, 7, 0]
    assert first.folder.uid_validity == 1_183_537_000
    assert second.keywords == ("$Label1", "$flagged", "$seen", "Travel")
    assert (third.deleted, second.deleted) == (True, False)
    assert ["z" in each.reason for each in source.skipped] == [True]


def test_courier_and_mbsync_metadata(tmp_path: Path) -> None:
    """Courier's keyword list and UID database, and mbsync's UIDs in file names, are read."""
    courier, mbsync = tmp_path / "courier", tmp_path / "mbsync"
    deliver(courier / "cur", "1183537800.M1P1.host:2,S", "one")
    write(courier / "courierimapkeywords" / ":list", "Travel\nWork\n\n1183537800.M1P1.host:1\n")
    write(courier / "courierimapuiddb", "1 77 12\n11 1183537800.M1P1.host\n")
    deliver(mbsync / "cur", "1183537800.1_1.host,U=4:2,S", "one")
    write(mbsync / ".uidvalidity", "88\n4\n")
    one, other = read_source(courier).only(), read_source(mbsync).only()
    assert (one.keywords, one.uid, one.folder.uid_validity) == (("$seen", "Work"), 11, 77)
    assert (other.uid, other.folder.uid_validity) == (4, 88)


def test_received_date_in_maildir(tmp_path: Path) -> None:
    """The received date is the file's mtime, or the time in its name if a copy reset the mtime."""
    copied = write(tmp_path / "cur" / "1183537800.M1P1.host:2,S", make_message("one"))
    assert read_source(tmp_path).only().received_ms == WHEN_MS
    os.utime(copied, (1_000_000_000, 1_000_000_000))
    assert read_source(tmp_path).only().received_ms == 1_000_000_000_000


def test_maildir_file_renamed_during_import(tmp_path: Path) -> None:
    """A file that moves from new to cur after the listing is found. A deleted one reads as None."""
    path = deliver(tmp_path / "new", "1183537800.M1P1.host", "one")
    source = read_source(tmp_path).only()
    (tmp_path / "cur").mkdir()
    moved = path.rename(tmp_path / "cur" / f"{path.name}:2,S")
    assert read_text(source) == make_message("one")
    moved.unlink()
    assert source.read() is None


@pytest.mark.parametrize("name", ["1.M1P1.host;2,S", "1.M1P1.host!2,S", "1.M1P1.host_2,S"])
def test_names_without_a_colon(tmp_path: Path, name: str) -> None:
    """Maildir flags are also read after the separators that replace the colon on Windows."""
    write(tmp_path / "cur" / name, make_message("one"))
    assert read_source(tmp_path).only().keywords == ("$seen",)


# ---- Apple Mail, .eml ----------------------------------------------------------------------------


def make_emlx(raw: str, flags: int) -> bytes:
    """Return the content of an Apple Mail .emlx file for a message."""
    properties = (
        "<key>date-received</key><integer>1183537800</integer>"
        f"<key>flags</key><integer>{flags}</integer>"
    )
    return (
        f"{len(raw.encode())}       \n{raw}<?xml version='1.0' encoding='UTF-8'?>\n"
        f"<plist version='1.0'><dict>{properties}</dict></plist>\n"
    ).encode()


def test_apple_mail_folders(tmp_path: Path) -> None:
    """Both exported Apple Mail folders (mbox) and those in its library (.emlx) are read."""
    write(tmp_path / "Work.mbox" / "mbox", make_mbox(make_message("one")))
    write(tmp_path / "Work.mbox" / "table_of_contents", b"\0\1")
    account = tmp_path / "library" / "A1B2"
    write(
        account / "INBOX.mbox" / "C3" / "Data" / "1" / "Messages" / "12.emlx",
        make_emlx(make_message("two"), 1),
    )
    write(
        account / "Old.mbox" / "New.mbox" / "Messages" / "3.emlx",
        make_emlx(make_message("three"), 1 << 4 | 2),
    )
    assert read_source(tmp_path / "Work.mbox").subjects() == {"INBOX": ["one"]}
    assert "Work" in read_source(tmp_path).messages
    source = read_source(tmp_path / "library")
    assert source.subjects() == {"INBOX": ["two"], "Old/New": ["three"]}
    inbox, old = source.messages["INBOX"][0], source.messages["Old/New"][0]
    assert (inbox.keywords, inbox.received_ms, read_text(inbox)) == (
        ("$seen",),
        WHEN_MS,
        make_message("two"),
    )
    assert (old.keywords, old.deleted) == (("$flagged",), True)


def test_detached_apple_mail_attachments(tmp_path: Path) -> None:
    """Detached attachments are reinserted.

    If one is missing, that is reported and the rest is read.
    """
    text = (
        "--x\nContent-Type: text/plain\n\nHello\n--x\nContent-Type: application/pdf\n"
        "Content-Transfer-Encoding: base64\nX-Apple-Content-Length: 8\n\n\n--x--\n"
    )
    raw = make_message("one", "Content-Type: multipart/mixed; boundary=x\n", text)
    write(tmp_path / "Messages" / "7.partial.emlx", make_emlx(raw, 0))
    source = read_source(tmp_path)
    assert source.subjects() == {"INBOX": ["one"]}
    assert [each.lost for each in source.skipped] == [True]
    write(tmp_path / "Attachments" / "7" / "2" / "a.pdf", b"%PDF-1.4")
    source = read_source(tmp_path)
    assert "JVBERi0xLjQ=" in read_text(source.only())
    assert not source.skipped


def test_directory_tree_of_messages(tmp_path: Path) -> None:
    """Directories become mailboxes, and a file without a suffix is recognized by its header."""
    write(tmp_path / "a.eml", b"\xef\xbb\xbf" + make_message("one").encode())
    write(tmp_path / "new" / "B.EML", make_message("two").encode("utf-16"))
    write(tmp_path / "Work" / "17", make_message("three"))
    source = read_source(tmp_path)
    assert source.subjects() == {"INBOX": ["one"], "new": ["two"], "Work": ["three"]}
    assert read_text(source.messages["new"][0]) == make_message("two")


# ---- Files that are not mail ---------------------------------------------------------------------


def test_unrecognized_files_are_reported(tmp_path: Path) -> None:
    """Unrecognized files are described, and count as lost only if they may contain mail."""
    write(tmp_path / "a.eml", make_message("one"))
    write(tmp_path / "old.mbox", "Dear diary")
    write(tmp_path / "Outlook.pst", b"!BDN\0")
    write(tmp_path / "photo.jpg", b"\xff\xd8\xff")
    source = {each.name: each for each in read_source(tmp_path).skipped}
    assert {name: each.lost for name, each in source.items()} == {
        "old.mbox": True,
        "Outlook.pst": True,
        "photo.jpg": False,
    }
    assert "Dear diary" in source["old.mbox"].reason
    assert "Outlook" in source["Outlook.pst"].reason


def test_source_without_mail(tmp_path: Path) -> None:
    """The error for a source without mail describes what was found instead."""
    write(tmp_path / "takeout.zip", b"PK\x03\x04")
    assert [each.lost for each in read_source(tmp_path).skipped] == [True]
    with pytest.raises(CorpusError) as caught:
        read_source(tmp_path / "takeout.zip")
    assert "zip" in caught.value.hint
    with pytest.raises(CorpusError, match="no mail"):
        read_source(write(tmp_path / "other" / "notes.txt", "Dear diary").parent)
    assert read_source(write(tmp_path / "empty.mbox", "")).subjects() == {"INBOX": []}


@pytest.mark.parametrize(
    ("name", "role"),
    [
        ("Gesendete Elemente", MailboxRole.SENT),
        ("Corbeille", MailboxRole.TRASH),
        ("Borradores", MailboxRole.DRAFTS),
        ("迷惑メール", MailboxRole.JUNK),
        ("Archiv", MailboxRole.ARCHIVE),
        ("Entwu\u0308rfe", MailboxRole.DRAFTS),
        ("Holidays", MailboxRole.NONE),
    ],
)
def test_roles_by_names(name: str, role: MailboxRole) -> None:
    """Localized folder names imply a role, but only at the top level or directly below INBOX."""
    assert folders.infer_role((name,)) is folders.infer_role(("INBOX", name)) is role
    assert folders.infer_role(("Work", name)) is MailboxRole.NONE


# ---- Edge cases ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("files", "paths"),
    [
        (["dovecot", "subscriptions", ".old"], ["dovecot", "subscriptions", ".old"]),
        (["New/Work", "tmp/Old"], ["New/Work", "tmp/Old"]),
        (["Messages/a", "Attachments/b"], ["Messages/a", "Attachments/b"]),
        (
            ["Entw\udcfcrfe", "Sales&Law2-2020", "Q&ABC-1"],
            ["Entwürfe", "Sales&Law2-2020", "Q&ABC-1"],
        ),
        (["cur/1.x", "new/2.x", "New/cur/3.x"], ["INBOX", "INBOX", "New"]),
        ([".Sent/cur/1.x", ".Work.directory/Old/cur/2.x"], ["Sent", "Work/Old"]),
        (["cur/1.x:2,S", "cur/1.x:2,F", "new/1.x"], ["INBOX"] * 3),
        (["cur/1.x", "cur/old/2.x"], ["INBOX", "cur/old"]),
    ],
)
def test_mail_under_awkward_names(tmp_path: Path, files: list[str], paths: list[str]) -> None:
    """Messages under ambiguous file or directory names are all found, each with a unique key."""
    for number, name in enumerate(files):
        write(
            tmp_path / name,
            make_message(str(number)) if ".x" in name else make_mbox(make_message(str(number))),
        )
    source = read_source(tmp_path)
    paths_by_number = {
        int(each): path for path, subjects in source.subjects().items() for each in subjects
    }
    assert paths_by_number == dict(enumerate(paths))
    assert len({entry.key for each in source.messages.values() for entry in each}) == len(files)


@pytest.mark.parametrize(
    "pack",
    [gzip.compress, bz2.compress, lzma.compress, zstandard.compress],
    ids=["gz", "bz2", "xz", "zstd"],
)
def test_a_compressed_maildir(tmp_path: Path, pack: Callable[[bytes], bytes]) -> None:
    """Maildir files that Dovecot compressed are read, and a truncated one raises an error."""
    compressed = pack(make_message("one").encode())
    write(tmp_path / "cur" / "1.x", compressed)
    assert read_text(read_source(tmp_path).only()) == make_message("one")
    write(tmp_path / "cur" / "1.x", compressed[:-20])
    with pytest.raises(CorpusError, match="corrupt"):
        read_source(tmp_path).only().read()


@pytest.mark.parametrize(
    ("name", "content", "cause"),
    [
        ("2007-July.txt.gz", b"\x1f\x8b\x08", "gzip"),
        ("storage/m.1", b"2 M1e C5f\n", "dbox"),
        ("Work", f"Saved mail\n\n{make_mbox(make_message('one'))}".encode(), "starts at line 3"),
        ("1.emlx", b"900\nSubject: a", "truncated"),
    ],
)
def test_mail_that_cannot_be_read(tmp_path: Path, name: str, content: bytes, cause: str) -> None:
    """A file in an unsupported or corrupt mail format is reported as lost, with the cause."""
    write(tmp_path / name, content)
    [skipped] = read_source(tmp_path).skipped
    assert (skipped.lost, cause in skipped.reason) == (True, True)


def test_dialect_applies_to_the_whole_file(tmp_path: Path) -> None:
    """One unquoted message marks a whole file as mboxcl2.

    A guess is reported and can be overridden.
    """
    raws = [
        make_message("a", f"Content-Length: {len(text)}\n", text)
        for text in (">From a\n", "From b\n")
    ]
    path = write(tmp_path / "in", make_mbox(*raws))
    assert list(map(read_text, read_source(path).messages["INBOX"])) == raws
    write(path, make_mbox(make_message("a", text=">From a\n>>From b\n")))
    assert isinstance(list(FileSource(path, MAX))[-1], SourceNote)
    *_, message = FileSource(path, MAX, MboxDialect.MBOXO)
    assert isinstance(message, SourceMessage)
    assert read_text(message) == make_message("a", text="From a\n>>From b\n")


def test_single_thunderbird_folder(tmp_path: Path) -> None:
    """Importing one Thunderbird folder file also imports its subfolders."""
    write(tmp_path / "Work.sbd" / "2007", make_mbox(make_message("two")))
    source = read_source(write(tmp_path / "Work", make_mbox(make_message("one"))))
    assert source.subjects() == {"Work": ["one"], "Work/2007": ["two"]}


def test_less_common_maildir_metadata(tmp_path: Path) -> None:
    """Flags of files in new, Courier's pending keywords and Dovecot's subscriptions are read."""
    write(tmp_path / ".A.B" / "new" / "1.x:2,F", make_message("one"))
    write(tmp_path / ".A.B" / "courierimapkeywords" / ".39451.1.x", "Travel\n")
    (tmp_path / ".C" / "cur").mkdir(parents=True)
    write(tmp_path / "subscriptions", "V\t2\n\nA\tB\n")
    assert read_source(tmp_path).only().keywords == ("$flagged", "Travel")
    assert [
        entry.subscribed for entry in FileSource(tmp_path, MAX) if isinstance(entry, SourceFolder)
    ] == [
        True,
        False,
    ]
