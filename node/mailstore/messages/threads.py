"""Assigns messages to threads.

For each Message-ID that any of its messages has mentioned, an account stores the thread of the
first message that mentioned it. A new message joins the thread of its first known id (its own id,
then the ids that it replies to, nearest first). If no id is known, the message starts a thread that
has the message's number.

The thread is assigned at delivery and never changes (RFC 8621 section 3). Two threads are not
merged when a later message links them, and subjects are not compared.

The command contains hashes of the ids, called thread keys, because only the proposer decodes
`derived`. A forged hash collision can only put a message into a thread of the same account, which
the sender could also have referenced directly.
"""

from __future__ import annotations

from collections.abc import Sequence

import xxhash
from google.protobuf.message import DecodeError

from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.transaction import Transaction
from mailraft.v1 import message_pb2

hash_message_id = xxhash.xxh3_64_intdigest  # Returns the thread key of a Message-ID.


def fill_keys(command: command_pb2.Command) -> None:
    """Compute the missing thread keys of a command's messages from their `derived` metadata.

    The proposer calls this for every command.
    """
    match command.WhichOneof("action"):
        case "deliver":
            deliver = command.deliver
            if not deliver.thread_keys:
                deliver.thread_keys.extend(_compute_keys_from_bytes(deliver.derived))
        case "append":
            for item in command.append.items:
                if not item.thread_keys:
                    item.thread_keys.extend(_compute_keys_from_bytes(item.derived))
        case _:
            pass


def compute_keys(derived: message_pb2.Derived) -> list[int]:
    """Return the thread keys of a message: hashes of its own id and of the ids it replies to.

    The message's own id comes first, then In-Reply-To, then References in reverse order (RFC 5322
    section 3.6.4).
    """
    envelope = derived.envelope
    ancestors = (*envelope.in_reply_to[:], *derived.references[::-1])
    ids = dict.fromkeys((envelope.message_id, *ancestors))
    ids.pop("", None)
    return [hash_message_id(name.encode()) for name in ids][: rules.THREAD_KEYS_MAX]


def _compute_keys_from_bytes(derived: bytes) -> list[int]:
    """Return the thread keys of a serialized Derived, or none if it cannot be decoded."""
    try:
        return compute_keys(message_pb2.Derived.FromString(derived))
    except DecodeError:
        return []


def join(txn: Transaction, prefix: bytes, thread_keys: Sequence[int], default_thread: int) -> int:
    """Return the thread of a new message, and add a reference to each of its thread keys.

    The keys must be distinct. If no key is known, the thread is `default_thread`: the message's own
    number or, for a copy, the thread of the original.
    """
    unknown = []
    thread = 0
    for digest in thread_keys:
        key = keys.thread_key(prefix, digest)
        row = txn.edit(key, record_pb2.ThreadKeyRecord)
        if row is None:
            unknown.append(key)
        else:
            row.references += 1
            thread = thread or row.thread
    thread = thread or default_thread
    if unknown:
        first = record_pb2.ThreadKeyRecord()
        first.format, first.thread, first.references = rules.FORMAT, thread, 1
        txn.put_all(dict.fromkeys(unknown, first.SerializeToString()))
    return thread


def leave(txn: Transaction, prefix: bytes, thread_keys: Sequence[int]) -> None:
    """Release a purged message's references to its thread keys, and delete unreferenced keys."""
    for digest in thread_keys:
        key = keys.thread_key(prefix, digest)
        row = txn.edit(key, record_pb2.ThreadKeyRecord)
        assert row is not None, "a message references a missing thread key"
        row.references -= 1
        if not row.references:
            txn.delete(key)
