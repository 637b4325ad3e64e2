"""The limits of the API that both clients and servers must know. Units come last in names."""

from __future__ import annotations

ACCOUNT_ID_MAX_BYTES = 255
MAILBOX_NAME_MAX_BYTES = 255
# Half of the range of RFC 7162 stays available for later changes.
MODSEQ_FLOOR_MAX = 2**62
MAILBOX_DEPTH_MAX = 16
MAILBOXES_PER_ACCOUNT_MAX = 10_000
KEYWORD_MAX_BYTES = 255
KEYWORDS_PER_MESSAGE_MAX = 128
ATTRIBUTES_MAX = 64
ATTRIBUTE_MAX_BYTES = 1_024
PASSWORDS_PER_ACCOUNT_MAX = 16
PASSWORD_NAME_MAX_BYTES = 255
PASSWORD_HASH_MAX_BYTES = 1_024
GATEWAY_DOMAINS_MAX = 1_000  # This limits the local domains that a gateway reports.
ALIAS_TARGETS_MAX = 1_000
ALIAS_TARGET_MAX_BYTES = 1_024

DOCUMENT_MAX_BYTES = 1024 * 1024
DOCUMENT_NAME_MAX_BYTES = 1_024
DOCUMENTS_PER_CALL_MAX = 512
# This limits the content of all documents in one request or response.
DOCUMENTS_PER_CALL_MAX_BYTES = 3 * 1024 * 1024
# Documents are limited per collection, so that one full collection does not block the others.
COLLECTIONS_PER_ACCOUNT_MAX = 32
COLLECTION_NAME_MAX_BYTES = 128
COLLECTION_MAX_BYTES = 512 * 1024 * 1024
DOCUMENTS_PER_COLLECTION_MAX = 50_000

# This limits a message that is stored in one log entry. Larger messages are uploaded in parts.
MESSAGE_MAX_BYTES = 3 * 1024 * 1024
# This limits a message that is sent with UploadBlob. RFC 5321 sets no limit, but most mail servers
# reject messages above 25 to 50 MiB.
UPLOAD_MAX_BYTES = 50 * 1024 * 1024
# An upload is kept this long while it is incomplete or no message refers to it.
UPLOAD_WINDOW_MS = 24 * 3600 * 1000
# The Python client uploads messages above this size instead of sending them in one call.
UPLOAD_ABOVE_BYTES = 1024 * 1024
# This limits a gRPC request or response. It fits one message of MESSAGE_MAX_BYTES with its framing.
RPC_MAX_BYTES = 4 * 1024 * 1024
# This limits a DeliverMessages or AppendMessages request that is larger because of raw content.
LARGE_REQUEST_MAX_BYTES = 64 * 1024 * 1024
# This is the error message for a mutation in a batch whose result does not fit in the response.
BATCH_FULL_MESSAGE = (
    "the write was applied, but the batch response is full; retry with the same request_id"
)
NO_ROOM = BATCH_FULL_MESSAGE  # This is the released name. private-word: fixed
APPEND_MESSAGES_MAX = 256
DELIVERIES_PER_CALL_MAX = 256
RECIPIENTS_PER_DELIVERY_MAX = 1_000
RECIPIENTS_PER_CALL_MAX = 4_096
# This limits the target mailboxes of all recipients of a call, which bounds its response.
TARGETS_PER_CALL_MAX = 16_384
TARGETS_PER_MESSAGE_MAX = 64
MESSAGES_PER_COMMAND_MAX = 1_000
BATCH_ITEMS_MAX = 256
# This limits the outstanding calls in one tunnel.
TUNNEL_CALLS_MAX = 64

PAGE_SIZE_DEFAULT = 100
PAGE_SIZE_MAX = 1_000
FLAGS_PAGE_SIZE_MAX = 16_384  # This limits the messages in one response of ListFlags.
IDS_PAGE_SIZE_MAX = 100_000  # This many pairs of the longest IDs fit in a response of 4 MiB.

CHUNK_BYTES = 256 * 1024
# These limit one body within a page of BatchGetMessages, and such a page.
BODY_IN_PAGE_MAX_BYTES = 256 * 1024
BODY_PAGE_MAX_BYTES = 1024 * 1024
BODY_PAGE_MESSAGES_MAX = 250

# The window exceeds the five days for which mail servers retry. An older request_id is rejected.
REQUEST_ID_WINDOW_MS = 7 * 24 * 3600 * 1000
REQUEST_ID_FUTURE_MS = 10 * 60 * 1000
REQUEST_BUCKET_MS = 3600 * 1000
REQUESTS_PER_SHARD_MAX = 50_000_000

DEADLINE_DEFAULT_MS = 10_000
DEADLINE_MAX_MS = 60_000
# A login is not recorded if the account's recorded login is more recent than this.
LAST_LOGIN_RESOLUTION_MS = 3_600_000

GROUPS_PER_PRINCIPAL_MAX = 128
RIGHTS_CHANGES_MAX = 1_000  # This limits one call of SetRights.

# A shard is split at these values, unless the cluster settings have others.
DEFAULT_SPLIT_BYTES = 32 * 1024**3
DEFAULT_SPLIT_WRITES_PER_S = 500
