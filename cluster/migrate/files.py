"""Mail as files: mbox, Maildir and trees of .eml, with an index.jsonl beside them.

What goes out and in again is the same, byte for byte. Nothing is written into a message: what the
store knows of it (keywords, dates, ids) goes into the index, one JSON object a line, and into what
other programs look at: names of files, their times, and lines before a message in an mbox.

mbox is mboxrd: a separator line before each message, one more ">" before each line of it that
begins with any number of ">" and "From ", and exactly one newline behind it. Reading takes off what
writing put on: a message that ends without a newline comes back without one.
"""

from __future__ import annotations

import dataclasses
import enum
import hashlib
import json
import os
import re
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from mailraft.cluster import private
from mailraft.cluster.migrate import folders, header, marks

INDEX_NAME = "index.jsonl"
# Where Thunderbird would take any other file for a folder.
HIDDEN_INDEX_NAME = ".index.jsonl"
MBOX_SUFFIX = ".mbox"
INBOX = "INBOX"
NAME_MAX_CHARS = 200  # of a file; most file systems have 255
SEPARATOR_SENDER = "MAILER-DAEMON"

_TO_QUOTE = re.compile(rb"^(?=>*From )", re.MULTILINE)
_QUOTED = re.compile(rb"^>(?=>*From )", re.MULTILINE)
# https://cr.yp.to/proto/maildir.html; T is the flag Deleted.
_FLAGS = {"D": "$draft", "F": "$flagged", "P": "$forwarded", "R": "$answered", "S": "$seen"}
INFO = ":2,"
# In an mbox: letters of X-Status, and bits of X-Mozilla-Status.
_STATUS = {
    "$answered": ("A", 0x0002),
    "$draft": ("T", 0),
    "$flagged": ("F", 0x0004),
    "$forwarded": ("", 0x1000),
    "$seen": ("", 0x0001),
}
# As Thunderbird writes them: letters of any language stay. Besides its own, the dot that parts the
# names of a path, and what would hide a file from it.
_UNSAFE = re.compile(r'[\x00-\x1f\x7f%<>:"/\\|?*.#~]')
# As Dovecot's plugin listescape writes them.
_MAILDIR_UNSAFE = re.compile(r"[./\\]|^~")
_HIDDEN_FROM_THUNDERBIRD = re.compile(
    r"^\.|\.(?:|msf|sbd|snm|toc|dat|html|json|rdf|mozmsgs|emlx?|tar\.zst)$", re.IGNORECASE
)
_CUT_ESCAPE = re.compile(r"(%.?|&[^-]*|\\.?)$")


class Dialect(enum.StrEnum):
    """What an mbox does about a line of text that begins with "From "."""

    MBOXO = "mboxo"  # a ">" before it
    MBOXRD = "mboxrd"  # also before ">From ", ">>From " and so on
    MBOXCL = "mboxcl"  # as mboxo, with a Content-Length
    MBOXCL2 = "mboxcl2"  # the Content-Length alone


class Format(enum.StrEnum):
    """As what mail is exported."""

    MBOX = "mbox"
    MAILDIR = "maildir"
    EML = "eml"
    THUNDERBIRD = "thunderbird"


