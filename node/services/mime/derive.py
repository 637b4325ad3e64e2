"""Derives the envelope and more from a message's header and the start of its text:
mailraft.v1.Derived.

Not authoritative: the bytes are. What is malformed gives less, never an error and never a refused
message.
"""

from __future__ import annotations

import functools
import re

from mailraft.internal.v1.native_pb2 import NativeDerived
from mailraft.mime import addresses, dates, message_ids, preview
from mailraft.mime.encoded_words import decoded
from mailraft.mime.fields import header_fields, read_header, text_of
from mailraft.v1 import message_pb2
from mailraft.wire import feature_levels
from mailraft.wire.varints import data

# Raise both with every change of what derive() answers: mail that is stored is read again once the
# cluster has that level, for then every node has these rules. The native core has them too.
PARSER_VERSION = 2
PARSER_LEVEL = feature_levels.DERIVE_AGAIN

FIELD_MAX_BYTES = 16 * 1024  # of one field, unfolded
SUBJECT_MAX_BYTES = 2 * 1024
DATE_MAX_CHARS = 256
IDS_MAX = 100  # of one field
DERIVED_MAX_BYTES = 32 * 1024
_SHORT_HEADER_BYTES = DERIVED_MAX_BYTES // 4  # a byte becomes three at most: U+FFFD

_LISTS = ("from_addrs", "sender_addrs", "reply_to_addrs", "to_addrs", "cc_addrs", "bcc_addrs")
_ADDRESS_FIELDS = {  # their numbers in an Envelope
    name.removesuffix("_addrs").replace("_", "-"): number
    for name in _LISTS
    for number in [message_pb2.Envelope.DESCRIPTOR.fields_by_name[name].number]
}
_OFTEN_MAX_CHARS = 256
_WITHOUT_HOST = message_pb2.Address(without_host=True).SerializeToString()
_EMPTY = b"\n\0"
_ENVELOPE_FIELDS = (*_ADDRESS_FIELDS, "subject", "date", "message-id", "in-reply-to", "references")
_FIELDS = frozenset((*_ENVELOPE_FIELDS, *preview.FIELDS))
# Fields that may come again are joined (RFC 5322 allows one; gateways send more). The first counts
# of the others.
_JOINED = frozenset({"to", "cc", "bcc", "references", "in-reply-to"})

_BETWEEN_ADDRESSES = re.compile(r"[\s<>(),:;\"]+")


def derive(raw: bytes) -> message_pb2.Derived:
    """Whatever the bytes are."""
    header, body = read_header(raw, 0, len(raw), _FIELDS)
    seen = preview.look(raw, header.fields, body)
    derived = message_pb2.Derived(parser_version=PARSER_VERSION)
    derived.envelope.SetInParent()
    derived.truncated = _read_envelope(derived, header.fields, seen.charset) or not header.whole
    derived.preview, derived.has_attachment = seen.preview, seen.has_attachment
    return _within_limit(derived) if body > _SHORT_HEADER_BYTES else derived


def is_complete(begun: NativeDerived) -> bool:
    """Whether the native core did all that derive() does."""
    return not (begun.left_fields or begun.left_body or begun.body_offset > _SHORT_HEADER_BYTES)


def completed(begun: NativeDerived, raw: bytes) -> message_pb2.Derived:
    """As derive(), of a message of which the native core read what is usual."""
    derived, body = message_pb2.Derived.FromString(begun.derived), begun.body_offset
    fields, charset = header_fields(begun.left_fields, _FIELDS).fields, begun.charset
    if begun.left_body:
        derived.preview, derived.has_attachment, charset = preview.look(raw, fields, body)
    derived.truncated = _read_envelope(derived, fields, charset)
    return _within_limit(derived) if body > _SHORT_HEADER_BYTES else derived


def envelope_of(header: bytes, charset: str) -> message_pb2.Envelope:
    """Of a message within another. charset: of raw text."""
    derived = message_pb2.Derived()
    fields = read_header(header, 0, len(header), _FIELDS)[0].fields
    _read_envelope(derived, fields, charset)
    return _within_limit(derived).envelope


