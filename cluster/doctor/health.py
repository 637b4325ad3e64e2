"""Checks that this host reaches every node, that every shard has a leader, and for alarms."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import suppress

from mailraft.accounts.submissions.limits import SendingLimits
from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.doctor.findings import Finding
from mailraft.cluster.doctor.host import DiagnosedHost
from mailraft.cluster.doctor.ports import to_local_address
from mailraft.cluster.errors import MapFileError
from mailraft.cluster.ops.nodes import NodePool, NodeResponses, find_leaders
from mailraft.cluster.ops.operator import AdminClient
from mailraft.cluster.ops.server_choice import choose_node_credentials
from mailraft.cluster.process.settings import GatewaySettings, ServerSettings
from mailraft.cluster.setup.membership import list_members
from mailraft.v1 import admin_pb2, cluster_pb2
from mailraft.wire import feature_levels
from mailraft.wire.credentials import AnyCredentials, InsecureAddressError
from mailraft.wire.errors import MailraftError
from mailraft.wire.relay import NodeCredentials, RelayedCredentials
from mailraft.wire.submissions import DEFAULT_RECIPIENTS_PER_DAY, DEFAULT_RECIPIENTS_PER_HOUR

DEADLINE_S = 4.0
_NETWORK_ADVICE = (
    "run `mailraft doctor` on that host; if it passes there, open the port in the firewall between "
    "the hosts, and check that both have the same ca.pem"
)


def check_cluster(host: DiagnosedHost) -> Iterator[Finding]:
    candidates = (each.load_credentials() for each in host.processes)
    credentials = next((each for each in candidates if each is not None), None)
    if credentials is None:
        yield Finding.skipped("cluster", "no process has valid settings and certificates")
        return
    servers = list_servers(host)
    server, cluster_map, errors = asyncio.run(_fetch_map(servers, credentials))
    if cluster_map is None:
        for address, error in errors.items():
            yield Finding.failed(address, f"the server does not respond: {error}", _NETWORK_ADVICE)
        # The rest of the cluster can still be checked if this host's only node hangs.
        peers = [each for each in _list_mapped_nodes(host) if each not in servers]
        server, cluster_map, _ = asyncio.run(_fetch_map(peers, credentials))
        if cluster_map is None:
            return
        errors.clear()
    known = {node.address for node in cluster_map.nodes}
    for gateway in host.select(GatewaySettings):
        for address in errors.keys() & set(gateway.settings.servers) - known:
            yield Finding.failed(
                gateway.name,
                f"the server {address} does not respond: {errors[address]}",
                f"start that router, or correct the setting `server` in {gateway.file.path}",
            )
    node_credentials: NodeCredentials = credentials
    if not _needs_nodes(host):
        node_credentials = choose_node_credentials(server, cluster_map, credentials)
    caller = "this host"
    if isinstance(node_credentials, RelayedCredentials):
        caller = f"the router at {server}"
    results = asyncio.run(_query_nodes(cluster_map, node_credentials))
    yield from _check_nodes(cluster_map, results, caller)
    yield from _check_sending_limits(host, cluster_map)
    yield from _check_alarms(server, host.find_credentials("auditor", "admin"))


def _needs_nodes(host: DiagnosedHost) -> bool:
    """Return whether a process of this host cannot work through a router alone."""
    has_listener = any(each.settings.grpc_address for each in host.select(GatewaySettings))
    return has_listener or bool(host.select(ServerSettings))


def list_servers(host: DiagnosedHost) -> list[str]:
    """Return the addresses through which the processes of this host reach the cluster."""
    gateways = [
        each for gateway in host.select(GatewaySettings) for each in gateway.settings.servers
    ]
    own = [to_local_address(each.settings.listen_address) for each in host.select(ServerSettings)]
    return list(dict.fromkeys([*gateways, *own]))


def _list_mapped_nodes(host: DiagnosedHost) -> list[str]:
    """Return the addresses of the nodes in the map file of a node or router of this host."""
    for process in host.select(ServerSettings):
        if process.settings.map_file is None:
            return list(process.settings.join)
        with suppress(MapFileError):  # The check of the settings reports it.
            return [each.address for each in list_members(mapfile.load(process.settings.map_file))]
    return []


async def _fetch_map(
    servers: list[str], credentials: AnyCredentials
) -> tuple[str, cluster_pb2.ClusterMap | None, dict[str, str]]:
    """Return the server with the newest map, that map, and the error of each server that failed."""
    maps, errors = {}, {}

    async def fetch(server: str) -> None:
        try:
            async with AdminClient(server, credentials, deadline_s=DEADLINE_S) as client:
                maps[server] = await client.map()
        except (MailraftError, InsecureAddressError) as error:
            errors[server] = str(error)

    await asyncio.gather(*map(fetch, servers))
    newest = max(maps, key=lambda server: maps[server].epoch, default="")
    return newest, maps.get(newest), errors


async def _query_nodes(
    cluster_map: cluster_pb2.ClusterMap, credentials: NodeCredentials
) -> NodeResponses[cluster_pb2.ClusterMap]:
    async with NodePool(cluster_map, credentials) as pool:
        return await pool.call_all(lambda node: pool.fetch_map(node, DEADLINE_S))


def _check_nodes(
    cluster_map: cluster_pb2.ClusterMap, results: NodeResponses[cluster_pb2.ClusterMap], caller: str
) -> Iterator[Finding]:
    for node in cluster_map.nodes:
        if error := results.errors.get(node.id):
            message = f"{caller} cannot reach the node at {node.address}: {error}"
            yield Finding.failed(node.name, message, _NETWORK_ADVICE)
    if not results.errors:
        yield Finding.ok("nodes", f"{caller} reaches all nodes ({len(results.responses)})")
    leaders, count = find_leaders(results.responses), len(cluster_map.shards)
    if leaderless := sum(shard.id not in leaders for shard in cluster_map.shards):
        yield Finding.failed(
            "shards",
            f"{leaderless} of {count} shards have no leader, so their accounts are unavailable",
            "start a majority of the nodes, and open their ports to each other; if their data is "
            "lost, follow docs/runbooks/quorum-lost.md",
        )
    else:
        yield Finding.ok("shards", f"all shards ({count}) have a leader")


def _check_sending_limits(
    host: DiagnosedHost, cluster_map: cluster_pb2.ClusterMap
) -> Iterator[Finding]:
    """Recommend a limit where users can submit mail over SMTP, because there is no default."""
    if not any(each.settings.postfix_sasl_address for each in host.select(GatewaySettings)):
        return
    policy = cluster_map.policy
    if SendingLimits().resolve_for_all_mail(policy):
        yield Finding.ok("sending limit", "the cluster's limit applies to all mail")
        return
    per_hour = policy.send_recipients_per_hour or DEFAULT_RECIPIENTS_PER_HOUR
    per_day = policy.send_recipients_per_day or DEFAULT_RECIPIENTS_PER_DAY
    advice = (
        f"run `mailraft settings set send_recipients_per_hour={per_hour} "
        f"send_recipients_per_day={per_day}`, or choose lower values"
    )
    if cluster_map.feature_level < feature_levels.SHARED_SENDING_LIMITS:
        advice = f"after `mailraft upgrade finalize`, {advice}"
    problem = "the cluster has no limit for SMTP, so a stolen password can send any amount of mail"
    yield Finding.warning("sending limit", problem, advice)


def _check_alarms(server: str, credentials: AnyCredentials | None) -> Iterator[Finding]:
    advice = "run `mailraft cluster status` on the administrator's machine"
    if credentials is None:
        yield Finding.skipped("alarms", "this host has no auditor certificate", advice)
        return
    try:
        alarms = asyncio.run(_fetch_status(server, credentials)).alarms
    except MailraftError as error:
        yield Finding.warning("alarms", f"cannot list the alarms: {error}", advice)
        return
    for alarm in alarms:
        is_critical = alarm.severity == admin_pb2.ALARM_SEVERITY_CRITICAL
        report = Finding.failed if is_critical else Finding.warning
        yield report(alarm.id, alarm.message, f"{advice}, and see docs/runbooks/README.md")
    if not alarms:
        yield Finding.ok("alarms", "no alarm is active")


async def _fetch_status(
    server: str, credentials: AnyCredentials
) -> admin_pb2.GetClusterStatusResponse:
    async with AdminClient(server, credentials, deadline_s=DEADLINE_S) as client:
        return await client.status()
