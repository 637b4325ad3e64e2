"""Tests that a rewind of the clock redates the rows of a shard that lie in the future."""

from contextlib import closing

import pytest

from backed_up_shard import GROUP, START_MS, BackedUpShard
from mailraft.internal.v1 import clock_pb2, cold_pb2, meta_pb2, record_pb2
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules, shard_clock
from mailraft.node.mailstore.clock import adjust, jumps, repair
from mailraft.node.mailstore.transaction import Transaction

PAST_MS = START_MS - 1
WRONG_MS = START_MS + 365 * 86_400_000


def build_rows(time_ms, alias_ms):
    """Return rows that have events at the given times, beside earlier and unset ones."""
    progress = {"retry_ms": time_ms, "marks": [{"time_ms": PAST_MS}, {"time_ms": time_ms}]}
    job = {"created_time_ms": time_ms, "started_time_ms": time_ms, "finished_time_ms": time_ms}
    return {
        keys.alias(1, b"old"): record_pb2.AliasRecord(created_ms=PAST_MS),
        keys.alias(2, b"new"): record_pb2.AliasRecord(created_ms=alias_ms),
        keys.COLD_SHARD: cold_pb2.ColdShardRecord(progress=progress),
        keys.pack(b"a" * 16): cold_pb2.PackRecord(registered_ms=PAST_MS),
        keys.pack(b"b" * 16): cold_pb2.PackRecord(
            registered_ms=time_ms, garbage_ms=time_ms, dead_ms=time_ms
        ),
        keys.cluster_job(1): meta_pb2.MetaJobRecord(job={"created_time_ms": PAST_MS}),
        keys.cluster_job(2): meta_pb2.MetaJobRecord(job=job),
    }


@pytest.mark.parametrize("rows_per_step", [1, repair.ROWS_PER_STEP])
def test_aliases_packs_and_jobs_are_redated(tmp_path, monkeypatch, rows_per_step):
    """An alias becomes older than a redated deletion, so that it reaches no later owner."""
    monkeypatch.setattr(repair, "ROWS_PER_STEP", rows_per_step)
    with closing(BackedUpShard(tmp_path)) as shard:
        txn = Transaction(shard.engine.view(GROUP))
        shard_clock.advance(txn, WRONG_MS)
        txn.put_all(build_rows(WRONG_MS, WRONG_MS))
        adjust.adjust(txn, clock_pb2.AdjustClock(rewind_from_ms=WRONG_MS), START_MS)
        while jumps.read_history(txn).HasField("repair_cursor"):
            adjust.adjust(txn, clock_pb2.AdjustClock(), START_MS)
        for key, expected in build_rows(START_MS, START_MS - rules.CLOCK_SKEW_MS).items():
            assert txn.read(key, type(expected)) == expected
