"""Prevents a command for one incarnation of an account from affecting another one.

An account can be deleted and created again with the same id; each such account is an incarnation.
Neither a caller that still refers to the earlier account nor a request id that was recorded in the
earlier account may affect the later account.
"""

from __future__ import annotations

import hashlib

from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules, shard_clock
from mailraft.node.mailstore.accounts.account_change import (
    account_key_prefix,
    account_not_found_error,
)
from mailraft.node.mailstore.errors import MailstoreError
from mailraft.node.mailstore.transaction import Transaction
from mailraft.v1 import error_pb2

# The key in a rejection's metadata for the creation index of the account that now has the id.
_CURRENT_CREATION_INDEX_KEY = "current_creation_index"


def check(view: View, account_id: str, expected: command_pb2.Incarnation) -> None:
    """Raise ACCOUNT_NOT_FOUND unless the account exists and is the expected incarnation."""
    account = _read_account(view, account_id)
    if account is None or not matches(account, expected):
        raise account_not_found_error()


def matches(account: record_pb2.AccountRecord, expected: command_pb2.Incarnation) -> bool:
    """Return whether the account is the expected incarnation."""
    actual = account.restore_epoch, account.creation_index
    return actual == (expected.restore_epoch, expected.creation_index)


def is_repeated_deletion(view: View, command: command_pb2.Command) -> bool:
    """Return whether the command is a retry of a DeleteAccount that succeeded.

    Such a retry receives the stored reply although the incarnation that it names no longer exists.
    """
    if not command.HasField("delete_account"):
        return False
    name = rules.encode_account_id(command.delete_account.account_id)
    return shard_clock.lookup(view, command.request_id, name) is not None


def find_duplicate_request(
    txn: Transaction, request_id: bytes, account_id: str, fingerprint: bytes
) -> record_pb2.RequestRecord | None:
    """Return the stored result of a retried request, or None if the request is new.

    Raises REQUEST_ID_REUSED if the request id was used with different content, or by an earlier
    incarnation of the account. In the second case the leader proposes the command again with the id
    from derive_replacement_id(). Like the replay of a stored reply, the rejection changes no row,
    so replicas of all versions stay identical.
    """
    name = rules.encode_account_id(account_id)
    request_record = shard_clock.lookup(txn, request_id, name)
    if request_record is None:
        shard_clock.check_capacity(txn, request_id)
        return None
    current = _find_successor(txn, account_id, request_record)
    if current is not None:
        raise MailstoreError(
            error_pb2.ERROR_REASON_REQUEST_ID_REUSED,
            "request_id was used in a deleted account with the same id",
            {_CURRENT_CREATION_INDEX_KEY: current},
        )
    if request_record.fingerprint != fingerprint:
        raise shard_clock.request_id_reused_error()
    return request_record


def derive_replacement_id(request_id: bytes, refusal: command_pb2.Refusal) -> bytes | None:
    """Return a substitute for a request id that a deleted account had already used.

    The leader proposes the rejected command again with this id. Returns None if the command was
    rejected for any other reason.
    """
    for item in refusal.metadata:
        if item.key == _CURRENT_CREATION_INDEX_KEY:
            return _derive_scoped_id(request_id, int(item.value))
    return None


def find_request_result(
    view: View, request_id: bytes, account_id: str
) -> record_pb2.RequestRecord | None:
    """Return the stored result of a request in the account's current incarnation, or None.

    Raises REQUEST_ID_TOO_OLD if results of that age are no longer stored.
    """
    name = rules.encode_account_id(account_id)
    request_record = shard_clock.find_request_result(view, request_id, name)
    current = None if request_record is None else _find_successor(view, account_id, request_record)
    if current is None:
        return request_record
    return shard_clock.lookup(view, _derive_scoped_id(request_id, current), name)


def was_used_by_predecessor(view: View, request_id: bytes, account_id: str) -> bool:
    """Return whether the request id was used in an earlier incarnation of the account."""
    request_record = shard_clock.lookup(view, request_id, rules.encode_account_id(account_id))
    return (
        request_record is not None and _find_successor(view, account_id, request_record) is not None
    )


def _find_successor(
    view: View, account_id: str, request_record: record_pb2.RequestRecord
) -> int | None:
    """Return the account's current creation index if the request record predates the account.

    Returns None unless the record was written by an earlier incarnation of the account.
    """
    if request_record.recipient_reply:
        state = command_pb2.RecipientReply.FromString(request_record.recipient_reply).state
    else:
        state = command_pb2.Reply.FromString(request_record.reply).state
    account = _read_account(view, account_id)
    # The reply to a command about an alias has no state.
    if account is None or state.creation_index in (0, account.creation_index):
        return None
    return account.creation_index


def _derive_scoped_id(request_id: bytes, creation_index: int) -> bytes:
    """Derive a request id that is specific to one incarnation of an account.

    The result is a UUIDv7 with the timestamp of the original id, so both expire together.
    """
    digest = bytearray(hashlib.sha256(request_id + creation_index.to_bytes(8)).digest()[:16])
    digest[:6] = request_id[:6]
    digest[6] = digest[6] & 0x0F | 0x70
    digest[8] = digest[8] & 0x3F | 0x80
    return bytes(digest)


def _read_account(view: View, account_id: str) -> record_pb2.AccountRecord | None:
    stored = view.get(keys.account_record(account_key_prefix(account_id)))
    return None if stored is None else record_pb2.AccountRecord.FromString(stored)
