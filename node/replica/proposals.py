"""The queue of commands that wait for a place in the log. One entry takes many of them.

An entry is applied in one go, and all calls of the node wait meanwhile. So entries are bounded by
the messages that they touch, and small commands do not wait behind large ones of other accounts.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter, deque
from collections.abc import Set
from dataclasses import dataclass, field

from mailraft.node.common.interfaces import Proposal
from mailraft.node.common.timing import EntryTimes
from mailraft.node.replica.commands import accounts_of, messages_of
from mailraft.wire import errors

# Proposals that wait for the next entry; past it callers get OVERLOADED.
QUEUE_COMMANDS_MAX = 8_192
QUEUE_BYTES_MAX = 64 * 1024 * 1024
# One entry: what arrives during one flush, up to this (docs/consensus.md, order of a turn).
ENTRY_COMMANDS_MAX = 256
ENTRY_BYTES_MAX = 4 * 1024 * 1024
ENTRY_MESSAGES_MAX = 256  # or one larger command
# A command that touches more messages is a large one, and waits in a line of its own.
SMALL_MESSAGES_MAX = 16
# No more large commands are proposed while those touch so many messages that are not applied yet:
# whatever is proposed behind them waits for them.
OPEN_MESSAGES_MAX = 512
# While other accounts write too, one entry of large commands is open at a time, and it is smaller.
SHARED_MESSAGES_MAX = 128
SHARED_S = 1.0  # others write, if one of them did so lately
# A command that touches so many messages of one account is bulk work. While other accounts write
# too, a pause follows it, so that most of their commands find no bulk entry ahead of them.
BULK_MESSAGES_MIN = 100
PAUSE_RATIO = 3.0  # to the time from its proposal until it was applied
PAUSE_MAX_S = 0.25


@dataclass(frozen=True, slots=True)
class Committed:
    """A command's answer, and where in the log it stands."""

    reply: object
    index: int
    times: EntryTimes = field(default_factory=EntryTimes)


@dataclass(slots=True, weakref_slot=True, eq=False)
class Waiting:
    """A command, who waits for its answer, and since when."""

    proposal: Proposal
    since_s: float
    callers: list[asyncio.Future[Committed]] = field(default_factory=list)
    on_own_disk: asyncio.Future[bool] | None = None  # whoever waits for no more than that
    trace: str = ""  # a traceparent, where its call is traced
    messages: int = 1  # that it touches at most
    # Of a large one: how many small commands were put before it, and whose mail it changes.
    behind: int = 0
    accounts: Set[str] = frozenset()
    settled: bool = False  # what became of it is known

    def join(self) -> asyncio.Future[Committed]:
        """One caller more: the first, or one that repeats the request."""
        done: asyncio.Future[Committed] = asyncio.get_running_loop().create_future()
        self.callers.append(done)
        return done

    @property
    def given_up(self) -> bool:
        """Nobody waits for it any more."""
        return all(done.done() for done in self.callers)

    @property
    def is_bulk(self) -> bool:
        """Not a delivery to many: the commands of all its accounts would wait out its pause."""
        return self.messages >= BULK_MESSAGES_MIN and len(self.accounts) <= 1

    def answer(self, committed: Committed) -> None:
        self.settled = True
        for done in self.callers:
            if not done.done():
                done.set_result(committed)

    def fail(self, error: errors.MailraftError) -> None:
        self.settled = True
        for done in self.callers:
            if not done.done():
                done.set_exception(error)


@dataclass(frozen=True, slots=True)
class Placed:
    """Commands that have a place in the log together, as one entry."""

    term: int
    token: int
    waiters: list[Waiting]
    times: EntryTimes


