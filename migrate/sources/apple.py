"""Reads Apple Mail's .emlx files, which hold a length, a message and a property list.

The attachments of a .partial.emlx file are stored separately in Attachments/MESSAGE/PART, and are
reinserted into the message.
"""

from __future__ import annotations

import base64
import plistlib
from collections.abc import Iterator
from dataclasses import dataclass
from email import message_from_bytes
from email.message import Message
from email.policy import compat32
from pathlib import Path, PurePath
from xml.parsers.expat import ExpatError

from mailraft.common.file_status import is_file, list_matching
from mailraft.migrate.folders import decode_name
from mailraft.migrate.sources import saved
from mailraft.migrate.sources.symlinks import escapes_directory

SUFFIX = ".emlx"
PARTIAL = ".partial"
MESSAGES, ATTACHMENTS = "Messages", "Attachments"

_FLAGS = {0: "$seen", 2: "$answered", 4: "$flagged", 6: "$draft", 8: "$forwarded", 24: "$junk"}
_NO_REFOLDING = compat32.clone(max_line_length=0)  # Do not refold header fields.
_DELETED = 1
_DETACHED_FIELD = "X-Apple-Content-Length"


@dataclass(frozen=True, slots=True)
class Emlx:
    """The content of an .emlx file. `missing` lists the MIME parts that were never downloaded."""

    raw: bytes
    keywords: tuple[str, ...]
    deleted: bool
    received_ms: int | None
    missing: tuple[str, ...] = ()


def read_emlx(path: Path) -> Emlx:
    """Read an .emlx file. Raises ValueError if it is malformed or truncated."""
    first, _, rest = saved.normalize_encoding(path.read_bytes()).lstrip().partition(b"\n")
    if not first.strip().isdigit():
        raise ValueError(f"an .emlx file must start with its length, not with {first[:40]!r}")
    size_bytes = int(first)
    if len(rest) < size_bytes and b"<plist" not in rest:
        raise ValueError(f"the file is truncated after {len(rest)} of {size_bytes} bytes")
    if not rest[size_bytes:].lstrip().startswith((b"<?xml", b"<!DOCTYPE", b"<plist")):
        size_bytes = rest.rfind(b"<?xml") if b"<?xml" in rest else len(rest)
    raw, properties = rest[:size_bytes], _parse_properties(rest[size_bytes:])
    missing: tuple[str, ...] = ()
    if path.stem.lower().endswith(PARTIAL) and _DETACHED_FIELD.encode() in raw:
        raw, missing = _restore_attachments(raw, path)
    flags = _to_flag_bits(properties.get("flags"))
    received_s = properties.get("date-received")
    return Emlx(
        raw,
        tuple(sorted(keyword for bit, keyword in _FLAGS.items() if flags >> bit & 1)),
        bool(flags >> _DELETED & 1),
        int(received_s) * 1000 if isinstance(received_s, int | float) else None,
        missing,
    )


def get_mailbox_path(path: PurePath) -> tuple[str, ...]:
    """Return the mailbox path of an .emlx file, taken from the NAME.mbox directories above it."""
    names = [part for part in path.parts if part.lower().endswith((".mbox", ".imapmbox"))]
    return tuple(decode_name(name.rpartition(".")[0]) for name in names)


def _parse_properties(text: bytes) -> dict[str, object]:
    try:
        parsed = plistlib.loads(text.strip())
    except ValueError, ExpatError, plistlib.InvalidFileException:
        return {}
    return parsed if isinstance(parsed, dict) else {}


def _to_flag_bits(value: object) -> int:
    return int(value) if isinstance(value, int | float) and value > 0 else 0


def _restore_attachments(raw: bytes, path: Path) -> tuple[bytes, tuple[str, ...]]:
    message = message_from_bytes(raw)
    attachments_directory = path.parent.parent / ATTACHMENTS / path.name.partition(".")[0]
    missing = []
    for number, part in _iter_leaves(message, ""):
        if _DETACHED_FIELD not in part:
            continue
        file = next(
            (each for each in list_matching(attachments_directory / number, "*") if is_file(each)),
            None,
        )
        if file is None or escapes_directory(path.parent.parent, file):
            missing.append(number)
            continue
        del part[_DETACHED_FIELD], part["Content-Transfer-Encoding"]
        part["Content-Transfer-Encoding"] = "base64"
        part.set_payload(base64.encodebytes(file.read_bytes()).decode())
    return message.as_bytes(policy=_NO_REFOLDING), tuple(missing)


def _iter_leaves(part: Message, number: str) -> Iterator[tuple[str, Message]]:
    """Yield each leaf part of a message with its IMAP part number."""
    if not part.is_multipart():
        yield number or "1", part
        return
    for index, each in enumerate(part.get_payload(), 1):
        if isinstance(each, Message):
            yield from _iter_leaves(each, f"{number}.{index}" if number else f"{index}")
