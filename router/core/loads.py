"""The load and health of each node, as one client or router observes them.

A node's load is the number of calls in flight multiplied by an exponentially weighted moving
average of its latency. A node is suspect for a short time after a failure.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from types import TracebackType

from mailraft.router.core.failures import (
    AttemptTimeoutError,
    ConnectFailedError,
    LostError,
    classify_transport_error,
)
from mailraft.wire import errors

# This is the weight of the newest sample in the moving average.
WEIGHT = 0.2
# An abandoned attempt would have taken longer than it ran, so its elapsed time is multiplied by
# this factor and replaces a lower average immediately.
ABANDONED_FACTOR = 4.0
# The latency estimate decays with this time constant. Otherwise a slow node would get no more
# calls, and its recovery would never be noticed.
DECAY_S = 5.0
# This is the latency assumed for an unknown node, and the minimum for any node. Smaller differences
# come from the local event loop, and one slow iteration would skew the choice for seconds.
LATENCY_MIN_S = 0.005
# A node that was unreachable or did not respond is tried last for this long.
SUSPECT_S = 3.0

_NEVER_S = float("-inf")


@dataclass(slots=True)
class NodeLoad:
    in_flight: int = 0
    # The first response is not sampled, because it includes connection setup.
    connected: bool = False
    latency_s: float = 0.0
    updated_s: float = 0.0  # The latency was last updated at this time.
    overloaded_until_s: float = _NEVER_S  # This comes from the node's retry delay.
    suspect_until_s: float = _NEVER_S
    last_response_s: float = _NEVER_S  # The last response of any kind arrived at this time.


class NodeLoads:
    """A thread-safe table of the load and health of nodes, by address.

    `now` is a monotonic clock.
    """

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._loads: dict[str, NodeLoad] = {}
        self._lock = threading.Lock()
        self._suspect_until_s = _NEVER_S  # This is the latest such time of all nodes.

    # ---- health ----------------------------------------------------------------------------------

    def is_suspect(self, address: str) -> bool:
        """Return True if the node at this address has failed recently."""
        load = self._loads.get(address)
        return load is not None and load.suspect_until_s > self._now()

    def has_suspects(self) -> bool:
        """Return True if some node may have failed recently.

        False means that no node is suspect.
        """
        return self._suspect_until_s > self._now()

    def has_responded_since(self, address: str, time_s: float) -> bool:
        """Return whether a response of any kind has arrived from a node at or after a time."""
        return self._get_or_create(address).last_response_s >= time_s

    def record_response(self, address: str) -> None:
        """Record that a node has responded, which clears its suspect status."""
        load = self._get_or_create(address)
        load.last_response_s, load.suspect_until_s = self._now(), _NEVER_S

    def mark_suspect(self, address: str) -> None:
        """Mark a node as suspect because it is unreachable or does not respond."""
        self._get_or_create(address).suspect_until_s = self._suspect_until_s = (
            self._now() + SUSPECT_S
        )

    def record_failure(
        self, address: str, error: errors.MailraftError, started_s: float | None = None
    ) -> errors.MailraftError:
        """Classify the error of a failed call, update the node's health, and return the new error.

        `error` is the result of errors.from_rpc_error. The returned error is the node's own error,
        an UnreachableError or a LostError.
        """
        classified = classify_transport_error(address, error)
        if classified.reason:
            self.record_response(address)
        elif isinstance(classified, AttemptTimeoutError):
            # One slow call does not make a node suspect if the node has answered other calls since.
            if started_s is None or self._get_or_create(address).last_response_s < started_s:
                self.mark_suspect(address)
        elif isinstance(classified, LostError | ConnectFailedError):
            self.mark_suspect(address)
        return classified

    # ---- load ------------------------------------------------------------------------------------

    def start_attempt(self, address: str) -> float:
        """Record the start of an attempt, and return the start time to pass to `finish_attempt`."""
        with self._lock:
            (self._loads.get(address) or self._get_or_create(address)).in_flight += 1
        return self._now()

    def finish_attempt(
        self,
        address: str,
        started_s: float,
        *,
        sampled: bool,
        error: errors.MailraftError | None = None,
        succeeded: bool = True,
    ) -> None:
        """Record the end of an attempt at a node.

        `sampled` is True if the latency of this kind of call indicates the node's speed.
        `succeeded` is False if the attempt failed or was abandoned.
        """
        now_s = self._now()
        with self._lock:
            load = self._loads.get(address) or self._loads.setdefault(
                address, NodeLoad(in_flight=1)
            )
            load.in_flight -= 1
            if isinstance(error, errors.OverloadedError):
                load.overloaded_until_s = now_s + (error.retry_after_ms or 0) / 1000
            # A rejection is fast, so it does not indicate the latency of a successful call.
            succeeded = succeeded and error is None
            connected, load.connected = load.connected, load.connected or succeeded
            if not sampled:
                return
            estimate_s, elapsed_s = _decay_latency_s(load, now_s), now_s - started_s
            if succeeded and connected:
                load.latency_s = estimate_s + (elapsed_s - estimate_s) * (
                    WEIGHT if estimate_s else 1.0
                )
                load.updated_s = now_s
            elif not succeeded:
                rejected = error is not None and not isinstance(error, AttemptTimeoutError)
                lower_bound_s = elapsed_s if rejected else ABANDONED_FACTOR * elapsed_s
                if lower_bound_s > estimate_s:
                    load.latency_s, load.updated_s = lower_bound_s, now_s

    def measure_attempt(self, address: str, *, sampled: bool) -> AbstractContextManager[None]:
        """Record the start of an attempt, and return a context manager that records its end."""
        return _AttemptMeasurement(self, address, sampled, self.start_attempt(address))

    def estimate_cost(self, address: str) -> float:
        """Return the estimated waiting time, in seconds, of one more call to this node."""
        load = self._loads.get(address)
        if load is None:
            return LATENCY_MIN_S
        now_s = self._now()
        if load.overloaded_until_s > now_s:
            return math.inf
        if load.latency_s <= LATENCY_MIN_S:
            return (load.in_flight + 1) * LATENCY_MIN_S
        return (load.in_flight + 1) * max(LATENCY_MIN_S, _decay_latency_s(load, now_s))

    def retain(self, addresses: set[str]) -> None:
        """Forget all nodes that are not in `addresses` and have no attempts in flight."""
        for address, load in list(self._loads.items()):
            if address not in addresses and not load.in_flight:
                del self._loads[address]

    def _get_or_create(self, address: str) -> NodeLoad:
        load = self._loads.get(address)
        return self._loads.setdefault(address, NodeLoad()) if load is None else load


def _decay_latency_s(load: NodeLoad, now_s: float) -> float:
    return load.latency_s * math.exp((load.updated_s - now_s) / DECAY_S)


class _AttemptMeasurement(AbstractContextManager[None]):
    """A context manager that records the end of an attempt. A generator would be twice as slow."""

    __slots__ = ("_address", "_loads", "_sampled", "_started_s")

    def __init__(self, loads: NodeLoads, address: str, sampled: bool, started_s: float) -> None:
        self._loads, self._address, self._sampled = loads, address, sampled
        self._started_s = started_s

    def __exit__(self, _: object, error: BaseException | None, __: TracebackType | None) -> None:
        self._loads.finish_attempt(
            self._address,
            self._started_s,
            sampled=self._sampled,
            error=error if isinstance(error, errors.MailraftError) else None,
            succeeded=error is None,
        )
