"""Write levels above a majority: who must have an entry on disk, and the calls that wait for it.

Pure bookkeeping. A leader knows up to which index each voter's log is on that voter's disk (its
match index, Raft figure 2; acknowledgements leave a voter only after its flush), and a committed
entry keeps its index: so the entry is on the disks of all whose index is at or above its own.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass

from mailraft.node.common.interfaces import ReplicaId

# Calls of one replica that wait; past it callers get OVERLOADED.
WAITS_MAX = 8_192


@dataclass(frozen=True, slots=True)
class Shortfall:
    """What a level lacks: it needs so many replicas, and there are so many."""

    needed: int
    there: int
    zones: tuple[str, ...] = ()


# Given the voters that have an entry on disk, and all voters: what the level lacks; None: nothing.
Need = Callable[[Collection[ReplicaId], Collection[ReplicaId]], Shortfall | None]


def at_least(replicas: int) -> Need:
    """So many voters, and never less than a majority."""

    def shortfall(there: Collection[ReplicaId], voters: Collection[ReplicaId]) -> Shortfall | None:
        needed = max(replicas, len(voters) // 2 + 1)
        return None if len(there) >= needed else Shortfall(needed, len(there))

    return shortfall


def everyone(there: Collection[ReplicaId], voters: Collection[ReplicaId]) -> Shortfall | None:
    """All voters."""
    enough = bool(voters) and set(voters) <= set(there)
    return None if enough else Shortfall(len(voters), len(there))


def each_zone(zone_of: Callable[[ReplicaId], str]) -> Need:
    """One voter at least in every zone that has one."""

    def shortfall(there: Collection[ReplicaId], voters: Collection[ReplicaId]) -> Shortfall | None:
        zones = {zone_of(each) for each in voters}
        missing = zones - {zone_of(each) for each in there}
        if zones and not missing:
            return None
        return Shortfall(len(zones), len(zones) - len(missing), tuple(sorted(missing)))

    return shortfall


def only(replica: ReplicaId) -> Need:
    """This replica."""
    return lambda there, _: None if replica in there else Shortfall(1, 0)


@dataclass(frozen=True, slots=True)
class _Wait:
    index: int
    need: Need
    done: asyncio.Future[bool]


class DiskWaits:
    """Calls that wait until an entry of their leader is on the disks that their level needs."""

    def __init__(self) -> None:
        self._waits: list[_Wait] = []

    def __len__(self) -> int:
        return len(self._waits)

    def add(self, index: int, need: Need, done: asyncio.Future[bool]) -> None:
        """`done` gets True once it is there, False when that cannot be known any more."""
        self._waits.append(_Wait(index, need, done))

    def advance(self, durable: Mapping[ReplicaId, int]) -> None:
        """Up to where the log of each voter is on its disk."""
        waits, self._waits = self._waits, []
        for wait in waits:
            there = [voter for voter, index in durable.items() if index >= wait.index]
            if wait.done.done():
                continue  # its caller has gone
            if wait.need(there, durable) is None:
                wait.done.set_result(True)
            else:
                self._waits.append(wait)

    def lost(self) -> None:
        """This replica lost the leadership: it does not hear any more what is on other disks."""
        waits, self._waits = self._waits, []
        for wait in waits:
            if not wait.done.done():
                wait.done.set_result(False)