@dataclass(frozen=True, slots=True)
class Entry:
    """A line of the index: what is known of one message beside its bytes.

    file: below the index; number: in an mbox, from 1; end_bytes: where that message ends there.

    Without a message_id it is a mailbox: its mbox or its folder, and the next UID. An empty one has
    no other line.
    """

    file: str
    size_bytes: int
    sha256: str
    mailbox: tuple[str, ...]  # names from the top
    role: int = 0
    number: int = 0
    end_bytes: int = 0
    keywords: tuple[str, ...] = ()
    deleted: bool = False
    internal_time_ms: int = 0
    message_id: str = ""
    thread_id: str = ""
    mailbox_id: str = ""
    uid_validity: int = 0
    uid: int = 0
    account: str = ""
    account_created_ms: int = 0  # an account that was made again is another one

    def to_line(self) -> str:
        return (
            json.dumps({name: getattr(self, name) for name in _FIELDS}, ensure_ascii=False) + "\n"
        )

    @classmethod
    def from_line(cls, line: str) -> Entry:
        """Raises ValueError or TypeError for what to_line did not make. Fields that a later version
        adds are ignored.
        """
        read = json.loads(line)
        if not isinstance(read, dict):
            raise TypeError("not an object")
        values = {name: value for name, value in read.items() if name in _FIELDS}
        for name in ("mailbox", "keywords"):
            values[name] = tuple(map(str, values.get(name, ())))
        for name in ("file", "sha256", "message_id", "mailbox_id", "account"):
            if not isinstance(values.get(name, ""), str):
                raise TypeError(f"{name} is no text")
        if values.get("file", "").startswith("/") or ".." in values.get("file", "").split("/"):
            raise ValueError("the file is not in the folder")
        for name, each in _FIELDS.items():
            if each.type == "int" and not isinstance(values.get(name, 0), int):
                raise TypeError(f"{name} is no number")
        return cls(**values)


_FIELDS = {each.name: each for each in dataclasses.fields(Entry)}


# ---- mbox ----------------------------------------------------------------------------------------


