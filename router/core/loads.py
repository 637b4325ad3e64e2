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

from mailraft.router.core.failures import LostError, NoAnswerError, UnreachableError, failure
from mailraft.wire import errors

# This is the weight of the newest sample in the moving average.
WEIGHT = 0.2
# An abandoned attempt would have taken longer than it ran, so its elapsed time is multiplied by
# this factor and replaces a lower average immediately.
LEFT = 4.0
# The latency estimate decays with this time constant. Otherwise a slow node would get no more
# calls, and its recovery would never be noticed.
FORGIVEN_S = 5.0
# This is the latency assumed for an unknown node, and the minimum for any node. Smaller differences
# come from the local event loop, and one slow iteration would skew the choice for seconds.
TAKES_MIN_S = 0.005
# A node that was unreachable or did not respond is tried last for this long.
SUSPECT_S = 3.0

_NEVER_S = float("-inf")


@dataclass(slots=True)
class Load:
    open: int = 0
    # The first response is not sampled, because it includes connection setup.
    connected: bool = False
    takes_s: float = 0.0
    known_s: float = 0.0  # The latency was last updated at this time.
    full_until_s: float = _NEVER_S  # This comes from the node's retry delay.
    suspect_until_s: float = _NEVER_S
    answered_s: float = _NEVER_S  # The last response of any kind arrived at this time.


class Loads:
    """A thread-safe table of the load and health of nodes, by address.

    `now` is a monotonic clock.
    """

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._loads: dict[str, Load] = {}
        self._lock = threading.Lock()
        self._suspect_until_s = _NEVER_S  # This is the latest such time of all nodes.

    # ---- health ----------------------------------------------------------------------------------

    def suspect(self, address: str) -> bool:
        """Return True if the node at this address has failed recently."""
        load = self._loads.get(address)
        return load is not None and load.suspect_until_s > self._now()

    def any_suspect(self) -> bool:
        """Return True if some node may have failed recently.

        False means that no node is suspect.
        """
        return self._suspect_until_s > self._now()

    def answered(self, address: str) -> None:
        """Record that a node has responded, which clears its suspect status."""
        load = self._load(address)
        load.answered_s, load.suspect_until_s = self._now(), _NEVER_S

    def lost(self, address: str) -> None:
        """Mark a node as suspect because it is unreachable or does not respond."""
        self._load(address).suspect_until_s = self._suspect_until_s = self._now() + SUSPECT_S

    def failure(
        self, address: str, error: errors.MailraftError, began_s: float | None = None
    ) -> errors.MailraftError:
        """Classify the error of a failed call, update the node's health, and return the new error.

        `error` is the result of errors.from_rpc_error. The returned error is the node's own error,
        an UnreachableError or a LostError.
        """
        said = failure(address, error)
        if said.reason:
            self.answered(address)
        elif isinstance(said, NoAnswerError):
            # One slow call does not make a node suspect if the node has answered other calls since.
            if began_s is None or self._load(address).answered_s < began_s:
                self.lost(address)
        elif isinstance(said, LostError | UnreachableError):
            self.lost(address)
        return said

    # ---- load ------------------------------------------------------------------------------------

    def began(self, address: str) -> float:
        """Record the start of an attempt, and return the start time to pass to `finish_attempt`."""
        with self._lock:
            (self._loads.get(address) or self._load(address)).open += 1
        return self._now()

    def ended(
        self,
        address: str,
        began_s: float,
        *,
        sampled: bool,
        error: errors.MailraftError | None = None,
        answered: bool = True,
    ) -> None:
        """Record the end of an attempt at a node.

        `sampled` is True if the latency of this kind of call indicates the node's speed.
        `succeeded` is False if the attempt failed or was abandoned.
        """
        now_s = self._now()
        with self._lock:
            load = self._loads.get(address) or self._loads.setdefault(address, Load(open=1))
            load.open -= 1
            if isinstance(error, errors.OverloadedError):
                load.full_until_s = now_s + (error.retry_after_ms or 0) / 1000
            # A rejection is fast, so it does not indicate the latency of a successful call.
            answered = answered and error is None
            connected, load.connected = load.connected, load.connected or answered
            if not sampled:
                return
            known_s, took_s = _takes_s(load, now_s), now_s - began_s
            if answered and connected:
                load.takes_s = known_s + (took_s - known_s) * (WEIGHT if known_s else 1.0)
                load.known_s = now_s
            elif not answered:
                refused = error is not None and not isinstance(error, NoAnswerError)
                least_s = took_s if refused else LEFT * took_s
                if least_s > known_s:
                    load.takes_s, load.known_s = least_s, now_s

    def measured(self, address: str, *, sampled: bool) -> AbstractContextManager[None]:
        """Record the start of an attempt, and return a context manager that records its end."""
        return _Measured(self, address, sampled, self.began(address))

    def cost(self, address: str) -> float:
        """Return the estimated waiting time, in seconds, of one more call to this node."""
        load = self._loads.get(address)
        if load is None:
            return TAKES_MIN_S
        now_s = self._now()
        if load.full_until_s > now_s:
            return math.inf
        if load.takes_s <= TAKES_MIN_S:
            return (load.open + 1) * TAKES_MIN_S
        return (load.open + 1) * max(TAKES_MIN_S, _takes_s(load, now_s))

    def keep(self, addresses: set[str]) -> None:
        """Forget all nodes that are not in `addresses` and have no attempts in flight."""
        for address, load in list(self._loads.items()):
            if address not in addresses and not load.open:
                del self._loads[address]

    def _load(self, address: str) -> Load:
        found = self._loads.get(address)
        return self._loads.setdefault(address, Load()) if found is None else found


def _takes_s(load: Load, now_s: float) -> float:
    return load.takes_s * math.exp((load.known_s - now_s) / FORGIVEN_S)


class _Measured(AbstractContextManager[None]):
    """A context manager that records the end of an attempt. A generator would be twice as slow."""

    __slots__ = ("_address", "_began_s", "_loads", "_sampled")

    def __init__(self, loads: Loads, address: str, sampled: bool, began_s: float) -> None:
        self._loads, self._address, self._sampled = loads, address, sampled
        self._began_s = began_s

    def __exit__(self, _: object, error: BaseException | None, __: TracebackType | None) -> None:
        self._loads.ended(
            self._address,
            self._began_s,
            sampled=self._sampled,
            error=error if isinstance(error, errors.MailraftError) else None,
            answered=error is None,
        )
