"""Checks the bucket against the committed state of one history of a shard."""

from __future__ import annotations

import copy
from collections.abc import Collection, Iterable

from tests.sim.cold.storage import GROUP, SimulatedColdStorage
from tests.sim.disasters.account_model import read_shard_clock
from tests.sim.disasters.violations import GuaranteeViolation, ViolationKind

from mailraft.node.cold import pack
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.engine.store import NodeStore
from mailraft.node.mailstore.cold import names, rows
from mailraft.node.mailstore.cold.rows import Position
from mailraft.objects.encryption import UnknownKeyError, read_key_id


class PackMonitor:
    """Follows the location of each cold body. It does not rely on the states of the packs."""

    def __init__(self, storage: SimulatedColdStorage, grace_ms: int) -> None:
        self._storage, self._grace_ms = storage, grace_ms
        self.index = 0
        self.locations: dict[Position, str] = {}  # The name of the object that has each cold body.
        # The bodies that were cold, and have been recalled or deleted.
        self.recalled: set[Position] = set()
        self.deleted: set[Position] = set()
        self._unneeded_ms: dict[str, int] = {}  # The time at which an object lost its last body.

    @property
    def needed(self) -> set[str]:
        """The names of the objects in which cold bodies are located."""
        return set(self.locations.values())

    def branch(self, view: View) -> PackMonitor:
        """Return a monitor for the history that a forced recovery continues from `view`."""
        monitor = copy.copy(self)
        monitor.locations, monitor.recalled, monitor.deleted = _read_locations(view), set(), set()
        dead = {record.name for _, record in rows.scan_packs(view) if record.dead_ms}
        # The shard clock never decreases, so a later time than the survivor's is that of a lost
        # entry. The lost entries may have filled and emptied a pack that the survivor saw as open.
        clock_ms = read_shard_clock(view)
        monitor._unneeded_ms = {
            name: min(time_ms, clock_ms)
            for name, time_ms in self._unneeded_ms.items()
            if name in dead
        }
        return monitor

    def on_applied(self, view: View, index: int, full_nodes: Iterable[int]) -> None:
        """Check that every body which an entry has moved is safe in the bucket."""
        if index <= self.index:
            return
        before, was_needed, counts = self.locations, self.needed, self._storage.counts
        self.index, self.locations = index, _read_locations(view)
        for position, name in self.locations.items():
            if before.get(position) != name:
                counts["bodies repacked" if position in before else "bodies moved"] += 1
                self.recalled.discard(position)
                self._check_move(position, name, full_nodes)
        for position in before.keys() - self.locations.keys():
            is_recalled = view.get(keys.blob(*position)) is not None
            counts["bodies recalled" if is_recalled else "cold bodies deleted"] += 1
            (self.recalled if is_recalled else self.deleted).add(position)
        for name in was_needed - self.needed:
            self._unneeded_ms[name] = read_shard_clock(view)

    def on_delete(self, name: str, now_ms: int) -> None:
        """Check a request to delete an object, at the time when it is sent."""
        if names.parse_pack_name(name) is None:
            return
        self._storage.counts["deletions of packs"] += 1
        if count := sum(each == name for each in self.locations.values()):
            description = f"{describe(name)} is deleted, although it holds {count} cold bodies"
            raise GuaranteeViolation(ViolationKind.LOST, description, count)
        if now_ms < self._unneeded_ms.get(name, 0) + self._grace_ms:
            description = f"{describe(name)} is deleted before the end of its grace period"
            raise GuaranteeViolation(ViolationKind.UNSAFE_DELETION, description)

    def find_leftover(self, directory: str) -> str:
        """Describe an object below a directory that holds anything but cold bodies, if any does."""
        for name in self._storage.bucket.objects:
            if not name.startswith(directory) or names.parse_pack_name(name) is None:
                continue
            if name not in self.needed:
                return f"{describe(name)} is an orphan"
            for position in read_positions(self._storage, name):
                if self.locations.get(position) != name:
                    return f"{describe(name)} still contains the deleted body {position}"
            if read_key_id(self._storage.bucket.objects[name]) != self._storage.keys.current.id:
                return f"{describe(name)} still has an old key"
        return ""

    def _check_move(self, position: Position, name: str, full_nodes: Iterable[int]) -> None:
        if position not in read_positions(self._storage, name):
            description = f"body {position} is moved to {describe(name)}, which lacks it"
            raise GuaranteeViolation(ViolationKind.LOST, description, 1)
        key_id = read_key_id(self._storage.bucket.objects[name])
        for node in full_nodes:
            if all(key.id != key_id for key in self._storage.get_keys(node).keys):
                description = f"n{node} lacks the key of {describe(name)}"
                raise GuaranteeViolation(ViolationKind.UNREADABLE, description)


def read_positions(storage: SimulatedColdStorage, name: str) -> Collection[Position]:
    """Return the positions of the bodies in a pack, or none if it is missing or damaged."""
    try:
        content = pack.open_pack(storage.keys, name, storage.bucket.objects.get(name, b""))
    except pack.PackDamagedError, UnknownKeyError:
        return ()
    return [(entry.log_index, entry.ordinal) for entry, _ in content]


def check_local_bodies(store: NodeStore, node: int) -> None:
    """Check that a replica whose log is compacted stores exactly the bodies that are not cold."""
    view = store.view(GROUP)
    expected = list_blobs(view) - _read_locations(view).keys()
    if missing := [each for each in expected if store.body(GROUP, *each) is None]:
        description = f"n{node} lacks the local bodies {sorted(missing)}"
        raise GuaranteeViolation(ViolationKind.LOST, description, len(missing))
    if surplus := sum(1 for _ in store.bodies(GROUP)) - len(expected):
        description = f"n{node} keeps {surplus} bodies that are cold or deleted"
        raise GuaranteeViolation(ViolationKind.NOT_RECLAIMED, description)


def list_blobs(view: View) -> set[Position]:
    """Return the positions of all bodies that a shard has a record of."""
    return {keys.parse_blob(k) for k, _ in view.scan(keys.blob(0, 0), keys.blob(keys.INDEX_END, 0))}


def describe(name: str) -> str:
    """Abbreviate the name of a pack for a message."""
    return f"pack {name.rpartition('/')[2][:6]}"


def _read_locations(view: View) -> dict[Position, str]:
    pack_names = {pack_id: record.name for pack_id, record in rows.scan_packs(view)}
    return {position: pack_names.get(body.pack, "") for position, body in rows.scan_bodies(view)}
