"""Derives the header and body properties of an Email from its bytes (RFC 8621 section 4.1.4)."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import Any, Final, NamedTuple

from mailraft.gateway.jmap.core import limits
from mailraft.gateway.jmap.core.call import MethodCall, response_too_large
from mailraft.gateway.jmap.core.values import JsonObject
from mailraft.gateway.jmap.message.headers import (
    CONVENIENCE_PROPERTIES,
    HeaderForms,
    needs_charset,
    parse_property,
)
from mailraft.mime import display_text, preview
from mailraft.mime.body_selection import get_file_name, select_bodies
from mailraft.mime.compose.header import remove_controls
from mailraft.mime.fields import read_header
from mailraft.mime.parts import MimePart, parse_parts
from mailraft.mime.transfer_streams import PartDecoder

BODY_PROPERTIES: Final = ("bodyStructure", "bodyValues", "textBody", "htmlBody", "attachments")
PART_PROPERTIES: Final = (
    *("partId", "blobId", "size", "name", "type", "charset"),
    *("disposition", "cid", "language", "location"),
)
MIME_TOKEN: Final = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]{1,127}")
MEDIA_TYPE: Final = re.compile(f"{MIME_TOKEN.pattern}/{MIME_TOKEN.pattern}")
VALUE_MAX_CHARS: Final = 900  # A value of a MIME field must fit into one line.
_ENVELOPE_FIELDS: Final = {each.field.lower() for each in CONVENIENCE_PROPERTIES.values()}
_STEP_BYTES: Final = 32 * 1024  # The event loop can take the GIL between two steps.
_SIMPLE_MAX_BYTES: Final = 16 * 1024
_SIMPLE_BOUNDARIES_MAX: Final = 8
_SIMPLE_PROPERTIES_MAX: Final = 40
_FIRST_FIELD_MAX_BYTES: Final = 4_096
_FIRST_FIELD: Final = re.compile(rb"(?:\xef\xbb\xbf)?(?:From [^\n]*\n)?[!-9;-~]+[ \t]*:")


class BodyRequest(NamedTuple):
    """The arguments of Email/get and Email/parse that concern body parts."""

    part_properties: Sequence[str]
    fetches_text: bool
    fetches_html: bool
    fetches_all: bool
    value_max_bytes: int

    @classmethod
    def parse(cls, call: MethodCall) -> BodyRequest:
        """Read the arguments of a call."""
        return cls(
            call.get_properties("bodyProperties", PART_PROPERTIES, _is_part_property),
            call.arguments.get_flag("fetchTextBodyValues"),
            call.arguments.get_flag("fetchHTMLBodyValues"),
            call.arguments.get_flag("fetchAllBodyValues"),
            call.arguments.get_int("maxBodyValueBytes") or 0,
        )


def _is_part_property(name: str) -> bool:
    return name in (*PART_PROPERTIES, "headers", "subParts") or parse_property(name) is not None


def is_message(beginning: bytes) -> bool:
    """Return whether a blob begins with a header field."""
    return _FIRST_FIELD.match(beginning, endpos=_FIRST_FIELD_MAX_BYTES) is not None


def extract_part(raw: bytes, part_id: str) -> bytes | None:
    """Return a part of a message without its transfer encoding, or None if there is none."""
    for part in _iter_leaves(parse_parts(raw).root):
        if part.part_id == part_id:
            return b"".join(_decode(raw, part, PartDecoder(part.encoding)))
    return None


def _iter_leaves(part: MimePart) -> Iterator[MimePart]:
    if part.type == "multipart":
        for child in part.parts:
            yield from _iter_leaves(child)
    else:
        yield part


def _decode(raw: bytes, part: MimePart, decoder: PartDecoder) -> Iterator[bytes]:
    end = part.body_offset_bytes + part.body_size_bytes
    for start in range(part.body_offset_bytes, end, _STEP_BYTES):
        yield decoder.feed(raw[start : min(start + _STEP_BYTES, end)])
    yield decoder.finish()


def _describe_content_fields(part: MimePart) -> JsonObject:
    """Return the properties of a part's MIME fields, with values that a forward can repeat."""
    media_type = f"{part.type}/{part.subtype}"
    charset = part.parameters.get("charset", "")
    default_charset = "us-ascii" if part.type == "text" else None
    disposition = part.disposition or None
    if disposition and not MIME_TOKEN.fullmatch(disposition):
        disposition = "attachment"  # RFC 2183 section 2.8 requires this for an unknown type.
    return {
        "name": _limit_to_line(get_file_name(part)),
        "type": media_type if MEDIA_TYPE.fullmatch(media_type) else "application/octet-stream",
        "charset": charset if MIME_TOKEN.fullmatch(charset) else default_charset,
        "disposition": disposition,
        "cid": _limit_to_line(part.content_id),
        "language": list(filter(MIME_TOKEN.fullmatch, part.languages)) or None,
        "location": _limit_to_line(part.location),
    }


def _limit_to_line(text: str) -> str | None:
    return remove_controls(text)[:VALUE_MAX_CHARS] or None


