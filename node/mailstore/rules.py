"""The limits and formats that the state machine enforces.

These values are part of the meaning of a log entry: a replica with a different value would reach a
different state. They are therefore not imported from mailraft.wire.limits, where a limit may be
raised; a unit test compares the two modules. Changing a value here requires a new command behind a
feature level.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable, Sequence

from mailraft.internal.v1 import record_pb2
from mailraft.node.mailstore.errors import bad_field_error, limit_reached_error

FORMAT = 1  # The format version of the log commands and of the stored records.

ACCOUNT_ID_MAX_BYTES = 255
MAILBOX_NAME_MAX_BYTES = 255
MAILBOX_DEPTH_MAX = 16
MAILBOXES_PER_ACCOUNT_MAX = 10_000
KEYWORD_MAX_BYTES = 255
KEYWORDS_PER_MESSAGE_MAX = 128
ATTRIBUTES_MAX = 64
ATTRIBUTE_MAX_BYTES = 1_024
TARGETS_PER_MESSAGE_MAX = 64
RECIPIENTS_PER_DELIVERY_MAX = 1_000
MESSAGES_PER_COMMAND_MAX = 1_000
THREAD_KEYS_MAX = 32

PASSWORDS_PER_ACCOUNT_MAX = 16
PASSWORD_NAME_MAX_BYTES = 255
PASSWORD_HASH_MAX_BYTES = 1_024
ALIAS_TARGETS_MAX = 1_000
ALIAS_TARGET_MAX_BYTES = 1_024

DOCUMENT_MAX_BYTES = 1024 * 1024
DOCUMENT_NAME_MAX_BYTES = 1_024
DOCUMENTS_PER_CALL_MAX = 512
DOCUMENTS_PER_CALL_MAX_BYTES = 3 * 1024 * 1024
COLLECTIONS_PER_ACCOUNT_MAX = 32
COLLECTION_NAME_MAX_BYTES = 128
COLLECTION_MAX_BYTES = 512 * 1024 * 1024
DOCUMENTS_PER_COLLECTION_MAX = 50_000
DOCUMENT_PURGE_INTERVAL_MS = 60_000  # A purge is due at most this long after a document expires.

REQUEST_ID_WINDOW_MS = 7 * 24 * 3600 * 1000
REQUEST_ID_FUTURE_MS = 10 * 60 * 1000
REQUEST_BUCKET_MS = 3600 * 1000
REQUESTS_PER_SHARD_MAX = 50_000_000

# A longer gap between two commands is a jump of the clock. Such a command enters a new request
# bucket, so the native core leaves it to Python.
CLOCK_JUMP_MS = REQUEST_BUCKET_MS
CLOCK_JUMPS_MAX = 64
CLOCK_SKEW_MS = 10 * 60 * 1000  # The clocks of two leaders can differ by this much.
DOCUMENT_HOLD_MS = 24 * 3600 * 1000  # Documents that expire in a jump are purged this much later.

BODY_MAX_BYTES = 1 << 40  # Far larger than any message, yet small enough that sums fit in 64 bits.

# How long an expunged message can be undeleted if neither its mailbox nor its account sets a
# window.
UNDELETE_WINDOW_DEFAULT_MS = 7 * 24 * 3600 * 1000
PURGE_INTERVAL_MS = 3600 * 1000  # Expunged messages are purged at most this long after they expire.
RETENTION_PERIOD_MS = 3600 * 1000  # The interval at which a mailbox's retention rule is applied.
# Changes and vanished UIDs are guaranteed for 30 days, and an extra day is a cheap margin.
CHANGES_KEPT_MS = 31 * 24 * 3600 * 1000
# The minimum interval between two trims of an account's history.
TRIM_INTERVAL_MS = 24 * 3600 * 1000
BODY_GRACE_MS = 3600 * 1000
BODY_SHORT_GRACE_MS = 60 * 1000  # This applies while a disk is full.
UID_PAIRS_PER_COMMAND_MAX = 1_000

UPLOAD_MAX_BYTES = 50 * 1024 * 1024
UPLOAD_PART_MAX_BYTES = 1024 * 1024
# The minimum size of every part except the last. A blob up to this size is known to have one part.
UPLOAD_PART_MIN_BYTES = 64 * 1024
# These count uploads that are incomplete or not yet referenced by a message (upload_limits.py).
UPLOADS_PER_ACCOUNT_MAX = 100
DELEGATE_UPLOADS_MAX = 75
DELIVERY_UPLOADS_MAX = 100
# The upload of a delivery is not evicted for this long after it was begun or completed.
DELIVERY_UPLOAD_PROTECTION_MS = 60 * 1000
UPLOAD_WINDOW_MS = 24 * 3600 * 1000
GRANTS_PER_ACCOUNT_MAX = 50_000
# Creating or deleting a mailbox reads a row for each grantee of single mailboxes.
MAILBOX_GRANTEES_MAX = 1_000
LATEST_MS = 1 << 62  # The latest representable time. Sums with it fit in 64 bits.

UINT32_MAX = 0xFFFF_FFFF
TIME_MAX_MS = (1 << 48) - 1  # The highest timestamp of a UUIDv7 (RFC 9562 section 5.7).

SEEN = "$seen"  # RFC 8621 section 4.1.1; IMAP \Seen

# RFC 8621 section 4.1.1 allows printable ASCII except ( ) { ] % * " \, which makes a keyword an
# atom of RFC 9051 section 9.
_KEYWORD = re.compile(r"[!#$&\'+-\[^-z|}~]{1,255}")
# The C0 controls, DEL and the C1 controls. They are listed explicitly because the results of
# unicodedata depend on the Python version.
_CONTROL = re.compile("[\x00-\x1f\x7f-\x9f]")


def encode_account_id(account_id: str) -> bytes:
    """Encode an account id for use in storage keys. Raises BAD_FIELD if its length is invalid."""
    encoded = account_id.encode()
    if not 1 <= len(encoded) <= ACCOUNT_ID_MAX_BYTES:
        raise bad_field_error(
            f"account_id: must be 1 to {ACCOUNT_ID_MAX_BYTES} bytes long, not {len(encoded)}"
        )
    return encoded


def has_control_characters(text: str) -> bool:
    return _CONTROL.search(text) is not None


def encode_mailbox_name(name: str) -> bytes:
    """Validate and encode a mailbox name, without case folding or Unicode normalization."""
    encoded = name.encode()
    if not 1 <= len(encoded) <= MAILBOX_NAME_MAX_BYTES:
        raise bad_field_error(
            f"name: must be 1 to {MAILBOX_NAME_MAX_BYTES} bytes long, not {len(encoded)}"
        )
    if has_control_characters(name):
        raise bad_field_error("name: control characters are not allowed")
    return encoded


def normalize_keywords(requested: Sequence[str]) -> list[str]:
    """Validate keywords and return them in lower case, sorted and without duplicates.

    Keywords are case-insensitive (RFC 9051 section 2.3.2).
    """
    if not requested:
        return []
    folded = sorted({_normalize_keyword(keyword) for keyword in requested})
    check_keyword_count(len(folded))
    return folded


def check_keyword_count(count: int) -> None:
    if count > KEYWORDS_PER_MESSAGE_MAX:
        raise limit_reached_error("keywords per message", KEYWORDS_PER_MESSAGE_MAX)


@functools.lru_cache(maxsize=4096)
def _normalize_keyword(keyword: str) -> str:
    if not _KEYWORD.fullmatch(keyword):
        raise bad_field_error(f"keywords: {keyword[:64]!r} is not a valid keyword")
    return keyword.lower()


def parse_attributes(requested: Iterable[record_pb2.Attribute]) -> dict[str, str]:
    """Return attributes by key. Duplicate keys and oversized keys or values are rejected."""
    values_by_key: dict[str, str] = {}
    for attribute in requested:
        longest = max(len(attribute.key.encode()), len(attribute.value.encode()))
        if not attribute.key or longest > ATTRIBUTE_MAX_BYTES:
            raise bad_field_error(
                "attributes: keys must not be empty, and keys and values must be at most "
                f"{ATTRIBUTE_MAX_BYTES} bytes long"
            )
        if attribute.key in values_by_key:
            raise bad_field_error(f"attributes: the key {attribute.key[:64]!r} appears twice")
        values_by_key[attribute.key] = attribute.value
    return values_by_key
