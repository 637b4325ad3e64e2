"""The model: what was there at each moment, on each history that a shard had."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from tests.sim.disasters.pictures import Picture

Accounts = Mapping[str, Picture]


@dataclass(frozen=True, slots=True, eq=False)
class Moment:
    """A shard once an entry was applied. clock_ms: its own clock."""

    index: int
    clock_ms: int
    accounts: Accounts


class Past:
    """A forced recovery may give up the end of a history: then another one begins there."""

    def __init__(self) -> None:
        self.histories: list[list[Moment]] = [[Moment(0, 0, {})]]

    @property
    def now(self) -> Moment:
        return self.histories[-1][-1]

    def add(self, moment: Moment) -> None:
        self.histories[-1].append(moment)

    def upto(self, index: int) -> Moment:
        """What the newest history had at an index."""
        return [each for each in self.histories[-1] if each.index <= index][-1]

    def give_up_behind(self, moment: Moment) -> None:
        history = self.histories[-1]
        self.histories.append(history[: history.index(moment) + 1])

    def is_of_newest(self, moment: Moment) -> bool:
        """Whether it was there since the shard was forced last, or that never was."""
        forced = len(self.histories[-2]) if len(self.histories) > 1 else 0
        return moment in self.histories[-1] and (not forced or moment not in self.histories[-2])

    def given_up(self, moment: Moment) -> Iterator[Moment]:
        """It, and whatever followed it in the history before this one."""
        history = self.histories[-2]
        yield from history[history.index(moment) :]

    def ever_had(self, account: str) -> set[int]:
        """Mails that the newest history had at any time."""
        pictures = [each.accounts.get(account) for each in self.histories[-1]]
        return {number for each in pictures if each is not None for number in each.mails}

    def since(self, moment: Moment) -> Iterator[Moment]:
        """It, and whatever followed it."""
        for history in self.histories:
            if moment in history:
                yield from history[history.index(moment) :]

    def at(self, time_ms: int) -> list[Moment]:
        """What each history had at a time."""
        return [
            [each for each in history if each.clock_ms <= time_ms][-1] for history in self.histories
        ]