def mbox_message(raw: bytes, internal_time_ms: int, flags: bytes = b"") -> bytes:
    """A message as it stands in an mbox. flags: lines of mbox_flags, which stand before it."""
    when = time.asctime(time.gmtime(max(0, internal_time_ms) // 1000))
    separator = b"From %b %b\n" % (SEPARATOR_SENDER.encode(), when.encode())
    if b"\r\n" in raw[: raw.find(b"\n") + 1]:
        flags = flags.replace(b"\n", b"\r\n")
    return separator + flags + quoted(raw) + b"\n"


def mbox_flags(keywords: tuple[str, ...], deleted: bool) -> bytes:
    """Flags as mutt, Dovecot and Thunderbird read them; nothing for a message without any.

    Thunderbird has no flag Deleted that leaves a message in sight.
    """
    if not keywords and not deleted:
        return b""
    others = " ".join(each for each in keywords if each not in _STATUS)
    letters = "".join(_STATUS[each][0] for each in keywords if each in _STATUS)
    mozilla = sum(_STATUS[each][1] for each in keywords if each in _STATUS)
    found = {
        "Status": "RO" if "$seen" in keywords else "O",
        "X-Status": letters + "D" * deleted,
        "X-Keywords": others,
        "X-Mozilla-Status": f"{mozilla:04x}",
        "X-Mozilla-Status2": f"{0:08x}",
        "X-Mozilla-Keys": others,
    }
    return "".join(f"{name}: {value}\n" for name, value in found.items() if value).encode()


def without_old_flags(raw: bytes, keywords: tuple[str, ...], deleted: bool) -> bytes:
    """For an mbox. Mail that came from one still tells the flags that it had there."""
    fields = header.fields(raw)
    fields.pop(b"x-gmail-labels", None)  # no mail program reads them
    told = marks.read(fields)
    stale = {each.lower() for each in told.keywords}.difference(keywords)
    return marks.masked(raw) if stale or told.left_out or told.deleted > deleted else raw


def as_delivered(found: bytes, entry: Entry) -> bytes | None:
    """A message of an mbox without what the export did to it. None: it has other bytes."""
    for each in (found, marks.unmasked(found)):
        raw = each[max(0, len(each) - entry.size_bytes) :]
        if hashlib.sha256(raw).hexdigest() == entry.sha256:
            return raw
    return None


def quoted(raw: bytes) -> bytes:
    return _TO_QUOTE.sub(b">", raw)


def unquoted(raw: bytes) -> bytes:
    return _QUOTED.sub(b"", raw) if b">From " in raw else raw


# ---- Maildir -------------------------------------------------------------------------------------


def maildir_name(
    unique: str,
    internal_time_ms: int,
    keywords: tuple[str, ...],
    deleted: bool,
    letters: Sequence[str] = (),
) -> str:
    """The name of a message's file in cur, with its flags.

    letters: the keywords that a to z stand for in this folder (dovecot-keywords).
    """
    flags = "".join(flag for flag, keyword in _FLAGS.items() if keyword in keywords)
    if deleted:
        flags += "T"
    flags += "".join(chr(ord("a") + at) for at, each in enumerate(letters) if each in keywords)
    return f"{max(0, internal_time_ms) // 1000}.{unique}.mailraft{INFO}{flags}"


def maildir_folder(mailbox: tuple[str, ...]) -> str:
    """Where a mailbox lies in a Maildir (Maildir++); the INBOX is the Maildir itself."""
    if mailbox == (INBOX,):
        return "."
    parts = (_MAILDIR_UNSAFE.sub(lambda it: f"\\{ord(it[0]):02x}", each) for each in mailbox)
    return _fitting("." + ".".join(folders.encoded(part) for part in parts), mailbox)


def file_name(mailbox: tuple[str, ...]) -> str:
    """A mailbox' path as one name of a file, for people to read."""
    parts = (_UNSAFE.sub(lambda it: f"%{ord(it[0]):02X}", each) for each in mailbox)
    return _fitting(".".join(parts), mailbox)


def thunderbird_name(name: str) -> str:
    """It shows the name of the file. So dots stay, unless it would pass over the file then."""
    safe = file_name((name,))
    return safe if _HIDDEN_FROM_THUNDERBIRD.search(name) else safe.replace("%2E", ".")


def account_folder(account: str) -> str:
    """For one of several accounts. Dots stay, since most are addresses."""
    return (
        file_name((account,)).replace("%2E", ".") if account.strip(".") else file_name((account,))
    )


def _fitting(name: str, mailbox: tuple[str, ...]) -> str:
    """The name, or what a file system takes of it and a digest of the whole."""
    if len(name.encode()) <= NAME_MAX_CHARS:
        return name
    digest = hashlib.sha256(repr(mailbox).encode()).hexdigest()[:16]
    start = name.encode()[: NAME_MAX_CHARS - 20].decode(errors="ignore")
    return f"{_CUT_ESCAPE.sub('', start)}_{digest}"


def write_file(path: Path, raw: bytes, temporary: Path, time_ms: int | None = None) -> None:
    """Whole or not at all: under another name first. For its owner only.

    time_ms: the file's own, which Dovecot and others take for when a message was received.
    """
    private.make_folder(temporary.parent)
    private.make_folder(path.parent)
    with open(temporary, "wb", opener=private.opener) as file:
        file.write(raw)
    if time_ms is not None:
        set_time(temporary, time_ms)
    temporary.replace(path)


def set_time(path: Path, time_ms: int) -> None:
    """The time of its last change, as far as file systems go back."""
    time_ns = max(0, time_ms) * 1_000_000
    if path.stat().st_mtime_ns != time_ns:
        os.utime(path, ns=(time_ns, time_ns))


# ---- the index -----------------------------------------------------------------------------------


def entries_of(path: Path, problems: list[str]) -> Iterator[Entry]:
    """The lines of an index, if it is there. Those that cannot be read are added to problems."""
    if path.is_file():
        with path.open(encoding="utf-8", errors="replace") as file:
            for number, line in enumerate(file, start=1):
                try:
                    yield Entry.from_line(line)
                except (ValueError, TypeError) as error:
                    problems.append(f"{path.name}:{number}: {error}")


@dataclass(slots=True)
class Index:
    """What an index.jsonl holds. `problems` are lines that cannot be read."""

    entries: dict[tuple[str, int], Entry] = field(default_factory=dict)  # by file and number
    problems: list[str] = field(default_factory=list)

    @classmethod
    def read(cls, path: Path) -> Index:
        index = cls()
        for entry in entries_of(path, index.problems):
            if entry.number == 1:
                index.forget(entry.file)
            index.entries[entry.file, entry.number] = entry
        return index

    def forget(self, file: str) -> None:
        """An mbox that begins again was written anew: what stands before of it is void."""
        number = 1
        while self.entries.pop((file, number), None):
            number += 1