class ProposalQueue:
    """Bounded. First in, first out, but for small commands: they pass large ones, unless those are
    of the same account.
    """

    def __init__(self) -> None:
        self._small: deque[Waiting] = deque()
        self._large: deque[Waiting] = deque()
        self._large_accounts: Counter[str] = Counter()  # and how many commands wait for each
        self._open: deque[Waiting] = deque()  # large ones that were taken
        self._put = self._taken = 0  # small ones, ever
        self._large_is_next = False
        self._bytes = 0
        self._shared_s = -math.inf  # when a small command last met large ones of other accounts
        self._bulk_s: float | None = None  # when the bulk entry that is open was taken
        self._pause_ends_s = -math.inf

    def __len__(self) -> int:
        return len(self._small) + len(self._large)

    def put(self, waiting: Waiting) -> bool:
        """False: there is no room."""
        size_bytes, command = waiting.proposal.size_bytes, waiting.proposal.command
        if len(self) >= QUEUE_COMMANDS_MAX or self._bytes + size_bytes > QUEUE_BYTES_MAX:
            return False
        self._bytes += size_bytes
        waiting.messages = messages_of(command)
        is_large = waiting.messages > SMALL_MESSAGES_MAX
        meets_large = bool(self._large or self._open)
        accounts = accounts_of(command) if is_large or meets_large else frozenset[str]()
        if is_large or not self._large_accounts.keys().isdisjoint(accounts):
            waiting.behind, waiting.accounts = self._put, accounts
            self._large.append(waiting)
            self._large_accounts.update(accounts)
        else:
            self._put += 1
            self._small.append(waiting)
            if meets_large and all(each.accounts.isdisjoint(accounts) for each in self._open):
                self._shared_s = waiting.since_s
        return True

    def take(self, now_s: float) -> list[Waiting]:
        """As many as one entry takes: small and large ones in turn."""
        self.close_settled(now_s)
        if (self._large_is_next or not self._small) and self._may_open(now_s):
            self._large_is_next = False
            shared = self._is_shared(now_s)
            taken = self._take(self._large, SHARED_MESSAGES_MAX if shared else ENTRY_MESSAGES_MAX)
            self._open.extend(taken)
            if shared and any(each.is_bulk for each in taken):
                self._bulk_s = now_s
            return taken
        self._large_is_next = True
        return self._take(self._small, ENTRY_MESSAGES_MAX)

    def close_settled(self, now_s: float) -> None:
        """Forget large commands that are answered. The pause behind bulk work begins here."""
        while self._open and self._open[0].settled:
            self._open.popleft()
        if not self._open and self._bulk_s is not None:
            self._pause_ends_s = now_s + min(PAUSE_RATIO * (now_s - self._bulk_s), PAUSE_MAX_S)
            self._bulk_s = None

    def _is_shared(self, now_s: float) -> bool:
        return now_s - self._shared_s < SHARED_S

    def _may_open(self, now_s: float) -> bool:
        return (
            bool(self._large)
            and not (self._open and self._is_shared(now_s))
            and self._bulk_s is None
            and now_s >= self._pause_ends_s
            and self._large[0].behind <= self._taken
            and sum(waiting.messages for waiting in self._open) < OPEN_MESSAGES_MAX
        )

    def _take(self, line: deque[Waiting], messages_max: int) -> list[Waiting]:
        taken: list[Waiting] = []
        size_bytes = messages = 0
        while line and len(taken) < ENTRY_COMMANDS_MAX and line[0].behind <= self._taken:
            size_bytes += line[0].proposal.size_bytes
            messages += line[0].messages
            if taken and (size_bytes > ENTRY_BYTES_MAX or messages > messages_max):
                break
            waiting = line.popleft()
            self._bytes -= waiting.proposal.size_bytes
            if line is self._small:
                self._taken += 1
            else:
                self._leave(waiting.accounts)
            if waiting.given_up:  # never proposed, nothing to undo
                waiting.settled = True
            else:
                taken.append(waiting)
        return taken

    def _leave(self, accounts: Set[str]) -> None:
        for account in accounts:
            self._large_accounts[account] -= 1
            if not self._large_accounts[account]:
                del self._large_accounts[account]

    def fail_all(self, error: errors.MailraftError) -> None:
        for waiting in (*self._small, *self._large):
            waiting.fail(error)
        for line in (self._small, self._large, self._open):
            line.clear()
        self._large_accounts.clear()
        self._bytes, self._taken, self._bulk_s = 0, self._put, None
