"""Pure functions that report the progress of an upgrade and whether a downgrade is possible.

See docs/upgrade.md.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence

from mailraft.cluster.ops.status import ClusterStatus
from mailraft.v1 import cluster_pb2
from mailraft.wire import errors, feature_levels

_ALARMS = ("no-leader", "under-replicated", "replica-stopped", "replica-differs")


def get_enabled_level(cluster: ClusterStatus) -> int:
    """Return the cluster's feature level. A version that reports none supports only the first."""
    return cluster.reply.feature_level or feature_levels.FIRST


def get_supported_level(node: cluster_pb2.NodeStatus) -> int | None:
    """Return the highest feature level that a node supports, or None if it is not reported."""
    return node.feature_level or None


def summarize_versions(cluster: ClusterStatus) -> str:
    """Summarize how many nodes run each version, for example "0.3.0 on 2, 0.2.0 on 1"."""
    counts = Counter(each.node.version or "unknown" for each in cluster.nodes)
    return ", ".join(f"{version} on {count}" for version, count in counts.most_common())


def describe_next_step(cluster: ClusterStatus) -> str:
    """Describe the next step of an upgrade, or return "" if nothing remains to be done."""
    level = get_enabled_level(cluster)
    highest = _find_highest_level(cluster)
    if not highest:
        return (
            "upgrade the other nodes: the leader of the meta group is too old to support "
            "feature levels"
        )
    unreachable = [each.node.name for each in cluster.nodes if not each.reachable]
    behind = [each.node.name for each in _list_nodes_below(cluster, highest)]
    if behind:
        return (
            f"upgrade {_join_names(behind)} to {feature_levels.get_first_release(highest)} or newer"
        )
    if len({each.node.version for each in cluster.nodes if each.reachable}) > 1:
        return "upgrade all nodes to the same version"
    if highest <= level:
        return ""
    if unreachable:
        return f"{_join_names(unreachable)} is unreachable: start it, or remove it from the cluster"
    return f"mailraft upgrade finalize: enables feature level {highest}"


def reject_old_nodes(cluster: ClusterStatus) -> None:
    """Raise FeatureNotEnabledError if a node lacks a feature level that another node supports.

    An old leader of the meta group cannot make this check, because it knows no higher level.
    """
    highest = _find_highest_level(cluster)
    if highest <= get_enabled_level(cluster):
        return
    old = [
        f"{each.node.name} ({each.node.version}, level {each.feature_level})"
        for each in _list_nodes_below(cluster, highest)
    ]
    if old:
        raise errors.FeatureNotEnabledError(
            f"feature level {highest} needs {feature_levels.get_first_release(highest)} or newer "
            f"on every node; too old: {_join_names(old)}"
        )


def list_downgrade_obstacles(cluster: ClusterStatus) -> Sequence[str]:
    """Return the reasons why nodes cannot be downgraded to the previous version now, if any."""
    level = get_enabled_level(cluster)
    if level >= feature_levels.LEVEL:
        since = feature_levels.get_first_release(level)
        return [f"feature level {level} is enabled, and no version before {since} supports it"]
    unreachable = [
        f"{each.node.name} is unreachable" for each in cluster.nodes if not each.reachable
    ]
    alarms = [each.message for each in cluster.reply.alarms if each.id.partition("/")[0] in _ALARMS]
    # A downgrade stops one node at a time, so every shard must have all its replicas first.
    return [*unreachable, *alarms]


def _find_highest_level(cluster: ClusterStatus) -> int:
    levels = [get_supported_level(each) or 0 for each in cluster.nodes]
    return feature_levels.skip_empty_level(max(levels, default=0))


def _list_nodes_below(cluster: ClusterStatus, level: int) -> list[cluster_pb2.NodeStatus]:
    return [
        each
        for each in cluster.nodes
        if each.reachable and (get_supported_level(each) or feature_levels.FIRST) < level
    ]


def _join_names(names: Iterable[str]) -> str:
    return ", ".join(names)
