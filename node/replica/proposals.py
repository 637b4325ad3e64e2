"""The queue of commands that wait to be appended to the log, many per entry.

An entry is applied without interruption, and all RPCs on the node wait in the meantime. The number
of messages that one entry affects is therefore limited, and small commands do not queue behind
large commands of other accounts.

A committed command is acknowledged only after it is applied. Earlier responses would lower the
throughput, because the callers' next commands would arrive in more and smaller entries.

A large append or change cannot be split into smaller steps, because the API guarantees that it is
atomic.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter, deque
from collections.abc import Callable, Set
from dataclasses import dataclass, field

from mailraft.node.common.interfaces import Proposal, View
from mailraft.node.common.timing import EntryTimes
from mailraft.node.replica.commands import affected_accounts, count_document_bytes, count_messages
from mailraft.wire import errors
from mailraft.wire.memory import process_budget

# The limits on commands that wait for an entry. Further callers receive OVERLOADED.
QUEUE_COMMANDS_MAX = 8_192
QUEUE_BYTES_MAX = 64 * 1024 * 1024
# One entry batches the commands that arrive during one flush, up to these limits (see
# node/runtime/loop.py).
ENTRY_COMMANDS_MAX = 256
ENTRY_BYTES_MAX = 4 * 1024 * 1024
ENTRY_MESSAGES_MAX = 256  # A single larger command gets an entry of its own.
# A command that affects more messages than this is large, and waits in a separate queue.
SMALL_MESSAGES_MAX = 16
# No further large command is proposed while the unapplied ones affect this many messages, because
# every later command has to wait for them.
IN_FLIGHT_MESSAGES_MAX = 512
# While other accounts are also writing, only one entry of large commands is in flight at a time,
# and it is limited to this many messages.
SHARED_MESSAGES_MAX = 128
SHARED_S = 1.0  # Other accounts count as writing for this long after their last write.
# A command that affects this many messages of one account is bulk work. While other accounts are
# writing, a pause follows it, so that most of their commands do not queue behind a bulk entry.
BULK_MESSAGES_MIN = 100
PAUSE_RATIO = 3.0  # The pause, as a multiple of the time from proposing the entry to applying it.
PAUSE_MAX_S = 0.25


@dataclass(frozen=True, slots=True)
class CommitResult:
    """The reply to a committed command, with the index and the stage times of its log entry."""

    reply: object
    index: int
    times: EntryTimes = field(default_factory=EntryTimes)


OutcomeListener = Callable[[CommitResult | errors.MailraftError], None]
# This receives each command that a leader is about to queue, and the state before that command.
CommandObserver = Callable[[object, View], OutcomeListener | None]


@dataclass(slots=True, weakref_slot=True, eq=False)
class PendingCommand:
    """A proposed command, the callers that wait for its reply, and its arrival time."""

    proposal: Proposal
    since_s: float
    callers: list[asyncio.Future[CommitResult]] = field(default_factory=list)
    # Set for a caller that waits only until the entry is on the leader's disk.
    on_local_disk: asyncio.Future[bool] | None = None
    trace: str = ""  # The W3C traceparent, if the call is traced.
    messages: int = 1  # The maximum number of messages that the command affects.
    size_bytes: int = 0  # The estimated size of the command in a log entry, with its bodies.
    # For a large command: the number of small commands enqueued before it, and the accounts that it
    # modifies.
    small_commands_before: int = 0
    accounts: Set[str] = frozenset()
    settled: bool = False  # Whether the command's outcome is known.
    # This learns the outcome even if no caller waits for it any more.
    on_outcome: OutcomeListener | None = None

    def join(self) -> asyncio.Future[CommitResult]:
        """Register a caller, either the original one or a retry, and return its future."""
        future: asyncio.Future[CommitResult] = asyncio.get_running_loop().create_future()
        self.callers.append(future)
        return future

    @property
    def is_abandoned(self) -> bool:
        """Whether every caller has stopped waiting for this command."""
        return all(future.done() for future in self.callers)

    @property
    def is_bulk(self) -> bool:
        """Whether this command affects many messages of a single account.

        A delivery to many recipients is not bulk work, because the commands of all its accounts
        would have to wait for the pause.
        """
        return self.messages >= BULK_MESSAGES_MIN and len(self.accounts) <= 1

    def resolve(self, committed: CommitResult) -> None:
        if self.on_outcome is not None and not self.settled:
            self.on_outcome(committed)
        self.settled = True
        for future in self.callers:
            if not future.done():
                future.set_result(committed)

    def fail(self, error: errors.MailraftError) -> None:
        if self.on_outcome is not None and not self.settled:
            self.on_outcome(error)
        self.settled = True
        for future in self.callers:
            if not future.done():
                future.set_exception(error)


@dataclass(frozen=True, slots=True)
class AppendedEntry:
    """The commands that were appended to the log together as one entry."""

    term: int
    token: int
    waiters: list[PendingCommand]
    times: EntryTimes


class ProposalQueue:
    """A bounded queue of commands that wait to be appended to the log.

    The order is first in, first out, except that a small command overtakes large commands of other
    accounts.
    """

    def __init__(self) -> None:
        self._small: deque[PendingCommand] = deque()
        self._large: deque[PendingCommand] = deque()
        # The number of commands in the large queue, by account.
        self._large_accounts: Counter[str] = Counter()
        # The large commands that are proposed but not yet settled.
        self._large_in_flight: deque[PendingCommand] = deque()
        self._small_enqueued = self._small_dequeued = (
            0  # The total numbers of small commands enqueued and dequeued.
        )
        self._large_is_next = False
        self._bytes = 0
        # The last time that a small command competed with large commands of other accounts.
        self._shared_s = -math.inf
        # The time at which the bulk entry in flight was dequeued.
        self._bulk_s: float | None = None
        self._pause_ends_s = -math.inf
        process_budget.register("raft_proposals", self, lambda self: self._bytes)

    def __len__(self) -> int:
        return len(self._small) + len(self._large)

    def put(self, pending: PendingCommand) -> bool:
        """Enqueue a command, or return False if the queue is full."""
        command = pending.proposal.command
        size_bytes = pending.proposal.size_bytes + count_document_bytes(command)
        if len(self) >= QUEUE_COMMANDS_MAX or self._bytes + size_bytes > QUEUE_BYTES_MAX:
            return False
        self._bytes += size_bytes
        pending.size_bytes, pending.messages = size_bytes, count_messages(command)
        is_large = pending.messages > SMALL_MESSAGES_MAX
        meets_large = bool(self._large or self._large_in_flight)
        accounts = affected_accounts(command) if is_large or meets_large else frozenset[str]()
        if is_large or not self._large_accounts.keys().isdisjoint(accounts):
            pending.small_commands_before, pending.accounts = self._small_enqueued, accounts
            self._large.append(pending)
            self._large_accounts.update(accounts)
        else:
            self._small_enqueued += 1
            self._small.append(pending)
            if meets_large and all(
                each.accounts.isdisjoint(accounts) for each in self._large_in_flight
            ):
                self._shared_s = pending.since_s
        return True

    def take(self, now_s: float) -> list[PendingCommand]:
        """Dequeue the commands for one log entry, alternating between small and large ones."""
        self.close_settled(now_s)
        if (self._large_is_next or not self._small) and self._may_propose_large(now_s):
            self._large_is_next = False
            shared = self._is_shared(now_s)
            taken = self._take(self._large, SHARED_MESSAGES_MAX if shared else ENTRY_MESSAGES_MAX)
            self._large_in_flight.extend(taken)
            if shared and any(each.is_bulk for each in taken):
                self._bulk_s = now_s
            return taken
        self._large_is_next = True
        return self._take(self._small, ENTRY_MESSAGES_MAX)

    def close_settled(self, now_s: float) -> None:
        """Drop the large commands that have completed, and start the pause after bulk work."""
        while self._large_in_flight and self._large_in_flight[0].settled:
            self._large_in_flight.popleft()
        if not self._large_in_flight and self._bulk_s is not None:
            self._pause_ends_s = now_s + min(PAUSE_RATIO * (now_s - self._bulk_s), PAUSE_MAX_S)
            self._bulk_s = None

    def _is_shared(self, now_s: float) -> bool:
        return now_s - self._shared_s < SHARED_S

    def _may_propose_large(self, now_s: float) -> bool:
        return (
            bool(self._large)
            and not (self._large_in_flight and self._is_shared(now_s))
            and self._bulk_s is None
            and now_s >= self._pause_ends_s
            and self._large[0].small_commands_before <= self._small_dequeued
            and sum(pending.messages for pending in self._large_in_flight) < IN_FLIGHT_MESSAGES_MAX
        )

    def _take(self, queue: deque[PendingCommand], messages_max: int) -> list[PendingCommand]:
        taken: list[PendingCommand] = []
        size_bytes = messages = 0
        while (
            queue
            and len(taken) < ENTRY_COMMANDS_MAX
            and queue[0].small_commands_before <= self._small_dequeued
        ):
            size_bytes += queue[0].size_bytes
            messages += queue[0].messages
            if taken and (size_bytes > ENTRY_BYTES_MAX or messages > messages_max):
                break
            pending = queue.popleft()
            self._bytes -= pending.size_bytes
            if queue is self._small:
                self._small_dequeued += 1
            else:
                self._release_accounts(pending.accounts)
            if pending.is_abandoned:  # The command was never proposed, so there is nothing to undo.
                pending.settled = True
            else:
                taken.append(pending)
        return taken

    def _release_accounts(self, accounts: Set[str]) -> None:
        for account in accounts:
            self._large_accounts[account] -= 1
            if not self._large_accounts[account]:
                del self._large_accounts[account]

    def fail_all(self, error: errors.MailraftError) -> None:
        for pending in (*self._small, *self._large):
            pending.fail(error)
        for queue in (self._small, self._large, self._large_in_flight):
            queue.clear()
        self._large_accounts.clear()
        self._bytes, self._small_dequeued, self._bulk_s = 0, self._small_enqueued, None
