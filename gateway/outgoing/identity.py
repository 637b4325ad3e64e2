"""Recognizes the copies of one message that reach an account along different forwarding paths.

The Message-ID alone does not identify a message: some have none, and some devices use the same one
for everything that they send. Trace fields, signatures and spam scores differ between the copies.
"""

from __future__ import annotations

import hashlib
import re
from typing import Final

from mailraft.gateway.common.spool import SpooledMessage
from mailraft.gateway.outgoing.mail import IncomingMail
from mailraft.wire import limits

# A redirect carries the digest of the original header in this field if the header may change.
DIGEST_FIELD: Final = "X-Sieve-Header-Digest"
_DIGEST = re.compile(r"[0-9a-f]{32}")
# An MTA adds these fields to a submitted message that lacks them (RFC 6409 section 8).
_REQUIRED_FIELDS: Final = ("message-id", "date", "from")
_IDENTIFYING_FIELDS: Final = (
    *_REQUIRED_FIELDS,
    *("to", "cc", "subject", "resent-message-id", "resent-date"),
)


def digest_header(incoming: IncomingMail) -> str:
    """Return a hash of the identifying fields that the message had before its first redirect."""
    if recorded := _find_recorded_digest(incoming):
        return recorded
    values = ["".join("".join(incoming.get_values(name)).split()) for name in _IDENTIFYING_FIELDS]
    if not incoming.get_values("message-id") and not incoming.get_values("date"):
        # Nothing else distinguishes two alerts that have the same text.
        values.append(incoming.delivery_id.hex())
    return hashlib.sha256("\0".join(values).encode(errors="surrogateescape")).hexdigest()[:32]


def needs_digest_field(incoming: IncomingMail, header: bytes) -> bool:
    """Return whether the recipient of a redirect with this header could compute another digest."""
    if header != incoming.header:
        recorded = _find_recorded_digest(incoming)
        return not recorded or recorded.encode() not in header
    is_complete = all(map(incoming.get_values, _REQUIRED_FIELDS))
    return not is_complete and not _find_recorded_digest(incoming)


def _find_recorded_digest(incoming: IncomingMail) -> str:
    value = incoming.get_first_value(DIGEST_FIELD.lower())
    return value if _DIGEST.fullmatch(value) else ""


def digest_body(body: SpooledMessage) -> str:
    """Return a hash of a body, which stays the same if an MTA changes line ends or folds lines."""
    digest = hashlib.sha256()
    for offset in range(0, len(body), limits.CHUNK_BYTES):
        digest.update(body.read(offset, limits.CHUNK_BYTES).translate(None, b"\r\n "))
    return digest.hexdigest()
