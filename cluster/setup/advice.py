"""Describes what the administrator must know or do after a run of the setup."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from urllib.parse import urlsplit

from mailraft.cluster.control.topology.mapfile import REPLICATION
from mailraft.cluster.ops.status import ClusterStatus
from mailraft.cluster.setup import membership, web_process
from mailraft.cluster.setup.host_plan import HostPlan
from mailraft.v1 import cluster_pb2
from mailraft.wire import feature_levels


def iter_notes(plans: Sequence[HostPlan]) -> Iterator[str]:
    """Yield the differences between the description and what the bundles will provide."""
    description, cluster_map = plans[0].description, plans[0].cluster_map
    if len(plans) == 1:
        yield "with one host, mail is not replicated; three hosts survive the failure of one"
    elif len(plans) == 2:
        yield "with two hosts, mail is unavailable while either is down; add a host or a witness"
    elif sum(not each.host.witness for each in plans) >= REPLICATION:
        for name in (each.name for each in plans if each.host.witness):
            yield f"the witness {name} is used only while fewer than three hosts store mail"
    for plan in plans:
        if len(plan.nodes) > description.count_nodes(plan.host):
            yield (
                f"{plan.name} keeps its {len(plan.nodes)} nodes; to remove one, run `mailraft node "
                f"decommission {plan.nodes[-1].name}`"
            )
    for node in membership.list_undescribed_nodes(description, cluster_map):
        yield f"no bundle contains the node {node.name}, because no host has its address"
    if not description.alarm_address and "alarm_address" not in description.gateway:
        yield "nobody is told of alarms; name an outside mailbox with --alarm-address ADDRESS"
    elif description.alarm_address.lower().rpartition("@")[2] in description.domains:
        yield "the alarm address is on this server, so it gets no mail during an outage"
    if description.backup is not None and plans[0].may_have_old_nodes:
        yield "the backup service is left out until the upgrade is finalized"
    if any(description.has_web(each.host) and not each.has_web for each in plans):
        yield "the web process is left out until the upgrade is finalized"


def iter_next_steps(
    plans: Sequence[HostPlan],
    changed_hosts: Sequence[str],
    new_nodes: Sequence[cluster_pb2.Node],
    status: ClusterStatus | None,
    version: str,
) -> Iterator[str]:
    """Yield the next steps in order. `status` is None if the cluster did not respond."""
    outdated = [
        plan.name
        for plan in plans
        if status is not None
        and _is_outdated(plan, status, version)
        and plan.name not in changed_hosts
    ]
    if hosts := [*changed_hosts, *outdated]:
        yield (
            f"copy the bundle to {', '.join(hosts)}, and run `sh HOST.bundle` there as root, one "
            "host at a time"
        )
    if new_nodes:
        yield (
            "the new nodes receive replicas as soon as they run; `mailraft job list --open` shows "
            "the progress"
        )
    if plans[0].cluster_map.feature_level < feature_levels.get_default_level():
        is_due = status is not None and not any(
            _is_outdated(each, status, version) for each in plans
        )
        when = "every node runs" if is_due else "when every node runs"
        yield (
            f"{when} {version}{':' if is_due else ','} run `mailraft upgrade finalize`, which "
            "rules out a downgrade, and then run this command again"
        )


def iter_web_steps(plans: Sequence[HostPlan], had_web: Collection[str]) -> Iterator[str]:
    """Yield the steps for the hosts that get a web process, which those in `had_web` have."""
    url = web_process.find_web_url(plans[0].description)
    if hosts := [each.name for each in plans if each.has_web and each.name not in had_web]:
        port = urlsplit(url).port or web_process.HTTPS_PORT
        yield f"open port {port} of {', '.join(hosts)} for {url}"
        if not had_web:
            yield "run `mailraft admin link`, which prints a link that logs in an admin once"


def _is_outdated(plan: HostPlan, status: ClusterStatus, version: str) -> bool:
    """Return whether a node of the host has never run, or runs another version."""
    versions = {each.node.id: each.node.version for each in status.nodes}
    return any(versions.get(node.id) != version for node in plan.nodes)