def is_simple(raw: bytes, properties: Sequence[str], request: BodyRequest) -> bool:
    """Return whether `parse_email` takes about one time slice, and thus needs no thread."""
    return (
        len(raw) <= _SIMPLE_MAX_BYTES
        and raw.count(b"\n--") <= _SIMPLE_BOUNDARIES_MAX
        and len(properties) + len(request.part_properties) <= _SIMPLE_PROPERTIES_MAX
    )


def parse_email(
    raw: bytes, blob_id: str, properties: Sequence[str], request: BodyRequest
) -> JsonObject:
    """Return properties of a message. Its header suffices for the properties of fields."""
    email = _ParsedEmail(raw, blob_id, request)
    return {name: email.read(name) for name in properties}


class _ParsedEmail:
    def __init__(self, raw: bytes, blob_id: str, request: BodyRequest) -> None:
        self._raw = raw
        self._blob_id = blob_id
        self._request = request
        self._root = parse_parts(raw).root
        self._leaves = list(_iter_leaves(self._root))
        self._bodies = select_bodies(self._root)
        self._headers: dict[MimePart, HeaderForms] = {}
        self._sizes_bytes: dict[MimePart, int] = {}
        self._output_bytes = 0

    def read(self, name: str) -> Any:
        match name:
            case "bodyStructure":
                return self._describe(self._root)
            case "textBody" | "htmlBody":
                ids = self._bodies.text_ids if name == "textBody" else self._bodies.html_ids
                return [self._describe(each) for each in self._leaves if each.part_id in ids]
            case "attachments":
                is_attachment = self._bodies.is_attachment
                return [self._describe(e) for e in self._leaves if is_attachment(e.part_id, e.type)]
            case "bodyValues":
                fetched = filter(self._is_fetched, self._leaves)
                return {each.part_id: self._read_value(each) for each in fetched}
            case "preview" | "hasAttachment":
                return self._summary.preview if name == "preview" else self._summary.has_attachment
            case _:
                return self._open_header(self._root).read(name)

    @cached_property
    def _summary(self) -> preview.BodySummary:
        header, body_offset = read_header(self._raw, 0, len(self._raw), preview.FIELDS)
        return preview.summarize_body(self._raw, header.fields, body_offset)

    def _count_output(self, size_bytes: int) -> None:
        # A client can request one large field under many spellings of its name.
        self._output_bytes += size_bytes
        if self._output_bytes > limits.RESPONSE_MAX_BYTES:
            raise response_too_large()

    def _open_header(self, part: MimePart) -> HeaderForms:
        if part not in self._headers:
            end = part.body_offset_bytes
            if part is self._root:  # A malformed header must end where that of the envelope does.
                _, end = read_header(self._raw, 0, len(self._raw), _ENVELOPE_FIELDS)
            header = self._raw[part.header_offset_bytes : end]
            charset = self._summary.charset if needs_charset(header) else ""
            self._headers[part] = HeaderForms(header, charset, self._count_output)
        return self._headers[part]

    def _describe(self, part: MimePart) -> JsonObject:
        is_leaf = part.type != "multipart"
        known = {
            "partId": part.part_id if is_leaf else None,
            "blobId": f"{self._blob_id}_{part.part_id.replace('.', '-')}" if is_leaf else None,
            "size": self._measure(part) if is_leaf else 0,
            "subParts": None,
            **_describe_content_fields(part),
        }
        described = {
            name: known[name] if name in known else self._open_header(part).read(name)
            for name in self._request.part_properties
        }
        if not is_leaf:  # Clients expect the tree although subParts is not a default property.
            described["subParts"] = [self._describe(each) for each in part.parts]
        return described

    def _measure(self, part: MimePart) -> int:
        if part not in self._sizes_bytes:
            pieces = _decode(self._raw, part, PartDecoder(part.encoding))
            self._sizes_bytes[part] = sum(map(len, pieces))
        return self._sizes_bytes[part]

    def _is_fetched(self, part: MimePart) -> bool:
        return part.type == "text" and (
            self._request.fetches_all
            or (self._request.fetches_text and part.part_id in self._bodies.text_ids)
            or (self._request.fetches_html and part.part_id in self._bodies.html_ids)
        )

    def _read_value(self, part: MimePart) -> JsonObject:
        decoder = PartDecoder(part.encoding)
        content = b"".join(_decode(self._raw, part, decoder))
        charset = part.parameters.get("charset", "")
        is_html = part.subtype == "html"
        max_bytes = self._request.value_max_bytes
        needed = content
        if max_bytes:
            needed = content[: display_text.count_source_bytes(max_bytes, charset)]
        self._count_output(len(needed))
        value = display_text.decode_for_display(
            needed, charset, is_html=is_html, is_complete=len(needed) == len(content)
        )
        if max_bytes:
            value = display_text.truncate_text(value, max_bytes, is_html=is_html)
        return {
            "value": value.text,
            "isEncodingProblem": value.has_problem or decoder.has_problem,
            "isTruncated": value.is_truncated,
        }
