"""Advice that tells a caller with plain stubs what to do about an error.

It is appended to the message on the wire. mailraft's own clients remove it again, because the names
of RPCs mean nothing to the users of a gateway or of the command line.
"""

from __future__ import annotations

from mailraft.v1 import error_pb2

_USE_ROUTER = "send the call to a router, which finds the right node"
_ADVICE = {
    "ACCOUNT_NOT_FOUND": "check account_id, or call AccountService.CreateAccount",
    "ACCOUNT_EXISTS": "call AccountService.GetAccount to read it",
    "MAILBOX_NOT_FOUND": "call MailboxService.ListMailboxes for the IDs and roles of the "
    "mailboxes, or MailboxService.CreateMailbox",
    "MAILBOX_EXISTS": "call MailboxService.ListMailboxes for its ID",
    "MAILBOX_ROLE_EXISTS": "call MailboxService.ListMailboxes to find that mailbox",
    "MAILBOX_HAS_CHILDREN": "call MailboxService.DeleteMailbox for its children first",
    "MESSAGE_NOT_FOUND": "call MessageService.ListMessages for the IDs of the account's messages",
    "BLOB_NOT_FOUND": "use the blob_id of a message of this account, or call "
    "BlobService.UploadBlob",
    "SHARD_NOT_FOUND": "call ClusterService.ListShards for the shards and their nodes",
    "LAST_MEMBERSHIP": "call MessageService.ExpungeMessages to delete a message",
    "OVER_QUOTA": "call MessageService.ExpungeMessages to free space, or "
    "AccountService.UpdateAccount to raise the quota",
    "REQUEST_ID_REUSED": "generate a new UUIDv7 for each request that is not a retry",
    "REQUEST_ID_TOO_OLD": "generate a UUIDv7 with the current time",
    "BAD_PAGE_TOKEN": "repeat the other fields of the first request, or start without a token",
    "STATE_MISMATCH": "read the account again, and send the state of that response",
    "ETAG_MISMATCH": "read the object again, and send its current etag",
    "UID_VALIDITY_MISMATCH": "call MailboxService.GetMailbox, and discard the UIDs that you stored",
    "LEVEL_NOT_ALLOWED": "call ClusterService.GetCapabilities for the allowed levels",
    "NOT_LEADER": _USE_ROUTER,
    "STALE_ROUTE": _USE_ROUTER,
}
_SUFFIXES: dict[int, str] = {
    error_pb2.ErrorReason.Value(f"ERROR_REASON_{name}"): f" ({text})"
    for name, text in _ADVICE.items()
}


def append_advice(reason: int, message: str, chars_max: int) -> str:
    """Return a message with the advice for its reason, shortened to `chars_max` characters."""
    suffix = _SUFFIXES.get(reason, "")
    return message[: chars_max - len(suffix)] + suffix


def remove_advice(reason: int, message: str) -> str:
    return message.removesuffix(_SUFFIXES.get(reason, ""))
