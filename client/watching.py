"""The state that lets a watch resume on a new stream: account states, or a cursor."""

from __future__ import annotations

import logging
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager

from mailraft.router.core.watch import STALE_REASONS
from mailraft.v1 import change_pb2, common_pb2, feed_pb2
from mailraft.wire import errors

log = logging.getLogger(__name__)

PAUSE_FIRST_S = 0.1
PAUSE_MAX_S = 5.0
# Together with the wait for a heartbeat, this stays within the ten seconds for reporting an outage.
FEED_RESUME_TIMEOUT_S = 3.0


class WatchList:
    """A thread-safe set of accounts for one watch, which can be changed while the watch runs."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._changes: dict[str, str | None] = {}  # The value is a start state, or None to remove.
        self._wake: Callable[[], object] | None = None
        self._interrupted: set[str] = set()

    @property
    def interrupted(self) -> frozenset[str]:
        """The accounts whose subscription has failed, and has not been resumed yet."""
        return frozenset(self._interrupted)

    def add(self, account_id: str, since_state: str = "") -> None:
        """Start watching an account from `since_state`, or from now.

        A watched account is unaffected.
        """
        self._change(account_id, since_state)

    def remove(self, account_id: str) -> None:
        """Stop watching an account. Events that are already in transit may still arrive."""
        self._change(account_id, None)

    def _change(self, account_id: str, state: str | None) -> None:
        with self._lock:
            self._changes[account_id] = state
        self._notify()

    def _notify(self) -> None:
        with self._lock:
            if self._wake is not None:
                self._wake()

    def _take_changes(self) -> Mapping[str, str | None]:
        with self._lock:
            changes, self._changes = self._changes, {}
        return changes


class _StreamBackoff:
    """The exponential backoff between the reconnections of one watch for changes."""

    def __init__(self) -> None:
        self._failures = 0

    def record_failure(self, error: errors.MailraftError) -> None:
        """Record that a stream has failed, and raise the error again if it is permanent."""
        temporary = errors.UnavailableError | errors.OverloadedError | errors.DeadlineExceededError
        if not isinstance(error, temporary):
            raise error
        self._failures += 1

    def compute_pause_s(self) -> float:
        """Return the pause before the next stream, which grows with each consecutive failure."""
        if not self._failures:
            return 0.0
        return min(PAUSE_MAX_S, PAUSE_FIRST_S * (1 << min(self._failures - 1, 10)))


class ShardWatchProgress(_StreamBackoff):
    """The progress of a shard watch, which is the cursor at which its next stream starts."""

    def __init__(self, shard: int, cursor: str, *, include_documents: bool = False) -> None:
        super().__init__()
        self._shard, self._cursor, self._include_documents = shard, cursor, include_documents

    def build_request(self) -> change_pb2.WatchShardRequest:
        """Return the request that opens a new stream at the current cursor."""
        return change_pb2.WatchShardRequest(
            shard=self._shard, cursor=self._cursor, include_documents=self._include_documents
        )

    def process(self, response: change_pb2.WatchShardResponse) -> None:
        """Advance the cursor to that of a response that is passed to the caller."""
        self._cursor = response.cursor
        self._failures = 0

    def record_end(self) -> None:
        """Record that a stream ended without an error, which also increases the backoff."""
        self._failures += 1


class FeedProgress(_StreamBackoff):
    """The progress of the cluster's feed, which is the request that opens its next stream."""

    def __init__(self, request: feed_pb2.WatchFeedRequest) -> None:
        super().__init__()
        self.request = request
        self.has_failed_to_resume = False
        self._is_open = False
        self._is_delay_reported = False

    @property
    def start_timeout_s(self) -> float | None:
        """The longest wait for the first response of the next stream, or None for its deadline.

        Once the caller knows of the delay, a stream gets enough time to try every node.
        """
        if self._is_delay_reported or not self.request.cursor:
            return None
        return FEED_RESUME_TIMEOUT_S

    def process(self, response: feed_pb2.WatchFeedResponse) -> None:
        """Advance the cursor to that of a response that is passed to the caller."""
        self.request.cursor = response.cursor
        self._is_open = True
        self._is_delay_reported = response.delayed
        self._failures = 0
        # A caller that was written before 1.0.0 does not read this field.
        if self.request.filter.account_ids or self.request.filter.domains:
            for deletion in response.account_deletions:
                log.warning(
                    "%s was renamed or deleted; only the events of submissions follow a renamed "
                    "account, and new mail is reported only if the filter matches its new name",
                    deletion.account_id,
                )

    def record_failure(self, error: errors.MailraftError) -> None:
        if not self.request.cursor:  # A later start would silently omit the changes until then.
            raise error
        super().record_failure(error)
        self.has_failed_to_resume = not self._is_open
        self._is_delay_reported |= self.has_failed_to_resume
        self._is_open = False

    def record_end(self) -> None:
        """Record that a stream ended without an error, which also increases the backoff."""
        self.record_failure(errors.ShuttingDownError("the server has ended the feed"))


