"""The documents and the limits of submitted mail, on which gateways and nodes must agree."""

from __future__ import annotations

from typing import Final

from google.protobuf.message import Message

from mailraft.v1 import submission_pb2 as pb
from mailraft.v1.submission_pb2 import SaveDraftRequest, SendMessageRequest
from mailraft.wire import feature_levels, limits

# Applications have been free to name their own documents "submissions/...".
PREFIX: Final = "$submissions/"
LIMITS_DOCUMENT: Final = f"{PREFIX}limits"
USAGE_DOCUMENT: Final = f"{PREFIX}usage"
COUNTED_DOCUMENT: Final = f"{PREFIX}counted"
FLOOR_DOCUMENT: Final = f"{PREFIX}floor"
RENAMES_DOCUMENT: Final = f"{PREFIX}renames"
SUPPRESSION_SWITCH: Final = f"{PREFIX}suppression/enabled"
# The addresses of a suppression list are spread evenly, because one collection is too small.
SUPPRESSED_PREFIX: Final = f"{PREFIX}suppressed-"
SUPPRESSED_COLLECTIONS: Final = tuple(f"{SUPPRESSED_PREFIX}{number}" for number in range(4))
SUPPRESSIONS_PER_CALL_MAX: Final = 500
SUBMIT_KIND: Final = "submit"  # Only gateways with a relay process these queue entries.
LOCAL_SUBMIT_KIND: Final = "submit-local"  # These are delivered without a relay.
QUEUE_PREFIXES: Final = (f"queue/{SUBMIT_KIND}/", f"queue/{LOCAL_SUBMIT_KIND}/")

DEFAULT_RECIPIENTS_PER_HOUR: Final = 1_000
DEFAULT_RECIPIENTS_PER_DAY: Final = 10_000
LIMIT_ALARM: Final = "sending-limit"
FULL_LIST_ALARM: Final = "suppression-list-full"
# Postfix passes this value as `policy_context` when it asks the gateway to count a message.
LIMIT_POLICY_CONTEXT: Final = "sending_limit"

# No other server can have this domain (RFC 6761 section 6.4).
LOAD_TEST_DOMAIN: Final = "load-test.invalid"


def is_load_test_account(account_id: str) -> bool:
    """Return whether an account belongs to a load test, whose mail must not reach the relay."""
    return account_id.endswith(f"@{LOAD_TEST_DOMAIN}")


def get_required_level(request: Message) -> int:
    """Return the feature level that a call to a gateway needs."""
    match request:
        case (
            pb.GetSuppressionListRequest()
            | pb.ListSuppressionsRequest()
            | pb.UpdateSuppressionListRequest()
        ):
            return feature_levels.SENDING_OPTIONS
        case SendMessageRequest() if request.expire_time_ms or request.skip_sent_copy:
            return feature_levels.SENDING_OPTIONS
        case SendMessageRequest() if request.labels:
            return feature_levels.SUBMISSION_EVENTS
        case pb.CancelSubmissionRequest(include_deferred=True):
            return feature_levels.SENDING_OPTIONS
        case _:
            return feature_levels.GATEWAY_CALLS


def includes_stored_content(request: SendMessageRequest | SaveDraftRequest) -> bool:
    """Return whether the message of a request includes stored content of an unknown size."""
    if isinstance(request, SendMessageRequest) and (request.blob_id or request.draft_id):
        return True
    has_only_data = all(each.HasField("data") for each in request.fields.attachments)
    return request.fields.HasField("forward") or not has_only_data


def may_be_large(request: SendMessageRequest | SaveDraftRequest) -> bool:
    """Return whether a request is large, or includes stored content of an unknown size."""
    return includes_stored_content(request) or request.ByteSize() > limits.UPLOAD_ABOVE_BYTES
