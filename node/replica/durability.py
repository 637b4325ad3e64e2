"""Write acknowledgement levels: which replicas must store an entry, and the calls that wait.

This module only does bookkeeping. A leader knows the index up to which each voter's log is durable:
it is the match index (Raft figure 2), because a voter acknowledges only after its flush. A
committed entry keeps its index, so it is durable on every voter whose match index is at least that
index.

A witness counts towards the majority, but towards no stronger level, because its copy is temporary.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass

from mailraft.node.common.interfaces import ReplicaId, is_witness

# The limit on waiting calls per replica. Further callers receive OVERLOADED.
WAITS_MAX = 8_192


@dataclass(frozen=True, slots=True)
class Shortfall:
    """Describes an unmet write level: the numbers needed and available, and the missing zones."""

    needed: int
    available: int
    zones: tuple[str, ...] = ()


# A requirement takes the voters that have an entry on disk and all voters. It returns the
# shortfall, or None if the write level is met.
DurabilityRequirement = Callable[[Collection[ReplicaId], Collection[ReplicaId]], Shortfall | None]


def without_witnesses(replicas: Collection[ReplicaId]) -> set[ReplicaId]:
    return {each for each in replicas if not is_witness(each)}


def require_at_least(replicas: int) -> DurabilityRequirement:
    """Return a requirement for `replicas` full voters, and for a majority of all voters."""

    def shortfall(
        stored_on: Collection[ReplicaId], voters: Collection[ReplicaId]
    ) -> Shortfall | None:
        needed = max(replicas, len(voters) // 2 + 1)
        full = len(without_witnesses(stored_on))
        if full < min(replicas, len(stored_on)):
            return Shortfall(replicas, full)
        return None if len(stored_on) >= needed else Shortfall(needed, len(stored_on))

    return shortfall


def all_voters(stored_on: Collection[ReplicaId], voters: Collection[ReplicaId]) -> Shortfall | None:
    """Return the shortfall of a write level that requires all full voters, or None."""
    stored_on, voters = without_witnesses(stored_on), without_witnesses(voters)
    is_met = bool(voters) and set(voters) <= set(stored_on)
    return None if is_met else Shortfall(len(voters), len(stored_on))


def require_each_zone(get_zone: Callable[[ReplicaId], str]) -> DurabilityRequirement:
    """Return a requirement for at least one full voter in every zone that has one."""

    def shortfall(
        stored_on: Collection[ReplicaId], voters: Collection[ReplicaId]
    ) -> Shortfall | None:
        zones = {get_zone(each) for each in without_witnesses(voters)}
        missing = zones - {get_zone(each) for each in without_witnesses(stored_on)}
        if zones and not missing:
            return None
        return Shortfall(len(zones), len(zones) - len(missing), tuple(sorted(missing)))

    return shortfall


def require_only(replica: ReplicaId) -> DurabilityRequirement:
    """Return a requirement that is met once the given replica has the entry on disk."""
    return lambda stored_on, _: None if replica in stored_on else Shortfall(1, 0)


@dataclass(frozen=True, slots=True)
class _DurabilityWait:
    index: int
    requirement: DurabilityRequirement
    future: asyncio.Future[bool]


class DurabilityWaiters:
    """The calls that wait until an entry is durable on the replicas that their level requires."""

    def __init__(self) -> None:
        self._waits: list[_DurabilityWait] = []

    def __len__(self) -> int:
        return len(self._waits)

    def add(
        self, index: int, requirement: DurabilityRequirement, future: asyncio.Future[bool]
    ) -> None:
        """Register a wait for the entry at `index`.

        `future` is set to True when the requirement is met, or to False if leadership is lost
        first.
        """
        self._waits.append(_DurabilityWait(index, requirement, future))

    def advance(self, durable: Mapping[ReplicaId, int]) -> None:
        """Complete the waits that are satisfied, given the last durable index of each voter."""
        waits, self._waits = self._waits, []
        for wait in waits:
            stored_on = [voter for voter, index in durable.items() if index >= wait.index]
            if wait.future.done():
                continue  # The caller has given up.
            if wait.requirement(stored_on, durable) is None:
                wait.future.set_result(True)
            else:
                self._waits.append(wait)

    def on_leadership_lost(self) -> None:
        """Complete all waits with False, because a former leader cannot observe the other disks."""
        waits, self._waits = self._waits, []
        for wait in waits:
            if not wait.future.done():
                wait.future.set_result(False)
