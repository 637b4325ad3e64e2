"""Follows the log of a shard, and checks the effect of each entry when it is first applied.

A client's call must change the accounts exactly as requested, or not at all. The writes of a
restore or a rename are checked after that operation has finished.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple

from tests.sim.disasters.account_model import (
    AccountReading,
    LiveShard,
    MessageFactory,
    list_accounts,
    read_aliases,
    read_shard_clock,
)
from tests.sim.disasters.cluster import ClusterObserver
from tests.sim.disasters.nodes import GROUP, SimulatedNode
from tests.sim.disasters.timeline import Accounts, ShardMoment, ShardTimeline
from tests.sim.disasters.violations import GuaranteeViolation, ViolationKind

from mailraft.internal.v1 import command_pb2
from mailraft.node.common.interfaces import Entry, EntryKind

# This returns the expected accounts, given the earlier ones and the shard clock. It is idempotent.
ExpectedChange = Callable[[Accounts, int], Accounts]
LogEnd = tuple[int, int]  # The term and the index of the last entry.


@dataclass(slots=True)
class ClientCall:
    """A client's call. `applied_index` is that of the first entry after which it shows."""

    change: ExpectedChange
    applied_index: int = 0


class _LoggedEntry(NamedTuple):
    previous_term: int
    commands: Sequence[command_pb2.Command]


class ShardModel(ClusterObserver):
    """The states that a shard has had, and the identifiers that its clients have seen."""

    def __init__(self) -> None:
        self.message_factory = MessageFactory()
        self.timeline = ShardTimeline()
        self.readings: dict[str, AccountReading] = {}  # These are from the newest state.
        self.calls: dict[bytes, ClientCall] = {}  # The keys are request IDs.
        self.forced_log_end: LogEnd = 0, 0  # The next forced recovery continues from this log.
        # A lost and a surviving attempt of one call have created each of these with different IDs.
        self.twin_mailboxes: set[str] = set()
        self._is_open: Callable[[str], bool] | None = None
        self._log: dict[LogEnd, _LoggedEntry] = {}  # This has the entries of all leaders.
        self._names: dict[tuple[Any, ...], object] = {}

    @contextmanager
    def allow_changes(self, is_open: Callable[[str], bool]) -> Iterator[None]:
        """Accept any change to the accounts and aliases for whose names a function is true."""
        self._is_open = is_open
        try:
            yield
        finally:
            self._is_open = None

    def record_twins(self, lost: Mapping[str, AccountReading]) -> None:
        """Record the mailboxes that had another ID before a forced recovery."""
        for account in lost.keys() & self.readings.keys():
            for mailbox, number in self.readings[account].mailboxes.items():
                if lost[account].mailboxes.get(mailbox, number) != number:
                    self.twin_mailboxes.add(mailbox)

    # ---- the log ---------------------------------------------------------------------------------

    def on_appended(self, node: SimulatedNode, entries: Sequence[Entry]) -> None:
        for entry in entries:
            if (entry.term, entry.index) not in self._log:
                logged = _LoggedEntry(node.term_at(entry.index - 1), _parse_commands(entry))
                self._log[entry.term, entry.index] = logged

    def split_log(self, end: LogEnd) -> tuple[ShardMoment, list[command_pb2.Command]]:
        """Return the last known state that a log contains, and its commands after that state."""
        history = self.timeline.histories[-1]
        moments = {(each.term, each.index): each for each in history}
        commands: list[command_pb2.Command] = []
        while end not in moments and end in self._log:
            commands[:0] = self._log[end].commands
            end = self._log[end].previous_term, end[1] - 1
        return moments.get(end, history[0]), commands

    def on_applied(self, node: SimulatedNode, entry: Entry) -> None:
        before = self.timeline.now
        if entry.kind is not EntryKind.COMMAND or entry.index <= before.index:
            return
        commands = self._log[entry.term, entry.index].commands
        live = LiveShard(node.store, GROUP)
        # Reading the accounts is slow, and the next other entry would reveal a change to them.
        is_invisible = all(
            each.WhichOneof("action") in ("cold", "adjust_clock") for each in commands
        )
        actual = before.accounts if is_invisible else self._read_accounts(live)
        clock_ms = read_shard_clock(live.view)
        self.timeline.add(ShardMoment(entry.index, clock_ms, actual, entry.term))
        possible = [before.accounts]
        for call, time_ms in self._iter_new_calls(before, commands):
            possible += [call.change(each, time_ms) for each in possible]
            if call.change(actual, time_ms) == actual:
                call.applied_index = entry.index
        if self._select_checked(actual) not in map(self._select_checked, possible):
            raise GuaranteeViolation.from_difference(
                ViolationKind.WRONG_EFFECT, possible[-1], actual
            )

    def on_forced(self, node: SimulatedNode) -> None:
        """Check that each call in the replica's log is applied, or is in the new log."""
        index, term, _ = node.store.applied(GROUP)
        end = self.forced_log_end
        moved = []
        # The successor of a deposed leader may have committed the entries that were moved.
        for number in range(node.log_end[1], index, -1):
            assert self._log[term, number].commands == self._log[end].commands
            moved += self._log[end].commands
            end = self._log[end].previous_term, end[1] - 1
        surviving, commands = self.split_log(end)
        for command in moved:
            call = self.calls.get(command.request_id)
            if call is not None and call.applied_index > surviving.index:
                call.applied_index = 0  # Only the lost history has applied it.
        self.timeline.branch_after(surviving)
        expected = surviving.accounts
        for call, time_ms in self._iter_new_calls(surviving, commands):
            expected = call.change(expected, time_ms)
        live = LiveShard(node.store, GROUP)
        actual = self._read_accounts(live)
        if actual != expected:
            raise GuaranteeViolation.from_difference(ViolationKind.LOST, expected, actual)
        self.timeline.add(ShardMoment(index, read_shard_clock(live.view), actual, term))

    def _iter_new_calls(
        self, before: ShardMoment, commands: Sequence[command_pb2.Command]
    ) -> Iterator[tuple[ClientCall, int]]:
        """Yield each call that is not a retry, with the shard clock at which it is applied."""
        clock_ms = before.clock_ms
        seen = set()
        for command in commands:
            clock_ms = max(clock_ms, command.time_ms)
            call = self.calls.get(command.request_id)
            if call is None or command.request_id in seen:
                continue
            seen.add(command.request_id)
            if not 0 < call.applied_index <= before.index:
                yield call, clock_ms

    def _select_checked(self, accounts: Accounts) -> Accounts:
        if self._is_open is None:
            return accounts
        return {name: each for name, each in accounts.items() if not self._is_open(name)}

    # ---- the state -------------------------------------------------------------------------------

    def _read_accounts(self, live: LiveShard) -> Accounts:
        """Read all accounts as a client would, and record their identifiers."""
        read = self.message_factory.read_account
        self.readings = {name: read(live, name, bodies=False) for name in list_accounts(live)}
        for reading in self.readings.values():
            self.remember(reading)
        return {name: each.contents for name, each in self.readings.items()} | read_aliases(live)

    def remember(self, reading: AccountReading) -> None:
        """Record an account's identifiers, and fail if one now identifies a different object."""
        for name, meant in reading.names.items():
            known = self._names.setdefault(name, meant)
            if known != meant:
                raise GuaranteeViolation(
                    ViolationKind.ID_REUSED, f"{name} identified {known} and now identifies {meant}"
                )


def _parse_commands(entry: Entry) -> Sequence[command_pb2.Command]:
    if entry.kind is not EntryKind.COMMAND:
        return ()
    return command_pb2.CommandBatch.FromString(entry.payload).commands
