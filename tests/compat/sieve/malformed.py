"""Recognizes mail that violates RFC 5322 or MIME, without using mailraft's own parsers."""

from __future__ import annotations

import email.errors
import email.header
import email.policy
import re

from tests.compat.sieve.samples import Sample

_DATE = re.compile(
    rb"((Mon|Tue|Wed|Thu|Fri|Sat|Sun), +)?([0-2]?[1-9]|[1-3]0|31) +"
    rb"(Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec) +(19[7-9]|20[0-9])[0-9] +"
    rb"([01][0-9]|2[0-3])(:[0-5][0-9]){1,2} +"
    rb"([+-][01][0-9][0-5][0-9]|GMT|[ECMP][SD]T)( +\([^()]*\))?"
)
# C1 control characters mean that Windows-1252 text is labelled as ISO 8859-1.
_NOT_TEXT = re.compile("[\0\x80-\x9f]")


def has_invalid_text(_name: str, value: bytes) -> bool:
    """Return whether a field has control characters, invalid UTF-8 or an invalid encoded word."""
    try:
        text = value.decode().replace("\r\n", "")
        for word in re.findall(r"=\?[^?]*\?[BbQq]\?.*?(?:\?=|$)", text):
            [(data, charset)] = email.header.decode_header(word)
            if charset is None or re.search(r"\s", word):
                return True
            text += data.decode(charset)
    except ValueError, LookupError, email.errors.MessageError:
        return True
    return bool(re.search("[\0-\x08\n-\x1f\x80-\x9f]", text))


def has_invalid_address(_name: str, value: bytes) -> bool:
    """Return whether a field is anything other than a valid list of addresses."""
    text = value.decode(errors="replace").replace("\r\n", "")
    try:
        parsed = email.policy.default.header_factory("To", text[:20_000])
    except Exception:  # noqa: BLE001 (The parser raises arbitrary errors for invalid input.)
        return True
    obsolete = email.errors.ObsoleteHeaderDefect
    return not text.strip() or any(not isinstance(each, obsolete) for each in parsed.defects)


def has_invalid_date(_name: str, value: bytes) -> bool:
    """Return whether a field lacks a date in the current syntax, between 1970 and 2099."""
    return not _DATE.fullmatch(b" ".join(value.rpartition(b";")[2].split()))


def has_invalid_body_text(sample: Sample, is_raw: bool) -> bool:
    """Return whether the raw message is not UTF-8, or a text part is not valid in its charset."""
    try:
        if is_raw:
            return "\0" in sample.raw.decode()
        texts = [part for part in sample.parts if part.get_content_maintype() == "text"]
        return any(
            _NOT_TEXT.search(
                part.get_payload(decode=True).decode(part.get_content_charset("utf-8"))
            )
            for part in texts
        )
    except ValueError, LookupError:
        return True


def has_binary_part(sample: Sample) -> bool:
    """Return whether the content of a part contains NUL."""
    return any(b"\0" in (part.get_payload(decode=True) or b"") for part in sample.parts)


def has_invalid_structure(sample: Sample) -> bool:
    """Return whether a header line, a MIME field, a boundary or base64 data is invalid."""
    for part in sample.parts:
        part.get_payload(decode=True)  # This records the defects of the transfer encoding.
        if part.defects or part.get("content-transfer-encoding") == "":
            return True
        for name in ("content-type", "content-disposition"):
            values = [value for other, value in part.raw_items() if other.lower() == name]
            if len(values) > 1 or any(_has_defects(name, value) for value in values):
                return True
    return False


def measure_depth(sample: Sample) -> int:
    """Return the number of levels of MIME parts."""
    depth, level = 0, sample.parts[:1]
    while level:
        depth += 1
        level = [child for part in level if part.is_multipart() for child in part.get_payload()]
    return depth


def _has_defects(name: str, value: str) -> bool:
    try:
        return bool(email.policy.default.header_factory(name, value.replace("\r\n", "")).defects)
    except Exception:  # noqa: BLE001 (The parser raises arbitrary errors for invalid input.)
        return True
