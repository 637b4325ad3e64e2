"""Derives the envelope, references and preview of a message as a mailraft.v1.Derived record.

The record is not authoritative, because the bytes of the message are. A malformed message yields
fewer values, but never causes an error or a rejected delivery.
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

# Raise both whenever the result of derive() changes, and change the native core to match. Stored
# messages are parsed again once the cluster reaches that feature level, because every node then has
# the new rules.
PARSER_VERSION = 2
PARSER_LEVEL = feature_levels.DERIVE_AGAIN

FIELD_MAX_BYTES = 16 * 1024  # The limit for one unfolded field.
SUBJECT_MAX_BYTES = 2 * 1024
DATE_MAX_CHARS = 256
IDS_MAX = 100  # Message IDs per field.
DERIVED_MAX_BYTES = 32 * 1024
_SHORT_HEADER_BYTES = DERIVED_MAX_BYTES // 4  # A byte grows to at most three (U+FFFD).

_LISTS = ("from_addrs", "sender_addrs", "reply_to_addrs", "to_addrs", "cc_addrs", "bcc_addrs")
_ADDRESS_FIELDS = {  # Each name maps to its field number in Envelope.
    name.removesuffix("_addrs").replace("_", "-"): number
    for name in _LISTS
    for number in [message_pb2.Envelope.DESCRIPTOR.fields_by_name[name].number]
}
_OFTEN_MAX_CHARS = 256
_WITHOUT_HOST = message_pb2.Address(without_host=True).SerializeToString()
_EMPTY = b"\n\0"
_ENVELOPE_FIELDS = (*_ADDRESS_FIELDS, "subject", "date", "message-id", "in-reply-to", "references")
_FIELDS = frozenset((*_ENVELOPE_FIELDS, *preview.FIELDS))
# RFC 5322 allows these fields only once, but mail gateways repeat them, so their values are joined.
# For all other fields, the first value is used.
_JOINED = frozenset({"to", "cc", "bcc", "references", "in-reply-to"})

_BETWEEN_ADDRESSES = re.compile(r"[\s<>(),:;\"]+")


def derive(raw: bytes) -> message_pb2.Derived:
    """Parse the envelope, references and preview of a message. Any bytes are accepted."""
    header, body = read_header(raw, 0, len(raw), _FIELDS)
    seen = preview.look(raw, header.fields, body)
    derived = message_pb2.Derived(parser_version=PARSER_VERSION)
    derived.envelope.SetInParent()
    derived.truncated = _read_envelope(derived, header.fields, seen.charset) or not header.whole
    derived.preview, derived.has_attachment = seen.preview, seen.has_attachment
    return _within_limit(derived) if body > _SHORT_HEADER_BYTES else derived


def is_complete(begun: NativeDerived) -> bool:
    """Return whether the native core parsed a message completely, leaving nothing for Python."""
    return not (begun.left_fields or begun.left_body or begun.body_offset > _SHORT_HEADER_BYTES)


def completed(begun: NativeDerived, raw: bytes) -> message_pb2.Derived:
    """Finish the native core's partial parse of a message, with the same result as `derive`."""
    derived, body = message_pb2.Derived.FromString(begun.derived), begun.body_offset
    fields, charset = header_fields(begun.left_fields, _FIELDS).fields, begun.charset
    if begun.left_body:
        derived.preview, derived.has_attachment, charset = preview.look(raw, fields, body)
    derived.truncated = _read_envelope(derived, fields, charset)
    return _within_limit(derived) if body > _SHORT_HEADER_BYTES else derived


def envelope_of(header: bytes, charset: str) -> message_pb2.Envelope:
    """Parse the envelope of an attached message. `charset` is used for 8-bit header text."""
    derived = message_pb2.Derived()
    fields = read_header(header, 0, len(header), _FIELDS)[0].fields
    _read_envelope(derived, fields, charset)
    return _within_limit(derived).envelope


def _read_envelope(
    derived: message_pb2.Derived, fields: dict[str, list[str]], charset: str
) -> bool:
    """Fill in the envelope and references from header fields. Return whether any was truncated."""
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
            case _:  # References.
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
    """Remove the message's own addresses from its In-Reply-To and References IDs.

    Some mail clients put the address of the person being answered into those fields.
    """
    people = " ".join(each for name in _ADDRESS_FIELDS for each in fields.get(name, ())).lower()
    for ids in (derived.envelope.in_reply_to, derived.references):
        if any(each.lower() in people for each in ids):  # This is rare.
            named = frozenset(_BETWEEN_ADDRESSES.split(people))
            kept = [each for each in ids if each.lower() not in named]
            del ids[:]
            ids.extend(kept)


def _addresses(number: int, value: str) -> tuple[bytes, bool]:
    """Parse an address field, and serialize it as the Envelope field with the given number.

    The second value is true if addresses were cut off.
    """
    found, cut = addresses.parse(value)
    return b"".join([data(number, _address(*each)) for each in found]), cut


# The same mailing lists, senders and recipients occur in many messages.
_addresses_again = functools.lru_cache(maxsize=1_024)(_addresses)


def _address(name: str, local: str, domain: str | None) -> bytes:
    """Serialize an Address. The empty address that ends a group gets an explicit empty name."""
    host = _WITHOUT_HOST if domain is None else data(3, domain.encode())
    return data(1, name.encode()) + data(2, local.encode()) + host or _EMPTY


def _within_limit(derived: message_pb2.Derived) -> message_pb2.Derived:
    """Shrink a Derived record to DERIVED_MAX_BYTES by repeatedly halving its longest address list.

    Message IDs are cut last, because threading depends on them.
    """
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
