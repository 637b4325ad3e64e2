"""The shard's logical clock, and the stored replies that make retried requests idempotent.

The clock is the highest time of any applied command. It is the only time that the state machine
uses, and only a rewind sets it back (clock/adjust.py). A request_id contains its creation time
(UUIDv7, RFC 9562 section 5.7), so the id itself shows whether its reply can still be stored.
"""

from __future__ import annotations

from mailraft.internal.v1 import clock_pb2, command_pb2, record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore import feed_records, rules
from mailraft.node.mailstore.clock import jumps
from mailraft.node.mailstore.errors import MailstoreError, bad_field_error
from mailraft.node.mailstore.transaction import CommandContext, Transaction
from mailraft.v1 import error_pb2


def advance(txn: Transaction, time_ms: int) -> int:
    """Advance the shard's clock to `time_ms` if that is later, and return the clock's value.

    When the clock enters a new time bucket, the stored replies that have left the deduplication
    window are removed with one range deletion, and so are the expired records of the feed.
    """
    clock = txn.read(keys.SHARD_CLOCK, record_pb2.ClockRecord)
    time_ms = min(time_ms, rules.TIME_MAX_MS)
    if clock is not None and time_ms <= clock.clock_ms:
        return clock.clock_ms
    clock = txn.edit_or_create(keys.SHARD_CLOCK, record_pb2.ClockRecord)
    previous_ms = clock.clock_ms
    clock.clock_ms = max(time_ms, 0)
    oldest = _compute_oldest_bucket(clock.clock_ms)
    if oldest > clock.oldest_bucket:
        history = txn.edit(keys.CLOCK_HISTORY, clock_pb2.ClockHistoryRecord)
        if history is not None:
            jumps.record_gap(history, previous_ms, clock.clock_ms)
        _expire_requests(txn, clock, history, oldest)
        feed_records.trim(txn, clock)
    return clock.clock_ms


def is_rewind(action: clock_pb2.AdjustClock, clock_ms: int, time_ms: int) -> bool:
    """Return whether a command at `time_ms` sets back a clock that shows `clock_ms`."""
    return 0 < time_ms < clock_ms == action.rewind_from_ms


def compute_next_ms(clock_ms: int, command: command_pb2.Command) -> int:
    """Return the value that a shard's clock has after a command."""
    if is_rewind(command.adjust_clock, clock_ms, command.time_ms):
        return command.time_ms
    return max(clock_ms, min(command.time_ms, rules.TIME_MAX_MS))


def rewind(
    txn: Transaction,
    clock: record_pb2.ClockRecord,
    history: clock_pb2.ClockHistoryRecord,
    time_ms: int,
) -> None:
    """Set the clock back, and keep rejecting the request ids whose replies have been removed."""
    _reset_count(txn, clock)
    oldest = _compute_oldest_bucket(time_ms)
    floor_ms = clock.request_floor_ms
    if history.retained_bucket > oldest:
        floor_ms = max(floor_ms, history.retained_bucket * rules.REQUEST_BUCKET_MS)
        history.retained_bucket = oldest
    clock.request_floor_ms = min(floor_ms, time_ms)
    clock.oldest_bucket = oldest
    clock.clock_ms = time_ms
    jumps.truncate(history, time_ms)
    history.rewinds += 1
    history.rewound_to_ms = time_ms


def check_request_floor(txn: Transaction, request_id: bytes) -> None:
    """Reject a request id that may have been executed and forgotten before a rewind."""
    clock = txn.read(keys.SHARD_CLOCK, record_pb2.ClockRecord) if request_id else None
    if clock is not None and int.from_bytes(request_id[:6]) < clock.request_floor_ms:
        raise MailstoreError(
            error_pb2.ERROR_REASON_REQUEST_ID_TOO_OLD,
            "request_id predates a rewind of the shard's clock; this attempt was not executed",
            {"window_ms": rules.REQUEST_ID_WINDOW_MS, "floor_ms": clock.request_floor_ms},
        )


def check_request_id(request_id: bytes, now_ms: int) -> None:
    """Reject a request id that is not a UUIDv7 or whose time is outside the accepted window.

    An empty request id is allowed.
    """
    if not request_id:
        return
    if len(request_id) != 16 or request_id[6] >> 4 != 7 or request_id[8] >> 6 != 2:
        raise bad_field_error("request_id: must be a 16-byte UUIDv7")
    time_ms = int.from_bytes(request_id[:6])
    if time_ms < now_ms - rules.REQUEST_ID_WINDOW_MS:
        raise MailstoreError(
            error_pb2.ERROR_REASON_REQUEST_ID_TOO_OLD,
            "request_id is older than the deduplication window; this attempt was not executed",
            {"window_ms": rules.REQUEST_ID_WINDOW_MS},
        )
    if time_ms > now_ms + rules.REQUEST_ID_FUTURE_MS:
        raise bad_field_error(
            "request_id: its timestamp is in the future; check the client's clock"
        )


def accepts_request_id(view: View, request_id: bytes, time_ms: int) -> bool:
    """Return whether a command that is proposed at `time_ms` can have this request id."""
    try:
        check_request_id(request_id, max(time_ms, jumps.read_clock_ms(view)))
        check_request_floor(Transaction(view), request_id)
    except MailstoreError:
        return False
    return True


