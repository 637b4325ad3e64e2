"""The rules for finding out whether the node at which a long read waits has stopped responding.

A list, a search or a download may take long at a healthy node, so the timeout of its attempt cannot
reveal a frozen one. Hedging it would double the most expensive work. Instead, the node is sent a
trivial call. The read is abandoned if the node responds to nothing while another node does, which
rules out a fault of the caller's own network. The same holds for a write with a request ID that the
server only forwards, such as a send. This module performs no I/O; both drivers use it:

    probe.start_round()
    ...  # Send probe.request to the node, and record the outcome in the balancer's loads.
    ...  # Do the same for each of probe.choose_others().
    pause_s = probe.finish_round()
"""

from __future__ import annotations

import math

from mailraft.router.core.balancer import Balancer
from mailraft.router.core.call import LEADER_SILENT_S
from mailraft.router.core.failures import SilentNodeError
from mailraft.router.core.leader_probe import PROBE_PAUSE_FIRST_S
from mailraft.v1 import cluster_pb2
from mailraft.wire import election_timeout

# With LEADER_SILENT_S before the first probe, this is the pause that costs a leader its role.
SILENCE_S = 0.7
# gRPC has its own clock, by which a probe must not expire before the silence is long enough.
_TIMEOUT_MARGIN_S = 0.02
OTHERS_MAX = 2


class SilenceProbe:
    """The probing of one node, shared by all reads that have waited too long for that node."""

    def __init__(self, balancer: Balancer, address: str) -> None:
        self._balancer = balancer
        self._address = address
        table = balancer.table
        self.request = cluster_pb2.GetClusterMapRequest(known_epoch=table.epoch, policy_only=True)
        self._silence_s = SILENCE_S + election_timeout.get_allowance_s(table.topology.policy)
        self.timeout_s = self._silence_s + _TIMEOUT_MARGIN_S
        self._others: list[str] = []
        self._round_started_s = -math.inf
        self._next_round_s = -math.inf
        self._unanswered_since_s = -math.inf
        self._confirmed_s = -math.inf  # At this time, only other nodes were found to respond.

    @property
    def is_round_due(self) -> bool:
        """Whether no round is running and the pause after the last one is over."""
        return self._balancer.now() >= self._next_round_s

    def start_round(self) -> None:
        """Record that the node is about to be probed."""
        self._round_started_s = self._balancer.now()
        self._next_round_s = math.inf
        self._others = []
        if self._has_responded():
            self._unanswered_since_s = self._round_started_s

    def choose_others(self) -> list[str]:
        """Return the other nodes to probe, which are none unless the node has long been silent."""
        balancer = self._balancer
        if self._has_responded() or balancer.now() - self._unanswered_since_s < self._silence_s:
            return []
        endpoints = balancer.table.topology.cluster_endpoints
        others = [each.address for each in endpoints if each.address != self._address]
        balancer.retries.rng.shuffle(others)
        others.sort(key=balancer.loads.is_suspect)
        self._others = others[:OTHERS_MAX]
        return self._others

    def finish_round(self) -> float:
        """Record the end of a round, and return the pause before the next one."""
        now_s = self._balancer.now()
        loads = self._balancer.loads
        if any(loads.has_responded_since(each, self._round_started_s) for each in self._others):
            self._confirmed_s = now_s
        pause_s = LEADER_SILENT_S if self._has_responded() else PROBE_PAUSE_FIRST_S
        self._next_round_s = now_s + pause_s
        return pause_s

    def should_abandon(self, waiting_since_s: float) -> bool:
        """Return whether a read that has waited since the given time must leave the node."""
        is_silent = self._confirmed_s > self._unanswered_since_s and not self._has_responded()
        return is_silent and self._confirmed_s - waiting_since_s >= self._silence_s

    def abandon_attempt(self) -> SilentNodeError:
        """Mark the node as suspect, and return the error that ends an attempt there."""
        self._balancer.loads.mark_suspect(self._address)
        return SilentNodeError(f"{self._address} does not respond, although other servers do")

    def _has_responded(self) -> bool:
        return self._balancer.loads.has_responded_since(self._address, self._unanswered_since_s)
