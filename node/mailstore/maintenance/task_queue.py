"""The persistent queue of maintenance tasks: work for later, or too large for one command.

The state machine adds and removes the rows of the queue. The shard's leader proposes a command for
each task that is due (list_due_commands), and each command performs one bounded step (run_task.py).
A task therefore survives crashes and leader changes, and checking that nothing is due costs one
seek.

A row holds the scheduled time, the kind of task, the account and the mailbox. A row can be stale,
for example after the account was deleted or its retention rule changed. Each step checks the
current records and removes a stale row.
"""

from __future__ import annotations

import math
from itertools import islice

from mailraft.internal.v1 import command_pb2, split_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore.splits import ownership
from mailraft.node.mailstore.transaction import Transaction

type TaskKind = "command_pb2.ChoreKind.ValueType"

CLEAR_MAILBOX: TaskKind = command_pb2.CHORE_KIND_CLEAR_MAILBOX
CLEAR_ACCOUNT: TaskKind = command_pb2.CHORE_KIND_CLEAR_ACCOUNT
FORGET_EXPUNGED: TaskKind = command_pb2.CHORE_KIND_FORGET_EXPUNGED
APPLY_RETENTION: TaskKind = command_pb2.CHORE_KIND_APPLY_RETENTION
TRIM_CHANGES: TaskKind = command_pb2.CHORE_KIND_TRIM_CHANGES
EXPIRE_UPLOADS: TaskKind = command_pb2.CHORE_KIND_EXPIRE_UPLOADS
PURGE_DOCUMENTS: TaskKind = command_pb2.CHORE_KIND_PURGE_DOCUMENTS
PURGE_MAILBOX: TaskKind = command_pb2.CHORE_KIND_PURGE_MAILBOX
MERGE_THREADS: TaskKind = command_pb2.CHORE_KIND_MERGE_THREADS

NOW = 0  # A scheduled time that sorts before all others.
_END_MS = 2**63 - 1  # A time that no clock reaches.


def enqueue(txn: Transaction, due_ms: int, kind: TaskKind, prefix: bytes, number: int = 0) -> None:
    txn.put(keys.maintenance_task(due_ms, kind, prefix, number), b"")


def remove(txn: Transaction, due_ms: int, kind: TaskKind, prefix: bytes, number: int = 0) -> None:
    txn.delete(keys.maintenance_task(due_ms, kind, prefix, number))


def list_due_commands(view: View, now_ms: int, count: int) -> list[command_pb2.Command]:
    """Return up to `count` commands for the tasks that are due at `now_ms`, oldest first.

    The proposer must set the time of each command. Proposing a command twice is harmless.
    """
    rows = view.scan(keys.maintenance_task(0), keys.maintenance_task(now_ms + 1))
    commands = [_to_command(key) for key, _ in islice(rows, count)]
    free = view.scan(keys.free_body(0), keys.free_body(now_ms + 1))
    if len(commands) < count and next(free, None) is not None:
        commands.append(command_pb2.Command(collect_bodies=command_pb2.CollectBodies()))
    is_pruning = ownership.read_split(view).phase == split_pb2.SPLIT_PHASE_PRUNING
    if len(commands) < count and is_pruning:
        commands.append(command_pb2.Command(split=split_pb2.SplitCommand(prune=True)))
    return commands


def find_next_due_ms(view: View) -> float:
    """Return the time from which `list_due_commands` has a result, which may be infinite."""
    if ownership.read_split(view).phase == split_pb2.SPLIT_PHASE_PRUNING:
        return NOW
    tasks = view.scan(keys.maintenance_task(0), keys.maintenance_task(_END_MS))
    times_ms = [keys.parse_maintenance_task(key)[0] for key, _ in islice(tasks, 1)]
    bodies = view.scan(keys.free_body(0), keys.free_body(_END_MS))
    times_ms += [keys.parse_free_body(key)[0] for key, _ in islice(bodies, 1)]
    return min(times_ms, default=math.inf)


def next_clearing_command(view: View, prefix: bytes) -> command_pb2.Command | None:
    """Return the next command that removes data of a deleted account or its deleted mailboxes.

    Returns None if no such task is queued for the account.
    """
    for kind in (CLEAR_MAILBOX, CLEAR_ACCOUNT):
        first = keys.maintenance_task(NOW, kind, prefix)
        for key, _ in view.scan(first, keys.prefix_end(first[:-4])):
            return _to_command(key)
    return None


def next_merging_command(view: View, prefix: bytes) -> command_pb2.Command | None:
    """Return the command that continues the merges of an account's threads, if it is queued."""
    key = keys.maintenance_task(NOW, MERGE_THREADS, prefix)
    return None if view.get(key) is None else _to_command(key)


def _to_command(key: bytes) -> command_pb2.Command:
    due_ms, kind, account, number = keys.parse_maintenance_task(key)
    task = command_pb2.DoChore(
        account_id=account.decode(),
        kind=kind,  # type: ignore[arg-type]  # stored as its number
        due_ms=due_ms,
        number=number,
    )
    return command_pb2.Command(do_chore=task)