class AccountWatchProgress(_StreamBackoff):
    """The progress of an account watch, which filters events and resubscribes after a failure."""

    def __init__(
        self,
        accounts: Iterable[str] | Mapping[str, str] | WatchList,
        types: Sequence[common_pb2.ObjectType.ValueType],
        principal: common_pb2.Principal | None = None,
    ) -> None:
        super().__init__()
        if isinstance(accounts, str):
            raise TypeError("`accounts` must be a list of accounts, not a single string")
        self._list, self._fixed = WatchList(), True
        if isinstance(accounts, WatchList):
            self._list, self._fixed, accounts = accounts, False, ()
        initial_states = accounts if isinstance(accounts, Mapping) else dict.fromkeys(accounts, "")
        # The value is the last delivered state.
        self.accounts: dict[str, str] = dict(initial_states)
        self.broken = False
        self._types, self._principal = types, principal
        self._started: set[str] = set()  # These accounts have had their `subscribed` event.
        self._leaving: Counter[str] = Counter()  # These unsubscribes are not confirmed yet.
        self._accepted: set[str] = set()  # A node has accepted the latest subscription of these.
        self._renewals: set[str] = set()  # These must be subscribed again on the current stream.

    @property
    def is_finished(self) -> bool:
        """Whether the watch has a fixed set of accounts and all their subscriptions have ended."""
        return self._fixed and not self.accounts

    def build_initial_requests(self) -> list[change_pb2.WatchRequest]:
        """Return the requests that subscribe to all watched accounts on a new stream."""
        self.broken = False
        self.poll_requests()
        self._leaving.clear()
        self._accepted.clear()
        return [self._build_subscription(each) for each in self.accounts]

    def poll_requests(self) -> list[change_pb2.WatchRequest]:
        """Apply pending changes of the WatchList, and return the requests for the current
        stream.
        """
        new_requests = [
            self._build_subscription(each) for each in self._renewals & self.accounts.keys()
        ]
        self._renewals.clear()
        for account_id, state in self._list._take_changes().items():
            if state is not None and account_id not in self.accounts:
                self.accounts[account_id] = state
                self._started.discard(account_id)
                new_requests.append(self._build_subscription(account_id))
            elif state is None and account_id in self.accounts:
                del self.accounts[account_id]
                self._started.discard(account_id)
                self._accepted.discard(account_id)
                self._list._interrupted.discard(account_id)
                self._leaving[account_id] += 1
                leave = change_pb2.WatchUnsubscribe()
                new_requests.append(
                    change_pb2.WatchRequest(account_id=account_id, unsubscribe=leave)
                )
        return new_requests

    @contextmanager
    def notify_on_change(self, wake: Callable[[], object]) -> Iterator[None]:
        """Return a context in which `wake` is called, from any thread, when the WatchList
        changes.
        """
        self._list._wake = wake
        try:
            yield
        finally:
            with self._list._lock:
                self._list._wake = None

    def _build_subscription(self, account_id: str) -> change_pb2.WatchRequest:
        subscribe = change_pb2.WatchSubscribe(
            since_state=self.accounts[account_id], types=self._types, principal=self._principal
        )
        return change_pb2.WatchRequest(account_id=account_id, subscribe=subscribe)

    def process(self, response: change_pb2.WatchResponse) -> bool:
        """Update the progress with an event, and return True if the caller should receive the
        event.
        """
        account_id = response.account_id
        if account_id in self._leaving:  # The event belongs to the old subscription.
            self._leaving[account_id] -= response.HasField("end") and not response.end.code
            if not self._leaving[account_id]:
                del self._leaving[account_id]
            return False
        match response.WhichOneof("event"):
            case "change":
                if account_id not in self.accounts:
                    return False
                self.accounts[account_id] = response.change.state
                is_resubscription = response.change.subscribed and account_id in self._started
                self._started.add(account_id)
                self._accepted.add(account_id)
                self._list._interrupted.discard(account_id)
                if not response.change.subscribed:
                    self._failures = 0
                return not is_resubscription
            case "end":
                end = response.end
                was_accepted = account_id in self._accepted
                self._accepted.discard(account_id)
                if was_accepted and end.reason in STALE_REASONS:
                    # One stale replica must not interrupt the accounts of other shards.
                    self._renewals.add(account_id)
                    self._list._interrupted.add(account_id)
                    self._list._notify()
                    return False
                error = errors.by_reason(end.reason, end.message, code=end.code)
                if error.retryable or isinstance(error, errors.UnavailableError):
                    self.broken = True
                    self._failures += 1
                    return False
                self._started.discard(account_id)
                self._list._interrupted.discard(account_id)
                return self.accounts.pop(account_id, None) is not None
            case _:
                self._failures = 0
                return False

    def record_end(self) -> None:
        """Record that a stream ended without an error, which also increases the backoff."""
        self._failures += not self.broken
        self._list._interrupted = set(self.accounts)

    def record_failure(self, error: errors.MailraftError) -> None:
        self._list._interrupted = set(self.accounts)
        super().record_failure(error)
