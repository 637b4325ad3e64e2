"""Decides from the nodes' reports whether a feature level can be enabled."""

from __future__ import annotations

from collections.abc import Iterable

from mailraft.cluster.control.observed import Observed
from mailraft.v1 import cluster_pb2
from mailraft.wire import errors, feature_levels


def enabled(seen: Observed) -> int:
    """Return the feature level that is enabled in the cluster."""
    return seen.map.feature_level or feature_levels.FIRST


def level_to_enable(seen: Observed, asked: int) -> int:
    """Return the feature level to enable: `requested`, or if that is 0, the highest that all nodes
    support.

    Returns the current level if there is nothing to raise. All nodes that were not removed must
    support the level, which includes every replica of the meta group. Raises QuorumUnavailableError
    if a node is unreachable, and FeatureNotEnabledError if one is too old.
    """
    now = enabled(seen)
    if asked and asked <= now:
        return now
    there = [each for each in seen.map.nodes if each.state != cluster_pb2.NODE_STATE_REMOVED]
    silent = [each.name for each in there if not seen.heard(each.id)]
    if silent:
        raise errors.QuorumUnavailableError(
            f"{_listed(silent)} is unreachable: every node must report its feature level or "
            "be removed from the cluster"
        )
    levels = [(each, seen.reports[each.id].feature_level) for each in there]
    common = min(level for _, level in levels)
    # If no level was requested and none can be raised, report the nodes that block this version's
    # level.
    wanted = asked or max(common, now)
    if not asked and wanted == now:
        wanted = max(now, feature_levels.LEVEL)
    _check_old(levels, wanted, seen)
    if wanted > feature_levels.LEVEL:
        raise errors.FeatureNotEnabledError(
            f"the leader of the meta group supports only feature level {feature_levels.LEVEL}"
        )
    return wanted


def _check_old(levels: Iterable[tuple[cluster_pb2.Node, int]], wanted: int, seen: Observed) -> None:
    old = [
        f"{each.name} ({seen.reports[each.id].version}, level {level})"
        for each, level in levels
        if level < wanted
    ]
    if old:
        raise errors.FeatureNotEnabledError(
            f"feature level {wanted} needs {feature_levels.version_of(wanted)} or newer on every "
            f"node; too old: {_listed(old)}"
        )


def _listed(names: Iterable[str]) -> str:
    return ", ".join(names)
