"""The model of a shard's contents at every point of each of its histories."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from tests.sim.disasters.account_model import AccountModel, get_user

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

    def branch_after(self, moment: ShardMoment) -> None:
        history = self.histories[-1]
        self.histories.append(history[: history.index(moment) + 1])

    def has_had(self, name: str) -> bool:
        """Return whether an account or an alias has ever existed in the newest history."""
        return any(name in each.accounts for each in self.histories[-1])

    def iter_previous_history(self, moment: ShardMoment) -> Iterator[ShardMoment]:
        """Yield `moment` and all later states of the history before the last forced recovery."""
        history = self.histories[-2]
        yield from history[history.index(moment) :]

    def list_versions(self, account: str) -> list[AccountModel]:
        """Return every state that a user's account has had in the newest history."""
        return [
            contents
            for moment in self.histories[-1]
            for name, contents in moment.accounts.items()
            if get_user(name) == get_user(account)
        ]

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
