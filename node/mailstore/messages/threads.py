"""Assigns messages to threads.

For each Message-ID that any of its messages mentions, an account stores a thread. A new message
joins the threads of all its known ids, and merges them if they differ (thread_merges.py). If no id
is known, the message starts a thread that has the message's number. Subjects are not compared, the
ids of a message depend on that message alone, and a thread has no maximum size, so every order of
arrival gives the same threads. Removing a message never splits a thread.

Without Command.merge_threads, which needs feature level 6, a message joins only the thread of its
first known id (its own id, then the ids that it replies to, nearest first).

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
from mailraft.node.mailstore.accounts.account_change import AccountChange
from mailraft.node.mailstore.messages import thread_merges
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


def add_reference(item: command_pb2.AppendItem, message_id: str) -> None:
    """Give a message the thread key of one more Message-ID than its header mentions."""
    if not item.thread_keys:
        item.thread_keys.extend(_compute_keys_from_bytes(item.derived))
    digest = hash_message_id(message_id.encode())
    if digest not in item.thread_keys:
        item.thread_keys.append(digest)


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


def join(account: AccountChange, message: record_pb2.MessageRecord) -> int:
    """Return the thread of a new message, and add a reference to each of its thread keys.

    The keys must be distinct. A copy stays in the thread of its original.
    """
    txn = account.txn
    known = []
    unknown = []
    for digest in message.thread_keys[:]:
        key = keys.thread_key(account.prefix, digest)
        row = txn.edit(key, record_pb2.ThreadKeyRecord)
        if row is None:
            unknown.append(key)
        else:
            known.append(row)
    thread = message.thread or message.message
    if known and not message.thread:
        thread = _link(account, known[0].thread, known)
    for row in known:
        row.references += 1
    if unknown:
        first = record_pb2.ThreadKeyRecord()
        first.format, first.thread, first.references = rules.FORMAT, thread, 1
        txn.put_all(dict.fromkeys(unknown, first.SerializeToString()))
    return thread


def join_answered(account: AccountChange, message: record_pb2.MessageRecord, number: int) -> None:
    """Give a new message the thread of one that has no thread keys. Call this before `join`.

    Other messages are ignored, or a grantee could merge any threads by guessing message numbers.
    """
    txn = account.txn
    answered = txn.read(keys.message_record(account.prefix, number), record_pb2.MessageRecord)
    if answered is None or answered.thread_keys:
        return
    rows = (
        txn.edit(keys.thread_key(account.prefix, digest), record_pb2.ThreadKeyRecord)
        for digest in message.thread_keys[:]
    )
    message.thread = _link(account, answered.thread, [row for row in rows if row is not None])


def rejoin(account: AccountChange, message: record_pb2.MessageRecord) -> None:
    """Update the thread of an undeleted message, which has missed the merges since its removal."""
    rows = []
    if account.context.merge_threads:
        rows = [_edit_key(account, digest) for digest in message.thread_keys]
    thread_merges.change_thread(account, message, _link(account, message.thread, rows))


def leave(account: AccountChange, message: record_pb2.MessageRecord) -> None:
    """Release a purged message's references to its thread keys, and delete unreferenced keys."""
    for digest in message.thread_keys:
        row = _edit_key(account, digest)
        row.references -= 1
        if not row.references:
            account.txn.delete(keys.thread_key(account.prefix, digest))
    thread_merges.schedule_removal(account, message.thread)


def _link(account: AccountChange, first: int, rows: Sequence[record_pb2.ThreadKeyRecord]) -> int:
    """Merge a thread with the threads of some keys if the command may, and return the result."""
    thread = thread_merges.find_survivor(account, first)
    if not account.context.merge_threads:
        return thread
    survivors = {first: thread}
    sizes = {thread: 0}
    for row in rows:
        if row.thread not in survivors:
            survivors[row.thread] = thread_merges.find_survivor(account, row.thread)
        survivor = survivors[row.thread]
        sizes[survivor] = max(sizes.get(survivor, 0), row.references)
    if len(sizes) > 1:
        thread = thread_merges.merge(account, sizes)
    for row in rows:
        row.thread = thread  # The native core can then deliver the next reply.
    return thread


def _edit_key(account: AccountChange, digest: int) -> record_pb2.ThreadKeyRecord:
    row = account.txn.edit(keys.thread_key(account.prefix, digest), record_pb2.ThreadKeyRecord)
    assert row is not None, "a message references a missing thread key"
    return row
