"""Puts the ID of a submission into its envelope sender, and reads it from a returning report.

Such a variable envelope return path (VERP) survives a relay that replaces the Message-ID and lacks
the DSN extension. It has the ID as its address extension, so it needs no alias.
"""

from __future__ import annotations

from typing import Final

from mailraft.accounts.addresses.delimiter import RecipientDelimiter
from mailraft.accounts.submissions.records import SubmissionRecord, is_submission_id
from mailraft.wire.addresses import MailAddress

# RFC 5321 section 4.5.3.1 has these limits.
_LOCAL_PART_MAX_BYTES: Final = 64
_ADDRESS_MAX_BYTES: Final = 254


def format_return_path(record: SubmissionRecord, delimiter: RecipientDelimiter) -> str:
    """Return the sender of a submission with its ID, or unchanged if the ID does not fit.

    An extension that the caller has chosen is kept, because it may select a mailbox.
    """
    if '"' in record.sender:
        return record.sender
    address = delimiter.extend(MailAddress.parse(record.sender), record.submission_id)
    path = address.to_unquoted()
    has_long_local_part = len(address.local_part.encode()) > _LOCAL_PART_MAX_BYTES
    if has_long_local_part or len(path.encode()) > _ADDRESS_MAX_BYTES:
        return record.sender
    return path


def parse_return_path(address: str, delimiter: RecipientDelimiter) -> str:
    """Return the ID of the submission that an address identifies, or "" if there is none."""
    extension = delimiter.split(MailAddress.parse(address).local_part)[1].lower()
    return extension if is_submission_id(extension) else ""
