"""Decides from the nodes' reports whether a feature level can be enabled."""

from __future__ import annotations

from collections.abc import Iterable

from mailraft.cluster.control.observed import ClusterObservation
from mailraft.v1 import cluster_pb2
from mailraft.wire import errors, feature_levels


def get_enabled_level(observed: ClusterObservation) -> int:
    """Return the feature level that is enabled in the cluster."""
    return observed.map.feature_level or feature_levels.FIRST


def choose_level(observed: ClusterObservation, requested: int) -> int:
    """Return the feature level to enable: `requested`, or if that is 0, the highest that all nodes
    support. An open level must also be allowed on every node.

    Returns the current level if there is nothing to raise. All nodes that were not removed must
    support the level, which includes every replica of the meta group. Raises QuorumUnavailableError
    if a node is unreachable, and FeatureNotEnabledError if one is too old.
    """
    current = get_enabled_level(observed)
    if requested and requested <= current:
        return current
    _reject_open_level(requested)
    members = [each for each in observed.map.nodes if each.state != cluster_pb2.NODE_STATE_REMOVED]
    unreachable = [each.name for each in members if not observed.is_reachable(each.id)]
    if unreachable:
        raise errors.QuorumUnavailableError(
            f"{_join_names(unreachable)} is unreachable: every node must report its feature "
            "level or be removed from the cluster"
        )
    levels = [(each, observed.reports[each.id].feature_level) for each in members]
    common = feature_levels.skip_empty_level(min(level for _, level in levels))
    # If no level was requested and none can be raised, report the nodes that block this version's
    # level.
    target_level = requested or max(common, current)
    if not requested and target_level == current:
        target_level = max(current, feature_levels.get_default_level())
    _reject_old_nodes(levels, target_level, observed)
    if target_level > feature_levels.LEVEL:
        raise errors.FeatureNotEnabledError(
            f"the leader of the meta group supports only feature level {feature_levels.LEVEL}"
        )
    return target_level


def _reject_open_level(level: int) -> None:
    if feature_levels.get_allowed_level() < level <= feature_levels.LEVEL:
        raise errors.FeatureNotEnabledError(
            f"feature level {level} is still in development: wait for release "
            f"{feature_levels.get_first_release(level)}, or start every node of a test cluster "
            f"with {feature_levels.OPEN_LEVEL_VARIABLE}=1"
        )


def _reject_old_nodes(
    levels: Iterable[tuple[cluster_pb2.Node, int]], target_level: int, observed: ClusterObservation
) -> None:
    old = [
        f"{each.name} ({observed.reports[each.id].version}, level {level})"
        for each, level in levels
        if level < target_level
    ]
    if old:
        raise errors.FeatureNotEnabledError(
            f"feature level {target_level} needs "
            f"{feature_levels.get_first_release(target_level)} or newer on every node; too "
            f"old: {_join_names(old)}"
        )


def _join_names(names: Iterable[str]) -> str:
    return ", ".join(names)
