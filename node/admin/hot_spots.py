"""Counts which accounts, shards and methods receive the most calls, in bounded memory.

Each counter holds the most frequent recent keys. When it is full, it drops the less frequent half.
A reported count is therefore a lower bound, and a key that is missing is rare.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

from mailraft.v1 import batch_pb2, delivery_pb2
from mailraft.wire import limits
from mailraft.wire.server.call_stats import ServedCall

INTERVAL_S = 10.0
KEYS_MAX = 1_024  # The limit per counter.
# At most this many items, deliveries or recipients of a call are sampled. Each sample is weighted
# by the number that it represents.
PARTS_MAX = 16

CallPart = tuple[str, str, int]  # The account, the method and the weight.


@dataclass(slots=True)
class TopCounter:
    """A bounded counter that keeps the most frequent keys."""

    counts: Counter[str] = field(default_factory=Counter)

    def add(self, key: str, count: int) -> None:
        self.counts[key] += count
        if len(self.counts) > KEYS_MAX:
            self.counts = Counter(dict(self.counts.most_common(KEYS_MAX // 2)))


@dataclass(slots=True)
class CountingWindow:
    """The call counts of one measurement interval. `length_s` is set when the interval ends."""

    start_s: float
    length_s: float = 0.0
    total: int = 0
    accounts: TopCounter = field(default_factory=TopCounter)
    shards: TopCounter = field(default_factory=TopCounter)
    methods: TopCounter = field(default_factory=TopCounter)


class HotSpots:
    """An observer of wire.server.Interceptor that counts calls by account, shard and method.

    `get_shard` maps an account to its shard, and `now_s` reads a monotonic clock.
    """

    def __init__(self, get_shard: Callable[[str], int], now_s: Callable[[], float]) -> None:
        self._get_shard, self._now_s = get_shard, now_s
        self._current = CountingWindow(now_s())
        self._last: CountingWindow | None = None

    def on_call_end(self, call: ServedCall) -> None:
        self._rotate()
        window = self._current
        for account, method, count in split_call(call.method, call.request):
            window.total += count
            window.methods.add(method, count)
            # A longer account id was rejected as invalid.
            if 0 < len(account) <= limits.ACCOUNT_ID_MAX_BYTES:
                window.accounts.add(account, count)
                window.shards.add(str(self._get_shard(account)), count)

    def get_latest_window(self) -> CountingWindow:
        """Return the last complete interval, or the partial first one if none is complete yet."""
        self._rotate()
        if self._last is not None:
            return self._last
        self._current.length_s = self._now_s() - self._current.start_s
        return self._current

    def _rotate(self) -> None:
        now_s, end_s = self._now_s(), self._current.start_s + INTERVAL_S
        if now_s < end_s:
            return
        on_call_end = self._current
        on_call_end.length_s = INTERVAL_S
        self._current = CountingWindow(end_s)
        if now_s >= end_s + INTERVAL_S:  # No call arrived for at least one whole interval.
            on_call_end = CountingWindow(now_s - INTERVAL_S, INTERVAL_S)
            self._current = CountingWindow(now_s)
        self._last = on_call_end


def split_call(method: str, request: Any) -> Iterator[CallPart]:
    """Yield the account, method and weight of each part of a call, sampling large batches."""
    if isinstance(request, batch_pb2.ExecuteRequest):
        for item, count in _sample(request.items):
            name = item.WhichOneof("request") or ""
            inner = getattr(item, name, None)
            for account, _, each in split_call(method, inner):
                yield account, f"{method} {name}", each * count
    elif isinstance(request, delivery_pb2.DeliverMessagesRequest):
        for delivery, count in _sample(request.deliveries):
            for recipient, each in _sample(delivery.recipients):
                yield recipient.account_id, method, each * count
    else:
        yield getattr(request, "account_id", ""), method, 1


def _sample(items: Any) -> Iterator[tuple[Any, int]]:
    step = -(-len(items) // PARTS_MAX) or 1
    for offset in range(0, len(items), step):
        yield items[offset], min(step, len(items) - offset)
