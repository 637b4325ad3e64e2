"""The file formats of an export: mbox, Maildir and .eml, each with an index.jsonl file.

A message that is exported and imported again is identical byte for byte. Its keywords, dates and
IDs are stored in the index, with one JSON object per line. They are also stored where other mail
software looks for them: in file names, in modification times, and in header lines before each
message of an mbox file.

The mbox dialect is mboxrd. A "From " line precedes each message, and an empty line follows it. Each
line that starts with "From " after any number of ">" gets one more ">". A message without a final
newline gets one, and its "From " line has a sender that says so. Reading reverses these steps.
Up to 0.7.0, such a message was followed by a single newline, and had the usual sender.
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

from mailraft.common import private_files
from mailraft.common.file_status import is_file
from mailraft.migrate import folders, header, marks

INDEX_NAME = "index.jsonl"
# Thunderbird would display an index that is not hidden as a mail folder.
HIDDEN_INDEX_NAME = ".index.jsonl"
MBOX_SUFFIX = ".mbox"
INBOX = "INBOX"
NAME_MAX_CHARS = 200  # Most file systems limit a file name to 255 bytes.
SEPARATOR_SENDER = "MAILER-DAEMON"
UNTERMINATED_SENDER = "MAILER-DAEMON@no-final-newline.invalid"

_TO_QUOTE = re.compile(rb"^(?=>*From )", re.MULTILINE)
_QUOTED = re.compile(rb"^>(?=>*From )", re.MULTILINE)
# See https://cr.yp.to/proto/maildir.html. The letter T stands for the Deleted flag.
_FLAGS = {"D": "$draft", "F": "$flagged", "P": "$forwarded", "R": "$answered", "S": "$seen"}
MAILDIR_INFO = ":2,"
# Each keyword maps to its X-Status letter and its X-Mozilla-Status bit in an mbox file.
_STATUS = {
    "$answered": ("A", 0x0002),
    "$draft": ("T", 0),
    "$flagged": ("F", 0x0004),
    "$forwarded": ("", 0x1000),
    "$seen": ("", 0x0001),
}
# As in Thunderbird, non-ASCII letters are kept in file names. Besides the characters that it
# escapes, this covers the dot that separates path components and the characters that would hide a
# file from it.
_UNSAFE = re.compile(r'[\x00-\x1f\x7f%<>:"/\\|?*.#~]')
# Dovecot's listescape plugin escapes these characters.
_MAILDIR_UNSAFE = re.compile(r"[./\\]|^~")
_HIDDEN_FROM_THUNDERBIRD = re.compile(
    r"^\.|\.(?:|msf|sbd|snm|toc|dat|html|json|rdf|mozmsgs|emlx?|tar\.zst)$", re.IGNORECASE
)
_PARTIAL_ESCAPE = re.compile(r"(%.?|&[^-]*|\\.?)$")


class MboxDialect(enum.StrEnum):
    """An mbox variant. Variants differ in how they protect body lines that start with "From "."""

    MBOXO = "mboxo"  # Prefixes ">" to such lines.
    MBOXRD = "mboxrd"  # Also prefixes ">" to ">From ", ">>From " and so on.
    MBOXCL = "mboxcl"  # Like mboxo, plus a Content-Length field.
    MBOXCL2 = "mboxcl2"  # Uses only a Content-Length field.


class ExportFormat(enum.StrEnum):
    """A file format in which mail can be exported."""

    MBOX = "mbox"
    MAILDIR = "maildir"
    EML = "eml"
    THUNDERBIRD = "thunderbird"


@dataclass(frozen=True, slots=True)
class IndexEntry:
    """One line of an export index, with the metadata of a message or a mailbox.

    `file` is relative to the directory of the index. In an mbox file, `number` is the position of
    the message, starting at 1, and `end_bytes` is the offset at which it ends.

    An entry without a `message_id` describes a mailbox: `file` is its mbox file or directory, and
    `uid` is its next UID. An empty mailbox has only this entry.
    """

    file: str
    size_bytes: int
    sha256: str
    mailbox: tuple[str, ...]  # The path components, starting at the top level.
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
    account_created_ms: int = 0  # Distinguishes a recreated account from its predecessor.
    # A line has these two fields only if the message has a saved POP3 UIDL or position.
    pop3_uidl: str = ""
    pop3_order: int = 0

    def to_line(self) -> str:
        values = {name: getattr(self, name) for name in _FIELDS}
        if not (self.pop3_uidl or self.pop3_order):
            del values["pop3_uidl"], values["pop3_order"]
        return json.dumps(values, ensure_ascii=False) + "\n"

    @classmethod
    def from_line(cls, line: str) -> IndexEntry:
        """Parse a line of an export index, ignoring fields that a later version has added.

        Raises ValueError or TypeError if the line is malformed.
        """
        parsed = json.loads(line)
        if not isinstance(parsed, dict):
            raise TypeError("the line is not a JSON object")
        values = {name: value for name, value in parsed.items() if name in _FIELDS}
        for name in ("mailbox", "keywords"):
            values[name] = tuple(map(str, values.get(name, ())))
        for name in ("file", "sha256", "message_id", "mailbox_id", "account", "pop3_uidl"):
            if not isinstance(values.get(name, ""), str):
                raise TypeError(f"{name} is not a string")
        if values.get("file", "").startswith("/") or ".." in values.get("file", "").split("/"):
            raise ValueError("the file path points outside the export directory")
        for name, each in _FIELDS.items():
            if each.type == "int" and not isinstance(values.get(name, 0), int):
                raise TypeError(f"{name} is not an integer")
        if not 0 <= values.get("pop3_order", 0) < 2**32:
            raise ValueError("pop3_order is out of range")
        return cls(**values)


_FIELDS = {each.name: each for each in dataclasses.fields(IndexEntry)}


# ---- mbox ----------------------------------------------------------------------------------------


def format_mbox_message(raw: bytes, internal_time_ms: int, flags: bytes = b"") -> bytes:
    """Format a message for an mbox file, with its "From " line and mboxrd quoting.

    `flags` holds header lines from `format_mbox_flags`, which are inserted before the message.
    """
    timestamp = time.asctime(time.gmtime(max(0, internal_time_ms) // 1000))
    is_terminated = raw.endswith(b"\n")
    sender = SEPARATOR_SENDER if is_terminated else UNTERMINATED_SENDER
    separator = f"From {sender} {timestamp}\n".encode()
    # Without an empty line (RFC 4155), other programs read the next message as a part of this one.
    ending = b"\n" if is_terminated else b"\n\n"
    if b"\r\n" in raw[: raw.find(b"\n") + 1]:
        flags = flags.replace(b"\n", b"\r\n")
    return separator + flags + quote_from_lines(raw) + ending


def remove_mbox_ending(text: bytes, separator: bytes) -> bytes:
    """Remove the newlines that `format_mbox_message` has added after a message.

    `separator` is its "From " line, which shows whether the file was converted to CRLF.
    """
    newline = b"\r\n" if separator.endswith(b"\r\n") else b"\n"
    text = text.removesuffix(newline)
    if separator.startswith(f"From {UNTERMINATED_SENDER} ".encode()):
        return text.removesuffix(newline)
    return text


def format_mbox_flags(keywords: tuple[str, ...], deleted: bool) -> bytes:
    """Return the header lines from which mutt, Dovecot and Thunderbird read flags in an mbox.

    The result is empty if the message has no flags. The Deleted flag is not set for Thunderbird,
    which would hide the message.
    """
    if not keywords and not deleted:
        return b""
    others = " ".join(each for each in keywords if each not in _STATUS)
    letters = "".join(_STATUS[each][0] for each in keywords if each in _STATUS)
    mozilla = sum(_STATUS[each][1] for each in keywords if each in _STATUS)
    header_values = {
        "Status": "RO" if "$seen" in keywords else "O",
        "X-Status": letters + "D" * deleted,
        "X-Keywords": others,
        "X-Mozilla-Status": f"{mozilla:04x}",
        "X-Mozilla-Status2": f"{0:08x}",
        "X-Mozilla-Keys": others,
    }
    return "".join(f"{name}: {value}\n" for name, value in header_values.items() if value).encode()


def mask_stale_flags(raw: bytes, keywords: tuple[str, ...], deleted: bool) -> bytes:
    """Rename the flag header fields of a message if they contradict its current flags.

    A message that was imported from an mbox file still contains the flags that it had there.
    """
    fields = header.read_fields(raw)
    fields.pop(b"x-gmail-labels", None)  # No mail client reads this field.
    embedded = marks.read_flags(fields)
    stale = {each.lower() for each in embedded.keywords}.difference(keywords)
    return (
        marks.mask_flag_fields(raw)
        if stale or embedded.left_out or embedded.deleted > deleted
        else raw
    )


def restore_original(exported: bytes, entry: IndexEntry) -> bytes | None:
    """Undo the changes that an mbox export made to a message, and return the original bytes.

    Return None if the result does not match the SHA-256 in the index entry.
    """
    for each in (exported, marks.unmask_flag_fields(exported)):
        raw = each[max(0, len(each) - entry.size_bytes) :]
        if hashlib.sha256(raw).hexdigest() == entry.sha256:
            return raw
    return None


def quote_from_lines(raw: bytes) -> bytes:
    return _TO_QUOTE.sub(b">", raw)


def unquote_from_lines(raw: bytes) -> bytes:
    return _QUOTED.sub(b"", raw) if b">From " in raw else raw


# ---- Maildir -------------------------------------------------------------------------------------


def format_maildir_name(
    unique: str,
    internal_time_ms: int,
    keywords: tuple[str, ...],
    deleted: bool,
    letters: Sequence[str] = (),
) -> str:
    """Return the name of a message's file in the cur directory of a Maildir, including its flags.

    `letters` lists the keywords that a to z stand for in this Maildir, as in dovecot-keywords.
    """
    flags = "".join(flag for flag, keyword in _FLAGS.items() if keyword in keywords)
    if deleted:
        flags += "T"
    flags += "".join(
        chr(ord("a") + index) for index, each in enumerate(letters) if each in keywords
    )
    return f"{max(0, internal_time_ms) // 1000}.{unique}.mailraft{MAILDIR_INFO}{flags}"


def format_maildir_directory(mailbox: tuple[str, ...]) -> str:
    """Return the Maildir++ directory name of a mailbox. INBOX is the top-level directory, "."."""
    if mailbox == (INBOX,):
        return "."
    parts = (_MAILDIR_UNSAFE.sub(lambda match: f"\\{ord(match[0]):02x}", each) for each in mailbox)
    return _shorten_name("." + ".".join(folders.encode_name(part) for part in parts), mailbox)


def format_file_name(mailbox: tuple[str, ...]) -> str:
    """Return a readable file name for a mailbox path, with its components joined by dots."""
    parts = (_UNSAFE.sub(lambda match: f"%{ord(match[0]):02X}", each) for each in mailbox)
    return _shorten_name(".".join(parts), mailbox)


def format_thunderbird_name(name: str) -> str:
    """Return the file name of a mailbox in Thunderbird's layout.

    Thunderbird displays the file name, so dots are only escaped if they would make it ignore the
    file.
    """
    safe = format_file_name((name,))
    return safe if _HIDDEN_FROM_THUNDERBIRD.search(name) else safe.replace("%2E", ".")


def format_account_directory(account: str) -> str:
    """Return the directory name of an account in an export of several accounts.

    Dots are kept, because most account names are email addresses.
    """
    return (
        format_file_name((account,)).replace("%2E", ".")
        if account.strip(".")
        else format_file_name((account,))
    )


def _shorten_name(name: str, mailbox: tuple[str, ...]) -> str:
    """Return a file name unchanged, or truncated with a hash of the mailbox if it is too long."""
    if len(name.encode()) <= NAME_MAX_CHARS:
        return name
    digest = hashlib.sha256(repr(mailbox).encode()).hexdigest()[:16]
    start = name.encode()[: NAME_MAX_CHARS - 20].decode(errors="ignore")
    return f"{_PARTIAL_ESCAPE.sub('', start)}_{digest}"


def write_file(
    path: Path, raw: bytes, temporary: Path, time_ms: int | None = None, *, syncs: bool = True
) -> None:
    """Write a file atomically through a temporary file, readable only by its owner.

    `time_ms` becomes the modification time, which Dovecot and others use as the received date.
    The caller must flush the directory, and without `syncs` also the file.
    """
    private_files.make_directory(temporary.parent)
    private_files.make_directory(path.parent)
    with open(temporary, "wb", opener=private_files.opener) as file:
        file.write(raw)
        if syncs:
            file.flush()
            os.fsync(file.fileno())
    if time_ms is not None:
        set_time(temporary, time_ms)
    temporary.replace(path)


def set_time(path: Path, time_ms: int) -> None:
    """Set the modification time of a file. Times before 1970 are clamped to the Unix epoch."""
    time_ns = max(0, time_ms) * 1_000_000
    if path.stat().st_mtime_ns != time_ns:
        os.utime(path, ns=(time_ns, time_ns))


# ---- The index -----------------------------------------------------------------------------------


def read_entries(path: Path, problems: list[str]) -> Iterator[IndexEntry]:
    """Yield the entries of an index file if it exists, and report invalid lines in `problems`."""
    if is_file(path):
        with path.open(encoding="utf-8", errors="replace") as file:
            for number, line in enumerate(file, start=1):
                try:
                    yield IndexEntry.from_line(line)
                except (ValueError, TypeError) as error:
                    problems.append(f"{path.name}:{number}: {error}")


@dataclass(slots=True)
class ExportIndex:
    """The parsed content of an export's index.jsonl. `problems` describes its invalid lines."""

    # Keyed by file and number.
    entries: dict[tuple[str, int], IndexEntry] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)

    @classmethod
    def read(cls, path: Path) -> ExportIndex:
        index = cls()
        for entry in read_entries(path, index.problems):
            if entry.number == 1:
                index.forget(entry.file)
            index.entries[entry.file, entry.number] = entry
        return index

    def forget(self, file: str) -> None:
        """Drop all entries of an mbox file. A new first entry means that the file was rewritten."""
        number = 1
        while self.entries.pop((file, number), None):
            number += 1