def _read_envelope(
    derived: message_pb2.Derived, fields: dict[str, list[str]], charset: str
) -> bool:
    """Whether something was cut."""
    envelope = derived.envelope
    truncated = False
    packed = b""
    for name, values in fields.items():
        if name in preview.FIELDS:
            continue
        value = values[0]
        if len(values) > 1 and name in _JOINED:
            value = ", ".join(values)
        if len(value) > FIELD_MAX_BYTES:
            value, truncated = value[:FIELD_MAX_BYTES], True
        value = text_of(value, charset)
        if name in _ADDRESS_FIELDS:
            read = _addresses_again if len(value) <= _OFTEN_MAX_CHARS else _addresses
            found_addresses, cut = read(_ADDRESS_FIELDS[name], value)
            packed += found_addresses
            truncated |= cut
            continue
        match name:
            case "subject":
                envelope.subject, cut = _cut(decoded(value), SUBJECT_MAX_BYTES)
                truncated |= cut
            case "date":
                envelope.date = value[:DATE_MAX_CHARS]
                time_ms = dates.time_ms(envelope.date)
                if time_ms is not None:
                    envelope.sent_time_ms = time_ms
            case "message-id":
                envelope.message_id = next(iter(message_ids.ids_of(value)), "")
            case "in-reply-to":
                found = message_ids.answered(value)
                envelope.in_reply_to.extend(found[:IDS_MAX])
                truncated |= len(found) > IDS_MAX
            case _:  # references
                found = message_ids.ids_of(value)
                derived.references.extend(found[-IDS_MAX:])
                truncated |= len(found) > IDS_MAX
    envelope.MergeFromString(packed)
    if envelope.in_reply_to or derived.references:
        _remove_people(derived, fields)
    return truncated


def _cut(text: str, max_bytes: int) -> tuple[str, bool]:
    if len(text) * 4 <= max_bytes:
        return text, False
    encoded = text.encode("utf-8", "replace")
    return encoded[:max_bytes].decode("utf-8", "ignore"), len(encoded) > max_bytes


def _remove_people(derived: message_pb2.Derived, fields: dict[str, list[str]]) -> None:
    """From the ids that are answered: some programs name the one who is answered there."""
    people = " ".join(each for name in _ADDRESS_FIELDS for each in fields.get(name, ())).lower()
    for ids in (derived.envelope.in_reply_to, derived.references):
        if any(each.lower() in people for each in ids):  # seldom
            named = frozenset(_BETWEEN_ADDRESSES.split(people))
            kept = [each for each in ids if each.lower() not in named]
            del ids[:]
            ids.extend(kept)


def _addresses(number: int, value: str) -> tuple[bytes, bool]:
    """As fields of an Envelope, written as protobuf does; and whether some were cut."""
    found, cut = addresses.parse(value)
    return b"".join([data(number, _address(*each)) for each in found]), cut


# The same lists, senders and recipients come again and again.
_addresses_again = functools.lru_cache(maxsize=1_024)(_addresses)


def _address(name: str, local: str, domain: str | None) -> bytes:
    """An Address. Of an empty one, which ends a group, an empty name."""
    host = _WITHOUT_HOST if domain is None else data(3, domain.encode())
    return data(1, name.encode()) + data(2, local.encode()) + host or _EMPTY


def _within_limit(derived: message_pb2.Derived) -> message_pb2.Derived:
    """Halves the longest lists until the whole is small enough. The ids thread: they go last."""
    while derived.ByteSize() > DERIVED_MAX_BYTES:
        envelope = derived.envelope
        lists = [getattr(envelope, name) for name in _LISTS]
        longest = max(lists, key=len)
        derived.truncated = True
        if len(longest) > 1:
            del longest[len(longest) // 2 :]
        elif len(derived.references) > 1:
            del derived.references[: len(derived.references) // 2 + 1]
        else:
            del envelope.in_reply_to[len(envelope.in_reply_to) // 2 :]
    return derived
