"""Decides whether the new mail of an account can wait, to be indexed together with later mail.

Updating an account costs about twice as much as indexing one message. A node on which many accounts
change therefore collects a *run* of messages for each of them. Reads parse the messages of an open
run, so its limits bound their delay. The removal of purged text never waits for a run.

The limits count from the end of the account's index, so all replicas close a run at the same entry.
"""

from __future__ import annotations

import time
from collections.abc import Generator, Iterable
from dataclasses import dataclass

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.search_index import history
from mailraft.node.search_index.database import IndexReader
from mailraft.node.search_index.history import IndexedAccount, PinnedAccount

# A run is closed when it reaches any of these limits. Longer runs would save only a few percent.
RUN_MESSAGES = 32
RUN_BYTES = 1024 * 1024
RUN_CHANGES = 1_024
RUN_AGE_S = 24 * 3_600.0
# Mail waits for at most this share of the time after which it becomes cold.
COLD_AGE_SHARE = 0.1
# If fewer accounts change in one interval, their updates take about one percent of a core at most.
ACTIVE_ACCOUNTS_MIN = 50
OPEN_RUNS_MAX = 100_000  # This limit is for a whole node.
OPEN_RUN_BYTES = 400  # This estimates the memory for one run.


@dataclass(frozen=True, slots=True)
class OpenRun:
    """The values of an account's record at which the account must be updated."""

    opened_s: float
    end_number: int
    end_bytes: int
    end_modseq: int
    removals: tuple[int, ...]

    def admits(self, record: record_pb2.AccountRecord) -> bool:
        """Return whether the account can keep waiting after a change that wrote this record."""
        return (
            record.next_message < self.end_number
            and record.used_bytes + record.kept_bytes < self.end_bytes
            and record.modseq < self.end_modseq
            and _describe_removals(record) == self.removals
        )


def compute_age_limit_s(cold_after_ms: int) -> float:
    """Return how long a run may stay open. `cold_after_ms` is 0 if no mail becomes cold."""
    if not cold_after_ms:
        return RUN_AGE_S
    return min(RUN_AGE_S, COLD_AGE_SHARE * cold_after_ms / 1000)


def plan_runs(
    db: IndexReader, view: View, prefixes: Iterable[bytes], source: str
) -> Generator[None, None, dict[bytes, OpenRun]]:
    """Return a run for each of the accounts whose update can wait."""
    planned = {}
    for prefix in prefixes:
        snapshot = history.read_snapshot(view, prefix, source)
        if snapshot is not None and (run := _plan_run(snapshot, db.read_account(prefix))):
            planned[prefix] = run
        yield
    return planned


def _plan_run(snapshot: PinnedAccount, indexed: IndexedAccount | None) -> OpenRun | None:
    record = snapshot.record
    new_messages = record.used_messages + record.kept_messages
    if indexed is None:
        if not new_messages:
            return None
        indexed = IndexedAccount(row=0)
    else:
        new_messages -= indexed.messages + len(indexed.unreadable)
        has_purged = new_messages != record.next_message - indexed.indexed_end
        is_current = not new_messages and indexed.modseq == record.modseq
        if has_purged or is_current or not snapshot.continues(indexed):
            return None
    if new_messages >= RUN_MESSAGES:
        return None
    new_bytes = _measure_new_bytes(snapshot, indexed.indexed_end)
    run = OpenRun(
        opened_s=time.monotonic(),
        end_number=record.next_message - new_messages + RUN_MESSAGES,
        end_bytes=record.used_bytes + record.kept_bytes - new_bytes + RUN_BYTES,
        end_modseq=indexed.modseq + RUN_CHANGES,
        removals=_describe_removals(record),
    )
    return run if run.admits(record) else None


def _measure_new_bytes(snapshot: PinnedAccount, first: int) -> int:
    start = keys.message_record(snapshot.prefix, first)
    end = keys.message_record(snapshot.prefix, snapshot.record.next_message)
    rows = snapshot.view.scan(start, end)
    return sum(record_pb2.MessageRecord.FromString(stored).size_bytes for _, stored in rows)


def _describe_removals(record: record_pb2.AccountRecord) -> tuple[int, ...]:
    """Return values that change if mail is purged, or the account or its history is replaced."""
    unused_numbers = record.next_message - record.used_messages - record.kept_messages
    return unused_numbers, record.creation_index, record.restore_epoch, record.trimmed_modseq
