"""The queue of work that is due later, or that is too much for one command.

The state machine writes and removes the rows; the leader of the shard proposes what is due
(due_commands), as DoChore commands that each do a bounded step (do_chore.py). So a chore
survives crashes and changes of leadership, and finding out that nothing is due is one seek.

A row has the due time, the kind of work, the account and the mailbox. It may be stale (the account
is gone, the rule was changed): a step checks the records, and removes a stale row.
"""

from __future__ import annotations

from itertools import islice
from typing import TypeAlias

from mailraft.internal.v1 import command_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore.transaction import Transaction

Kind: TypeAlias = "command_pb2.ChoreKind.ValueType"

CLEAR_MAILBOX: Kind = command_pb2.CHORE_KIND_CLEAR_MAILBOX
CLEAR_ACCOUNT: Kind = command_pb2.CHORE_KIND_CLEAR_ACCOUNT
FORGET_EXPUNGED: Kind = command_pb2.CHORE_KIND_FORGET_EXPUNGED
APPLY_RETENTION: Kind = command_pb2.CHORE_KIND_APPLY_RETENTION
TRIM_CHANGES: Kind = command_pb2.CHORE_KIND_TRIM_CHANGES
EXPIRE_UPLOADS: Kind = command_pb2.CHORE_KIND_EXPIRE_UPLOADS

NOW = 0  # a due time before every other


def enqueue(txn: Transaction, due_ms: int, kind: Kind, prefix: bytes, number: int = 0) -> None:
    txn.put(keys.chore(due_ms, kind, prefix, number), b"")


def remove(txn: Transaction, due_ms: int, kind: Kind, prefix: bytes, number: int = 0) -> None:
    txn.delete(keys.chore(due_ms, kind, prefix, number))


def due_commands(view: View, now_ms: int, count: int) -> list[command_pb2.Command]:
    """At most `count` commands for what is due by now_ms, the longest due first.

    They carry no time: who proposes sets it. Proposing one twice does no harm.
    """
    rows = view.scan(keys.chore(0), keys.chore(now_ms + 1))
    found = [_command(key) for key, _ in islice(rows, count)]
    free = view.scan(keys.free_body(0), keys.free_body(now_ms + 1))
    if len(found) < count and next(free, None) is not None:
        found.append(command_pb2.Command(collect_bodies=command_pb2.CollectBodies()))
    return found


def clearing(view: View, prefix: bytes) -> command_pb2.Command | None:
    """The next step of clearing what was deleted in an account, or the account itself."""
    for kind in (CLEAR_MAILBOX, CLEAR_ACCOUNT):
        first = keys.chore(NOW, kind, prefix)
        for key, _ in view.scan(first, keys.after(first[:-4])):
            return _command(key)
    return None


def _command(key: bytes) -> command_pb2.Command:
    due_ms, kind, account, number = keys.chore_of(key)
    asked = command_pb2.DoChore(
        account_id=account.decode(),
        kind=kind,  # type: ignore[arg-type]  # stored as its number
        due_ms=due_ms,
        number=number,
    )
    return command_pb2.Command(do_chore=asked)
