"""Records how much of each account has survived a forced recovery.

A message that an old replica has and the cluster lacks was either lost by the recovery or deleted
afterwards. Once it has been purged, only the account's MODSEQ at the recovery tells which.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import Effect, Put, View
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.transaction import Transaction

ACCOUNTS_PER_READ_MAX: Final = 200


def compute_effects(
    committed: View, surviving: View, *, history: int, previous_history: int
) -> tuple[Effect, ...]:
    """Return the writes that store a divergence point for each account of a shard.

    `committed` is the state after the last entry that is known to be committed, and `surviving` is
    the state after the whole log.
    """
    effects = []
    for prefix, account in iter_accounts(surviving):
        stored = committed.get(keys.account_record(prefix))
        before = record_pb2.AccountRecord.FromString(stored or b"")
        if before.creation_index != account.creation_index:
            before.Clear()
        point = record_pb2.DivergencePointRecord(
            format=rules.FORMAT,
            history=history,
            previous_history=previous_history,
            created_ms=account.created_ms,
            modseq=before.modseq,
        )
        if before.next_message != account.next_message:
            for message in _iter_messages(surviving, prefix, before.next_message):
                point.uncommitted.add(message=message.message, sha256=message.sha256)
        row = point.SerializeToString(deterministic=True)
        effects.append(Put(keys.divergence_point(prefix, history), row))
    return tuple(effects)


def read_points(view: View, account_id: str) -> list[record_pb2.DivergencePointRecord]:
    """Return the divergence points of all accounts that have had a name, oldest first."""
    start = keys.divergence_points(account_key_prefix(account_id))
    rows = view.scan(start, keys.prefix_end(start))
    return [record_pb2.DivergencePointRecord.FromString(value) for _, value in rows]


def delete_slots(txn: Transaction, first: int, end: int) -> None:
    """Delete the divergence points in a half-open range of slots."""
    start = keys.divergence_points(keys.U16.pack(first))
    stop = keys.divergence_points(keys.U16.pack(end))
    # In a shard without any, the effects must equal those of the releases that record none.
    if next(txn.scan(start, stop), None) is not None:
        txn.delete_range(start, stop)


def iter_accounts(view: View) -> Iterator[tuple[bytes, record_pb2.AccountRecord]]:
    """Yield the key prefix and the record of each account, including those of foreign slots."""
    start = b""
    while (row := next(view.scan(start, keys.SHARD_ROWS), None)) is not None:
        key, value = row
        prefix = key[: keys.ACCOUNT_HEADER_BYTES + key[2]]
        if key == keys.account_record(prefix):
            yield prefix, record_pb2.AccountRecord.FromString(value)
        start = keys.prefix_end(prefix)


def _iter_messages(view: View, prefix: bytes, first: int) -> Iterator[record_pb2.MessageRecord]:
    """Yield the messages of an account from the number `first` on, including the expunged ones."""
    end = keys.message_record(prefix, keys.INDEX_END)
    for _, value in view.scan(keys.message_record(prefix, first), end):
        yield record_pb2.MessageRecord.FromString(value)
    end = keys.expunged_record(prefix, keys.INDEX_END)
    for _, value in view.scan(keys.expunged_record(prefix, first), end):
        yield record_pb2.ExpungedRecord.FromString(value).message