def find_duplicate_request(
    txn: Transaction, request_id: bytes, account: bytes, fingerprint: bytes
) -> record_pb2.RequestRecord | None:
    """Return the stored result of a retried request, or None if the request is new.

    Raises REQUEST_ID_REUSED if the id was used with different content. Raises OVERLOADED for a new
    request if the shard stores the maximum number of results, because results are never evicted
    early.
    """
    record = lookup(txn, request_id, account)
    if record is None:
        check_capacity(txn, request_id)
    elif record.fingerprint != fingerprint:
        raise request_id_reused_error()
    return record


def lookup(view: View, request_id: bytes, account: bytes) -> record_pb2.RequestRecord | None:
    """Return the stored record of a request, or None if there is none."""
    if not request_id:
        return None
    stored = view.get(keys.request(_compute_bucket(request_id), request_id, account))
    return None if stored is None else record_pb2.RequestRecord.FromString(stored)


def check_capacity(txn: Transaction, request_id: bytes) -> None:
    """Raise OVERLOADED if the shard has no capacity to store the result of another request."""
    clock = txn.read(keys.SHARD_CLOCK, record_pb2.ClockRecord) if request_id else None
    if clock is not None and clock.request_count >= rules.REQUESTS_PER_SHARD_MAX:
        raise MailstoreError(
            error_pb2.ERROR_REASON_OVERLOADED,
            "the shard's table of recent request ids is full; retry later",
        )


def read_request_count(view: View) -> int:
    """Return the number of stored request ids that count towards the shard's limit."""
    return record_pb2.ClockRecord.FromString(view.get(keys.SHARD_CLOCK) or b"").request_count


def is_reset_due(view: View) -> bool:
    """Return whether the count of request ids should be reset, long before it rejects a write."""
    return 2 * read_request_count(view) >= rules.REQUESTS_PER_SHARD_MAX


def reset_request_count(
    context: CommandContext, _command: command_pb2.Command
) -> command_pb2.Reply:
    """Stop counting the stored request ids towards the limit, without removing any of them.

    The limit is part of the log format (docs/design/cluster.md). Resetting the count lifts it
    without changing how any other command is applied. The ids still expire, because that depends
    only on their time.
    """
    txn = context.txn
    _reset_count(txn, txn.edit_or_create(keys.SHARD_CLOCK, record_pb2.ClockRecord))
    return command_pb2.Reply(format=rules.FORMAT, barrier=command_pb2.BarrierReply())


def _reset_count(txn: Transaction, clock: record_pb2.ClockRecord) -> None:
    end = (clock.clock_ms + rules.REQUEST_ID_FUTURE_MS) // rules.REQUEST_BUCKET_MS + 1
    for key, _ in txn.scan(keys.request_count(clock.oldest_bucket), keys.request_count(end)):
        txn.delete(key)
    clock.request_count = 0


def find_request_result(
    view: View, request_id: bytes, account: bytes
) -> record_pb2.RequestRecord | None:
    """Return the stored result of a request, or None if the request has not been executed.

    Raises REQUEST_ID_TOO_OLD if results of that age are no longer stored.
    """
    stored = view.get(keys.SHARD_CLOCK)
    clock = record_pb2.ClockRecord.FromString(stored or b"")
    check_request_id(request_id, clock.clock_ms)
    check_request_floor(Transaction(view), request_id)
    return lookup(view, request_id, account)


def store_request_result(
    txn: Transaction, request_id: bytes, account: bytes, record: bytes
) -> None:
    """Store a request's result (a serialized RequestRecord) for the deduplication window.

    Rejections are not stored: they changed nothing, and a retry may succeed once the cause is gone.
    """
    bucket = _compute_bucket(request_id)
    txn.put(keys.request(bucket, request_id, account), record)
    txn.edit_or_create(keys.SHARD_CLOCK, record_pb2.ClockRecord).request_count += 1
    count = txn.edit_or_create(keys.request_count(bucket), record_pb2.RequestBucketRecord)
    count.request_count += 1


def request_id_reused_error() -> MailstoreError:
    return MailstoreError(
        error_pb2.ERROR_REASON_REQUEST_ID_REUSED,
        "request_id was already used in this account for a different request",
    )


def _expire_requests(
    txn: Transaction,
    clock: record_pb2.ClockRecord,
    history: clock_pb2.ClockHistoryRecord | None,
    oldest: int,
) -> None:
    first = clock.oldest_bucket
    # This scans at most one row per bucket of the window, however far the clock jumps.
    for key, value in txn.scan(keys.request_count(first), keys.request_count(oldest)):
        clock.request_count -= record_pb2.RequestBucketRecord.FromString(value).request_count
        txn.delete(key)
    clock.oldest_bucket = oldest
    end = oldest
    if history is not None:
        # A jump removes no replies, because retries need them again if it is undone.
        clock_jumps = jumps.ClockJumps(history.jumps, clock.clock_ms)
        cutoff_ms = clock_jumps.compute_cutoff_ms(rules.REQUEST_ID_WINDOW_MS)
        first = history.retained_bucket
        end = max(first, cutoff_ms // rules.REQUEST_BUCKET_MS)
        history.retained_bucket = end
    if first < end:
        txn.delete_range(keys.request_bucket(first), keys.request_bucket(end))
    # The native core leaves all commands to Python while a floor is set.
    if clock.request_floor_ms <= end * rules.REQUEST_BUCKET_MS:
        clock.request_floor_ms = 0


def _compute_oldest_bucket(clock_ms: int) -> int:
    return max(0, clock_ms - rules.REQUEST_ID_WINDOW_MS) // rules.REQUEST_BUCKET_MS


def _compute_bucket(request_id: bytes) -> int:
    return int.from_bytes(request_id[:6]) // rules.REQUEST_BUCKET_MS
