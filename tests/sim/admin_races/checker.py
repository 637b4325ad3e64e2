"""Checks the state after a round of concurrent operations against their history.

Each link is a register. Its final value must come from a write after which no acknowledged write
began. A failed operation may or may not have written, and so may one whose name had two owners.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from tests.sim.admin_races.snapshot import INNER_ALIASES, USERS, Identity, Link, Snapshot


@dataclass
class Operation:
    """One change of `name`, where `kind` is "account" or the kind of a link.

    The actions on an account are create, delete and rename, and those on links are add, remove and
    set. `members` holds the new name in a rename. `kept` holds the targets that a removal has left.
    """

    kind: str
    action: str
    name: str
    members: Sequence[str] = ()
    kept: Sequence[str] = ()
    person: int = 0
    start_s: float = 0.0
    end_s: float = 0.0
    is_acknowledged: bool = False
    detail: str = ""


class _Write(NamedTuple):
    value: bool
    start_s: float
    end_s: float
    is_certain: bool


class RoundChecker:
    """The history of one round, between two snapshots."""

    def __init__(self, before: Snapshot, history: Sequence[Operation], after: Snapshot) -> None:
        self._before = before
        self._history = history
        self._after = after
        self.decided_links = 0  # These had to change, or had to survive.

    def find_faults(self) -> list[str]:
        """Return a description of each violated guarantee."""
        return [*self._after.faults, *self._check_people(), *self._check_links()]

    def _select(self, action: str) -> list[Operation]:
        return [each for each in self._history if each.action == action]

    def _identify(self, name: str, until_s: float) -> set[Identity]:
        """Return everybody who may have had a name in this round, up to a time."""
        if name not in USERS:
            return {name}
        owners = {self._before.owners[name]} if name in self._before.owners else set()
        for each in self._select("create"):
            if each.name == name and each.start_s < until_s and each.is_acknowledged:
                owners.add(each.person)
        for each in self._select("rename"):
            if name in each.members and each.start_s < until_s:
                owners |= self._identify(each.name, each.end_s)
        return owners

    def _check_people(self) -> Iterator[str]:
        present = {person: name for name, person in self._after.people.items()}
        if len(present) != len(self._after.people):
            yield "one person has two accounts"
        expected = set(self._before.people.values())
        expected.update(each.person for each in self._select("create") if each.is_acknowledged)
        for each in self._select("delete"):
            owners = self._identify(each.name, each.end_s)
            if each.is_acknowledged:
                expected -= owners
                if owners <= present.keys():
                    yield f"the deletion of {each.name} is lost"
        for person in expected - present.keys():
            yield f"the account of person {person} is lost"
        for each in self._select("rename"):
            owners = self._identify(each.name, each.end_s)
            is_due = each.is_acknowledged and owners <= present.keys()
            if is_due and self._after.people.get(each.members[0]) not in owners:
                yield f"the rename of {each.name} is lost"

    def _check_links(self) -> Iterator[str]:
        links = self._before.links | self._after.links
        for each in self._history:
            for member in each.members if each.kind != "account" else ():
                pairs = itertools.product(
                    self._identify(each.name, each.end_s), self._identify(member, each.end_s)
                )
                links.update(Link(each.kind, *pair) for pair in pairs)
        for link in filter(self._has_people, links):
            writes = list(self._list_writes(link))
            latest_s = max(each.start_s for each in writes if each.is_certain)
            allowed = {each.value for each in writes if each.end_s >= latest_s}
            if link.member in INNER_ALIASES and not self._keeps_a_target(link.member):
                allowed.add(False)
            self.decided_links += len(allowed) == 1
            is_present = link in self._after.links
            if is_present not in allowed:
                yield f"{link} {'must not exist' if is_present else 'is lost'}"

    def _has_people(self, link: Link) -> bool:
        people = self._after.people.values()
        return all(isinstance(each, str) or each in people for each in (link.holder, link.member))

    def _keeps_a_target(self, alias: Identity) -> bool:
        """Return whether an alias cannot have become empty, which removes it from the others."""
        return any(
            link.holder == alias and all(each.value for each in self._list_writes(link))
            for link in self._before.links & self._after.links
        )

    def _list_writes(self, link: Link) -> Iterator[_Write]:
        yield _Write(link in self._before.links, -math.inf, -math.inf, is_certain=True)
        for each in self._history:
            holders = self._identify(each.name, each.end_s)
            if each.kind != link.kind or link.holder not in holders:
                continue
            is_certain = each.is_acknowledged and len(holders) == 1
            named = [self._identify(name, each.end_s) for name in each.members]
            is_exact = {link.member} in named
            is_named = any(link.member in owners for owners in named)
            # A list can have the old and the new name of one person.
            is_kept = any(link.member in self._identify(name, each.end_s) for name in each.kept)
            times = (each.start_s, each.end_s)
            if is_named:
                yield _Write(
                    each.action != "remove", *times, is_certain and is_exact and not is_kept
                )
            if each.action == "set" and not (is_exact and is_certain):
                yield _Write(False, *times, is_certain and not is_named)
