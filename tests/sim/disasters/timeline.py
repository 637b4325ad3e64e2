"""The model of a shard's contents at every point of each of its histories."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from tests.sim.disasters.account_model import AccountModel

Accounts = Mapping[str, AccountModel]


@dataclass(frozen=True, slots=True, eq=False)
class ShardMoment:
    """The state of a shard after one entry was applied. `clock_ms` is the shard clock."""

    index: int
    clock_ms: int
    accounts: Accounts
    term: int = 0


class ShardTimeline:
    """All states of a shard. A forced recovery may discard a tail and start a new history."""

    def __init__(self) -> None:
        self.histories: list[list[ShardMoment]] = [[ShardMoment(0, 0, {})]]

    @property
    def now(self) -> ShardMoment:
        return self.histories[-1][-1]

    def add(self, moment: ShardMoment) -> None:
        self.histories[-1].append(moment)

    def get_at_log_end(self, term: int, index: int) -> ShardMoment:
        """Return the last state of the newest history that a log with this end contains.

        The log of a deposed leader lacks the entries of later terms, whatever their indexes.
        """
        return [e for e in self.histories[-1] if e.index <= index and e.term <= term][-1]

    def branch_after(self, moment: ShardMoment) -> None:
        history = self.histories[-1]
        self.histories.append(history[: history.index(moment) + 1])

    def is_in_newest_history(self, moment: ShardMoment) -> bool:
        """Return whether a state arose after the last forced recovery, if there was any."""
        forced = len(self.histories[-2]) if len(self.histories) > 1 else 0
        return moment in self.histories[-1] and (not forced or moment not in self.histories[-2])

    def iter_previous_history(self, moment: ShardMoment) -> Iterator[ShardMoment]:
        """Yield `moment` and all later states of the history before the last forced recovery."""
        history = self.histories[-2]
        yield from history[history.index(moment) :]

    def collect_all_messages(self, account: str) -> set[int]:
        """Return the numbers of all messages that the account ever had in the newest history."""
        contents = [each.accounts.get(account) for each in self.histories[-1]]
        return {number for each in contents if each is not None for number in each.messages}

    def since(self, moment: ShardMoment) -> Iterator[ShardMoment]:
        """Yield `moment` and all later states of every history that contains it."""
        for history in self.histories:
            if moment in history:
                yield from history[history.index(moment) :]

    def get_states_at(self, time_ms: int) -> list[ShardMoment]:
        """Return the state of each history at the given time."""
        return [
            [each for each in history if each.clock_ms <= time_ms][-1] for history in self.histories
        ]
