"""The AdjustClock command, and the rules by which a leader proposes it.

If a shard's clock is ahead of the nodes, either it followed a wrong date earlier, or the nodes are
behind now. A rewind redates everything after the new time, so a leader proposes one by itself only
if it undoes recent jumps. Otherwise the clock stands still until the nodes are corrected, or until
an operator confirms their time.
"""

from __future__ import annotations

from mailraft.internal.v1 import clock_pb2, command_pb2, record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules, shard_clock
from mailraft.node.mailstore.clock import jumps, repair
from mailraft.node.mailstore.transaction import CommandContext, Transaction

TICK_INTERVAL_MS = rules.CLOCK_JUMP_MS // 2


def measure_ahead_ms(view: View, now_ms: int) -> int:
    """Return how far a group's clock is ahead of `now_ms`, or 0 if clock skew can explain it."""
    ahead_ms = jumps.read_clock_ms(view) - now_ms
    return ahead_ms if ahead_ms > rules.CLOCK_SKEW_MS else 0


def plan(view: View, now_ms: int, *, is_confirmed: bool = False) -> clock_pb2.AdjustClock | None:
    """Return the command that a group needs at `now_ms`, or None if it needs none.

    `is_confirmed` means that an operator vouches for that time.
    """
    clock_ms = jumps.read_clock_ms(view)
    history = jumps.read_history(view)
    ahead_ms = measure_ahead_ms(view, now_ms)
    # Earlier releases record no jumps. Finalizing the upgrade counts as the confirmation.
    if ahead_ms and (
        is_confirmed or history is None or ahead_ms <= _sum_recent_jumps_ms(history, clock_ms)
    ):
        return clock_pb2.AdjustClock(rewind_from_ms=clock_ms)
    is_idle = now_ms - clock_ms >= TICK_INTERVAL_MS
    if history is None or history.HasField("repair_cursor") or is_idle:
        return clock_pb2.AdjustClock()
    return None


def _sum_recent_jumps_ms(history: clock_pb2.ClockHistoryRecord, clock_ms: int) -> int:
    """Return how far the clock can go back without reaching requests whose replies are gone."""
    window_ms = rules.REQUEST_ID_WINDOW_MS
    cutoff_ms = jumps.ClockJumps(history.jumps, clock_ms).compute_cutoff_ms(window_ms)
    return clock_ms - window_ms - cutoff_ms + rules.CLOCK_SKEW_MS


def apply(context: CommandContext, command: command_pb2.Command) -> command_pb2.Reply:
    """Apply AdjustClock to a mail shard."""
    adjust(context.txn, command.adjust_clock, command.time_ms)
    return command_pb2.Reply(format=rules.FORMAT, barrier=command_pb2.BarrierReply())


def adjust(txn: Transaction, action: clock_pb2.AdjustClock, time_ms: int) -> None:
    """Apply AdjustClock to any group. The caller has already advanced the clock."""
    clock = txn.edit_or_create(keys.SHARD_CLOCK, record_pb2.ClockRecord)
    history = txn.edit(keys.CLOCK_HISTORY, clock_pb2.ClockHistoryRecord)
    if history is None:
        history = txn.edit_or_create(keys.CLOCK_HISTORY, clock_pb2.ClockHistoryRecord)
        history.retained_bucket = clock.oldest_bucket
    if shard_clock.is_rewind(action, clock.clock_ms, time_ms):
        shard_clock.rewind(txn, clock, history, time_ms)
        history.repair_cursor = b""
    if history.HasField("repair_cursor"):
        repair.run_step(txn, history, clock.clock_ms)
