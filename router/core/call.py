"""The state machine of one request, which prescribes each step until the request ends.

A RoutedCall performs no I/O. A driver executes each step and reports the outcome. There is one
driver for asyncio (mailraft.router.aio.dispatch) and one for threads and greenlets
(mailraft.router.blocking.dispatch).

    call = RoutedCall(balancer, destination, end_s)
    while True:
        match call.next_step():  # This raises the final error of a failed call.
            case AttemptPlan():  # Send, then call record_success() or record_failure(error).
            case Backoff():      # Sleep.
            case FetchMap():     # Refresh the cluster map.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import NamedTuple

from mailraft.router.core.attempts import (
    AttemptHistory,
    Destination,
    ReplicaTarget,
    compute_attempt_timeout_s,
)
from mailraft.router.core.balancer import Balancer
from mailraft.router.core.failures import AttemptTimeoutError, ConnectFailedError, LostError
from mailraft.router.core.map_refresh import REFRESH_INTERVAL_S
from mailraft.router.core.retries import ATTEMPT_TIMEOUT_S
from mailraft.router.core.table import CLUSTER, Endpoint
from mailraft.v1 import error_pb2
from mailraft.wire import errors

# A leader counts as silent after this time, which is longer than a commit takes. It is also the
# shortest election timeout, so a new leader is known long before a call's deadline.
LEADER_SILENT_S = 0.4


class AttemptPlan(NamedTuple):
    """The step that instructs a driver to send the request to `endpoint` with the given timeout.

    If no response has arrived after `slow_after_s`, the driver acts while it keeps waiting. For a
    leader, it probes the other voters and abandons the attempt once another node leads. For a read,
    it sends a hedged attempt to a second replica. With None, the driver only waits, unless
    `RoutedCall.needs_silence_probe` says otherwise.
    """

    endpoint: Endpoint
    timeout_s: float
    slow_after_s: float | None


class Backoff(NamedTuple):
    """The step that instructs a driver to sleep, because all replicas were tried in this round."""

    pause_s: float


class FetchMap(NamedTuple):
    """The step that instructs a driver to refresh the stale cluster map, within `timeout_s`."""

    timeout_s: float


Step = AttemptPlan | Backoff | FetchMap


class RoutedCall:
    """The routing and retry state of one request, from its first attempt to its result.

    Args:
        balancer: The routing state that all calls share.
        destination: The shard and replica that must serve the request.
        end_s: The deadline, on the balancer's clock.
        hedge_key: The kind of read, if it may also be sent to a second replica; otherwise None.
        stream: True for an upload or a Watch. Such attempts cause no hedging or probing.
        get_account: Returns the account that retries follow to its new shard after a split.
    """

    def __init__(
        self,
        balancer: Balancer,
        destination: Destination,
        end_s: float,
        *,
        hedge_key: Hashable = None,
        stream: bool = False,
        get_account: Callable[[], str] | None = None,
    ) -> None:
        self.destination, self.end_s, self.hedge_key = destination, end_s, hedge_key
        self._balancer, self._stream, self._get_account = balancer, stream, get_account
        self._shard_lookups = 0
        self._attempts = AttemptHistory(destination, balancer.retries)
        self._endpoint: Endpoint | None = None  # The last attempt went to this endpoint.
        self._started_s = 0.0
        self._error: errors.MailraftError | None = None
        self._epoch = balancer.table.epoch  # The current round uses the map of this epoch.
        self._map_is_stale = False  # This is set when a node reports a newer map.
        self._has_response = False  # This is set when any replica responds, even with an error.

    def next_step(self) -> Step:
        """Return the next step for the driver.

        Raise the call's final error if the deadline has expired, or if the cluster map has no
        replica for the request.
        """
        attempts, balancer = self._attempts, self._balancer
        now_s = balancer.now()
        if self._error is not None:
            if now_s >= self.end_s:
                raise attempts.make_final_error(self._error)
            if self._map_is_stale:
                self._map_is_stale = False
                return FetchMap(self.end_s - now_s)
            if self._epoch != balancer.table.epoch:
                self._epoch = balancer.table.epoch
                attempts.tried.clear()
            self._follow_account()
        elif (step := self._look_up_shard(self.end_s - now_s)) is not None:
            return step
        endpoint = balancer.choose(attempts)
        if endpoint is None:
            if self._error is None or not attempts.tried:
                raise attempts.make_no_replica_error()
            pause_s = attempts.start_next_round(self._error)
            is_silent = attempts.rounds == 1 and not self._has_response
            is_doubted = balancer.record_failed_round(self.destination.shard)
            if (is_silent or is_doubted) and balancer.table.epoch:
                # The shard may have other replicas by now.
                return FetchMap(self.end_s - now_s)
            if pause_s:
                return Backoff(min(pause_s, self.end_s - now_s))
            return self.next_step()
        self._endpoint, self._started_s = endpoint, now_s
        return AttemptPlan(
            endpoint,
            attempts.next_timeout_s(max(0.0, self.end_s - now_s)),
            self._compute_slow_after_s(),
        )

    @property
    def is_movable_read(self) -> bool:
        """Whether the request is a read that another node could serve."""
        return not self.destination.mutation and self._has_other_server()

    def _has_other_server(self) -> bool:
        destination = self.destination
        if destination.target is ReplicaTarget.EXACT:
            return False
        return len(self._balancer.table.topology.voters.get(destination.shard, ())) > 1

    def needs_silence_probe(self, plan: AttemptPlan) -> bool:
        """Return whether a SilenceProbe would notice a frozen node before the attempt's timeout."""
        destination = self.destination
        if plan.timeout_s <= ATTEMPT_TIMEOUT_S or destination.target is not ReplicaTarget.ANY:
            return False
        # A server only forwards such a write, and its request ID makes a second attempt safe.
        is_repeatable = destination.idempotent and not self._stream
        return (not destination.mutation or is_repeatable) and self._has_other_server()

    def avoid_failed_watch(self) -> None:
        """Leave the node at which a watch of the shard has just failed out of the first round."""
        address = self._balancer.find_avoided_node(self.destination.shard)
        if address is not None:
            self._attempts.tried.add(address)

    def adopt(self, plan: AttemptPlan, started_s: float, epoch: int) -> AttemptPlan:
        """Adopt a first attempt that is already in flight, instead of calling `next_step`.

        `epoch` is that of the cluster map with which the endpoint was chosen. Return the same plan,
        with `slow_after_s` reduced by the time that has passed.
        """
        self._endpoint, self._started_s, self._epoch = plan.endpoint, started_s, epoch
        self._attempts.adopt_timeout(plan.timeout_s)
        if plan.slow_after_s is None:
            return plan
        return plan._replace(
            slow_after_s=max(0.0, started_s + plan.slow_after_s - self._balancer.now())
        )

    def record_success(self) -> None:
        """Record that the last attempt succeeded."""
        assert self._endpoint is not None
        latency_s = self._balancer.now() - self._started_s
        self._balancer.record_success(
            self.destination, self._endpoint, latency_s, self._get_current_hedge_key()
        )

    def record_failure(self, error: errors.MailraftError) -> None:
        """Record that the last attempt failed, and raise the final error if no retry is allowed."""
        attempts, balancer = self._attempts, self._balancer
        assert self._endpoint is not None
        self._error = error
        self._has_response |= not isinstance(error, ConnectFailedError | LostError)
        address, remaining_s = self._endpoint.address, self.end_s - balancer.now()
        if self.destination.is_default_read and isinstance(error, errors.QuorumUnavailableError):
            balancer.record_survivor(self.destination.shard, self._endpoint)
        attempts.record_failure(
            address, error, remaining_s, lambda: balancer.choose(attempts) is not None
        )
        # A follower serves a default read without naming the leader, so one that is only slow
        # must not be forgotten. It is avoided for as long as it is suspect.
        if not (self.destination.is_default_read and isinstance(error, AttemptTimeoutError)):
            balancer.record_failure(self.destination.shard, address, error)
        if isinstance(error, errors.StaleRouteError):
            balancer.stale_routes += 1
            epoch = error.detail.epoch if isinstance(error.detail, error_pb2.StaleRoute) else 0
            self._map_is_stale = not epoch or epoch > balancer.table.epoch

    def plan_hedge(self) -> AttemptPlan | None:
        """Return a plan for sending a slow read to a second replica.

        Return None if no other replica is available or the hedging budget is exhausted.
        """
        balancer, attempts = self._balancer, self._attempts
        assert self._endpoint is not None
        endpoint = attempts.choose_hedge_endpoint(lambda: balancer.choose(attempts), self._endpoint)
        if endpoint is None or not balancer.hedging.budget.spend():
            return None
        return AttemptPlan(
            endpoint, attempts.next_timeout_s(max(0.0, self.end_s - balancer.now())), None
        )

    def _follow_account(self) -> None:
        """Direct the next attempts to the shard that has the account in the current map."""
        if self._get_account is None or self.destination.shard == CLUSTER:
            return
        account_id, attempts = self._get_account(), self._attempts
        shard = self._balancer.table.topology.find_shard(account_id)
        if account_id and shard != self.destination.shard:
            self.destination = attempts.destination = self.destination._replace(shard=shard)
            attempts.tried.clear()
            attempts.rounds = 0

    def _look_up_shard(self, remaining_s: float) -> Backoff | FetchMap | None:
        """Return a step that refreshes the map, if the request may name a new shard or replica."""
        if self._is_destination_known() or remaining_s <= 0:
            return None
        # The first refresh is skipped if another one has just been made.
        pause, fetch = Backoff(min(REFRESH_INTERVAL_S, remaining_s)), FetchMap(remaining_s)
        steps: tuple[Backoff | FetchMap, ...] = fetch, pause, fetch
        self._shard_lookups += 1
        return steps[self._shard_lookups - 1] if self._shard_lookups <= len(steps) else None

    def _is_destination_known(self) -> bool:
        destination = self.destination
        topology = self._balancer.table.topology
        if destination.shard == CLUSTER:
            return True
        if destination.shard not in topology.shards:
            return False
        if destination.target is not ReplicaTarget.EXACT:
            return True
        replicas = topology.shards[destination.shard].replicas
        return any(each.replica_id == destination.replica_id for each in replicas)

    def _compute_slow_after_s(self) -> float | None:
        return (
            None
            if self._stream
            else compute_slow_after_s(
                self._balancer, self.destination, self._get_current_hedge_key()
            )
        )

    def _get_current_hedge_key(self) -> Hashable:
        """Return the hedge key during the first attempt, and None afterwards: retries are not
        hedged.
        """
        return self.hedge_key if self._error is None else None


def compute_slow_after_s(
    balancer: Balancer, destination: Destination, hedge_key: Hashable
) -> float | None:
    """Return the time after which a new attempt counts as slow, or None if it never does."""
    if destination.target is ReplicaTarget.LEADER:
        return LEADER_SILENT_S
    return None if hedge_key is None else balancer.hedging.start_read(hedge_key)


def plan_first_attempt(
    balancer: Balancer, destination: Destination, remaining_s: float, hedge_key: Hashable
) -> AttemptPlan | None:
    """Return the first step that a new RoutedCall would take, without creating the call.

    Return None if the choice is not trivial: the leader is unknown, or a node has failed recently.
    """
    endpoint = balancer.choose_first(destination)
    if endpoint is None:
        return None
    timeout_s = remaining_s if remaining_s > 0 else 0.0
    if not destination.uses_full_deadline:
        timeout_s = min(
            timeout_s, compute_attempt_timeout_s(destination, balancer.retries, timeout_s)
        )
    # The generated constructor of a NamedTuple is a Python function, and this runs for every call.
    return tuple.__new__(
        AttemptPlan, (endpoint, timeout_s, compute_slow_after_s(balancer, destination, hedge_key))
    )
