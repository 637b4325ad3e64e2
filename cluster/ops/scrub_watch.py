"""Decides from the responses of the nodes when `mailraft check repair` has its result.

A node counts as checked after a complete scrub pass that began after the command did. The command
then waits for the repairs that can still end without an operator.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

from mailraft.cluster.control import damage
from mailraft.cluster.ops.damage_reports import list_damaged_replicas
from mailraft.internal.v1.audit_service_pb2 import ScrubResponse
from mailraft.internal.v1.repair_pb2 import ReplicaDamage
from mailraft.node.common.interfaces import META_GROUP, GroupId, get_node_number
from mailraft.v1 import cluster_pb2


@dataclass(slots=True)
class NodeScrubResult:
    """The scrub result of one node. `scrub` is None if the node did not respond."""

    node: str
    scrub: ScrubResponse | None = None
    found: int = 0  # The errors that the node found during this run.
    is_checked: bool = False  # The result rests on a complete scrub pass.
    number: int = 0

    @property
    def done(self) -> bool:
        """Whether the node has read all its data and repaired all damage."""
        if self.scrub is None or self.scrub.unchecked_packs:
            return False
        return self.is_checked and not self.has_local_damage

    @property
    def replicas(self) -> list[ReplicaDamage]:
        """The replicas with damage that is not repaired yet."""
        return list_damaged_replicas(self.scrub) if self.scrub is not None else []

    @property
    def rebuilding(self) -> list[GroupId]:
        return [each.group for each in self.replicas if damage.has_state(each, damage.REBUILDING)]

    @property
    def state(self) -> str:
        """A short description of the node's scrub and repair state, in its released words."""
        scrub = self.scrub
        if scrub is None:
            return "does not answer"
        if scrub.damage:
            return f"damaged, and no other replica has an intact copy: {scrub.damage}"
        if scrub.lost_packs:
            return f"damaged, in cold storage: {scrub.lost_packs[0]}"
        if scrub.waiting:
            return f"has quarantined {format_groups(scrub.waiting)}"
        if scrub.repairing:
            return f"is fetching {format_groups(scrub.fetching)} again: {scrub.repairing}"
        if self.replicas:
            return f"damaged, in {format_groups(each.group for each in self.replicas)}"
        state = "reads" if scrub.running else "whole"
        kept = f", keeps {len(scrub.kept_copies)} copies (mailraft unsafe drop-copies)"
        return state + (kept if scrub.kept_copies else "")

    @property
    def damaged(self) -> bool:
        """Whether the node or one of its packs has damage that is not yet repaired."""
        return self.has_local_damage or (self.scrub is not None and bool(self.scrub.lost_packs))

    @property
    def has_local_damage(self) -> bool:
        scrub = self.scrub
        return scrub is not None and bool(scrub.damage or scrub.repairing or self.replicas)


class NodeScrubWatch:
    """Follows one node through a scrub pass and the repairs that it causes."""

    def __init__(self, number: int, name: str) -> None:
        self.result = NodeScrubResult(name, number=number)
        self.should_begin = True  # The next request must begin a pass.
        self._before = ScrubResponse()  # The state when the pass was requested.
        self._last: ScrubResponse | None = None
        self._own_pass_ms = 0  # The start of the requested pass, once it has been seen.

    @property
    def has_responded(self) -> bool:
        return self._last is not None

    def record(self, scrub: ScrubResponse | None) -> None:
        """Record the response to a request with `should_begin`, or None if there was none."""
        result = self.result
        was_silent = result.scrub is None
        result.scrub = scrub
        if scrub is None:
            return
        if self._last is not None:
            result.found += max(0, scrub.errors - self._last.errors)
        self._last = scrub
        if self.should_begin:
            self.should_begin = False
            self._before = scrub
            self._own_pass_ms = 0
        elif was_silent and not (self._own_pass_ms and self._continues_own_pass(scrub)):
            # The node may have restarted with another store, or forgotten the request.
            result.is_checked = False
            self.should_begin = True
        elif not result.is_checked:
            self._record_progress(scrub)

    @property
    def is_settled(self) -> bool:
        """Whether the node is checked, and has no damage that it could still repair."""
        result = self.result
        if result.scrub is None or not result.is_checked:
            return False
        if result.replicas:
            return not any(map(damage.is_repair_pending, result.replicas))
        return not result.scrub.repairing

    def _continues_own_pass(self, scrub: ScrubResponse) -> bool:
        has_ended = scrub.passes > self._before.passes
        return scrub.begun_ms == self._own_pass_ms and (scrub.running or has_ended)

    def _record_progress(self, scrub: ScrubResponse) -> None:
        is_new_pass = scrub.begun_ms != self._before.begun_ms
        if is_new_pass:
            self._own_pass_ms = scrub.begun_ms
        if scrub.passes > self._before.passes:
            # A node before 0.8.0 ignores the request while it runs an earlier pass.
            is_earlier_pass = self._before.running and not is_new_pass
            self.result.is_checked = not is_earlier_pass
            self.should_begin = is_earlier_pass


def is_working(result: NodeScrubResult, rebuildable: Collection[GroupId]) -> bool:
    """Return whether a node does work that can take hours without any change in its responses."""
    if result.scrub is None:
        return False
    replicas = result.replicas
    is_unreadable = any(damage.has_state(each, damage.UNREADABLE) for each in replicas)
    if result.scrub.running and not is_unreadable:
        return True
    return any(group in rebuildable for group in result.rebuilding)


def summarize_progress(results: Iterable[NodeScrubResult]) -> list[object]:
    """Return a value that changes whenever a node or one of its repairs advances."""
    return [
        (
            result.scrub is not None,
            result.is_checked,
            [(each.group, each.state, each.missing_bodies) for each in result.replicas],
        )
        for result in results
    ]


def list_rebuildable_groups(maps: Mapping[int, cluster_pb2.ClusterMap]) -> set[GroupId]:
    """Return the groups whose rebuild can end, given the cluster map of each responding node.

    A rebuilt replica needs a leader, and rejoins only after it has heard from all other replicas.
    """
    return {
        group.id
        for node, cluster_map in maps.items()
        for group in (cluster_map.meta, *cluster_map.shards)
        if group.leader.node_id == node
        and all(get_node_number(each.replica_id) in maps for each in group.replicas)
    }


def format_groups(groups: Iterable[GroupId]) -> str:
    return " ".join("meta" if each == META_GROUP else f"s{each}" for each in groups) or "replicas"
