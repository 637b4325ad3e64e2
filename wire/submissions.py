"""The documents and the limits of submitted mail, on which gateways and nodes must agree."""

from __future__ import annotations

from typing import Final

from mailraft.v1.submission_pb2 import SaveDraftRequest, SendMessageRequest
from mailraft.wire import limits

# Applications have been free to name their own documents "submissions/...".
PREFIX: Final = "$submissions/"
LIMITS_DOCUMENT: Final = f"{PREFIX}limits"
FLOOR_DOCUMENT: Final = f"{PREFIX}floor"
SUBMIT_KIND: Final = "submit"  # Only gateways with a relay process these queue entries.
LOCAL_SUBMIT_KIND: Final = "submit-local"  # A gateway without a relay has accepted these.
QUEUE_PREFIXES: Final = (f"queue/{SUBMIT_KIND}/", f"queue/{LOCAL_SUBMIT_KIND}/")

DEFAULT_RECIPIENTS_PER_HOUR: Final = 1_000
DEFAULT_RECIPIENTS_PER_DAY: Final = 10_000


def is_submission_document(name: str) -> bool:
    """Return whether a document is a record, a counter or a queue entry of submitted mail."""
    # A service that renames an account writes the floor, even if that has never sent mail.
    return name.startswith((PREFIX, *QUEUE_PREFIXES)) and name != FLOOR_DOCUMENT


def may_be_large(request: SendMessageRequest | SaveDraftRequest) -> bool:
    """Return whether a request is large, or includes stored content of an unknown size."""
    if isinstance(request, SendMessageRequest) and (request.blob_id or request.draft_id):
        return True
    return (
        request.fields.HasField("forward")
        or not all(each.HasField("data") for each in request.fields.attachments)
        or request.ByteSize() > limits.UPLOAD_ABOVE_BYTES
    )
