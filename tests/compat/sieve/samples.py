"""Sample messages, and the values in them from which generated scripts draw their keys.

The values are extracted with Python's email package, so that a fault in mailraft's own parser
cannot hide itself by also shaping the keys.
"""

from __future__ import annotations

import email
import email.errors
import email.header
import email.message
import email.utils
import re
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from mailraft.migrate.corpus import Corpus, default_path

_FIELD_NAME = re.compile(r"[A-Za-z0-9-]+")
_UNQUOTABLE = re.compile("[\0-\x08\n-\x1f\x7f\ud800-\udfff\ufffd]")
_PARTS_MAX = 20
_TEXT_MAX_BYTES = 4_000


@dataclass(frozen=True)
class Sample:
    """A message as LMTP delivers it: with CRLF line endings and without an mbox separator."""

    name: str
    raw: bytes

    @cached_property
    def parts(self) -> list[email.message.Message]:
        """The message and its first MIME parts."""
        try:
            return list(email.message_from_bytes(self.raw).walk())[:_PARTS_MAX]
        except RecursionError:
            return [email.message_from_bytes(self.raw.partition(b"\r\n\r\n")[0])]

    @cached_property
    def fields(self) -> list[tuple[str, str]]:
        """The names and the decoded values of the header fields."""
        return list_fields(self.parts[0])

    @cached_property
    def lines(self) -> list[str]:
        """Lines from the decoded text parts."""
        lines = []
        for part in self.parts:
            content = part.get_payload(decode=True)
            if part.get_content_maintype() == "text" and isinstance(content, bytes):
                text = _decode(content[:_TEXT_MAX_BYTES], part.get_content_charset())
                lines += [_clean(line) for line in text.splitlines() if line.strip()]
        return lines

    @property
    def has_part_after_container(self) -> bool:
        """Whether a nested multipart or an attached message is followed by a sibling."""
        containers = (part for part in self.parts if part.is_multipart())
        return any(child.is_multipart() for part in containers for child in part.get_payload()[:-1])

    def get_values(self, name: str) -> list[str]:
        """Return the values of all header fields with this name."""
        return [value for other, value in self.fields if other.lower() == name.lower()]

    def get_addresses(self, name: str) -> list[str]:
        """Return the addresses in all header fields with this name."""
        values = [value[:200] for value in self.get_values(name)]  # The parser is recursive.
        return [address for _, address in email.utils.getaddresses(values)]


def list_fields(part: email.message.Message) -> list[tuple[str, str]]:
    """Return the names and the unfolded, decoded values of the header fields of a MIME part."""
    return [
        (name, _decode_field(value))
        for name, value in part.raw_items()
        if _FIELD_NAME.fullmatch(name)
    ]


def load_samples(directories: Iterable[Path] = ()) -> list[Sample]:
    """Return the messages of the corpora, or the repository's sample messages if none is given."""
    return [
        Sample(message.name, _prepare(message.raw))
        for directory in list(directories) or [default_path()]
        for message in Corpus(directory)
    ]


def _prepare(raw: bytes) -> bytes:
    if b"\n" not in raw:  # This is a file of classic Mac OS.
        raw = raw.replace(b"\r", b"\n")
    while raw.startswith(b"From "):
        raw = raw.partition(b"\n")[2]
    raw = raw.replace(b"\r\n", b"\n").replace(b"\n", b"\r\n")
    return raw if raw.endswith(b"\r\n") else raw + b"\r\n"


def _decode_field(value: str) -> str:
    value = _decode(value.replace("\r\n", "").encode("utf-8", "surrogateescape"), "utf-8")
    if "=?" in value:
        try:
            value = str(email.header.make_header(email.header.decode_header(value)))
        except ValueError, LookupError, email.errors.MessageError:
            return _clean(value)
    return _clean(value)


def _decode(data: bytes, charset: str | None) -> str:
    try:
        return data.decode(charset or "utf-8", "replace")
    except LookupError, ValueError:
        return data.decode("utf-8", "replace")


def _clean(text: str) -> str:
    return _UNQUOTABLE.sub("", text).strip()
