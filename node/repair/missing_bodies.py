"""Keeps the list of the bodies that this node's replicas lack, in memory and in the store."""

from __future__ import annotations

import hashlib
import math
import struct
from collections.abc import Set
from dataclasses import dataclass, field

from mailraft.node.common.interfaces import GroupId
from mailraft.node.engine import keys
from mailraft.node.engine.store import NodeStore
from mailraft.node.mailstore.cold.rows import Position

# Further bodies are left as they are, and a later scrub finds them again.
BODIES_MAX = 50_000
_EXPIRED_S = -math.inf
_ENTRY = struct.Struct(">IQI")


@dataclass(slots=True)
class MissingBody:
    """The progress of the search for one body."""

    # The time at which each node has last searched its stores without finding a copy.
    searched_s: dict[int, float] = field(default_factory=dict)
    # The hash of the copy that each node has supplied in its last search, if that was another body.
    rejected_sha256: dict[int, bytes] = field(default_factory=dict)
    later_parts: tuple[Position, ...] = ()  # The check of a rejected copy may have lacked these.
    is_unreadable: bool = False  # The local copy may still be intact.
    is_hopeless: bool = False  # Every member of the shard has been searched.
    is_lost: bool = False  # In addition, the state refers to the body.
    due_s: float = 0.0

    def record_search(self, node: int, time_s: float, rejected: bytes | None) -> None:
        """Record that a node has searched all its stores without finding the wanted body."""
        self.searched_s[node] = time_s
        if rejected is None:
            self.rejected_sha256.pop(node, None)
        else:
            self.rejected_sha256[node] = hashlib.sha256(rejected).digest()

    def is_absent_from(self, node: int) -> bool:
        """Return whether a node has found no copy, in a search that has not expired."""
        return self.searched_s.get(node, _EXPIRED_S) > _EXPIRED_S

    def is_search_exhausted(self, members: set[int]) -> bool:
        """Return whether no member has found a copy, and the local one cannot be intact either."""
        return members <= self.searched_s.keys() and not self.is_unreadable

    def expire_search(self, node: int) -> None:
        """Have a node asked again. A body that counts as lost stays lost meanwhile."""
        if node in self.searched_s:
            self.searched_s[node] = _EXPIRED_S
            self.due_s = 0.0


class MissingBodies:
    """The missing bodies of each group. Only their positions survive a restart."""

    def __init__(self, store: NodeStore) -> None:
        self._store = store
        self._saved = store.read_local_record(keys.MISSING_BODIES)
        self.by_group: dict[GroupId, dict[Position, MissingBody]] = {}
        self._has_changed = False
        for group, index, ordinal in _ENTRY.iter_unpack(self._saved):
            self.add(group, (index, ordinal))

    def get(self, group: GroupId) -> dict[Position, MissingBody]:
        return self.by_group.get(group, {})

    def add(self, group: GroupId, position: Position) -> MissingBody | None:
        """Return the entry of a body, or None if it is new and the list is full."""
        if position not in self.get(group):
            if sum(map(len, self.by_group.values())) >= BODIES_MAX:
                return None
            self.by_group.setdefault(group, {})[position] = MissingBody()
            self._has_changed = True
        return self.by_group[group][position]

    def remove(self, group: GroupId, position: Position) -> None:
        if self.get(group).pop(position, None) is not None:
            self._has_changed = True
            if not self.by_group[group]:
                del self.by_group[group]

    def expire_rejections(self, group: GroupId, repaired: Set[Position]) -> None:
        """Have the rejected copies of a blob's first part fetched again if a later one is back."""
        for entry in self.get(group).values():
            if entry.later_parts and not repaired.isdisjoint(entry.later_parts):
                for node in entry.rejected_sha256:
                    entry.expire_search(node)

    def save(self) -> None:
        """Store the list. It becomes durable with the next flush, and before any later write."""
        if not self._has_changed:
            return
        self._has_changed = False
        encoded = b"".join(
            _ENTRY.pack(group, *position)
            for group, positions in self.by_group.items()
            for position in positions
        )
        if encoded != self._saved:
            self._store.write_local_record(keys.MISSING_BODIES, encoded)
            self._saved = encoded
