"""The command `mailraft cluster init`, which creates a cluster of nodes with the setting `join`."""

from __future__ import annotations

from typing import Annotated

import typer

from mailraft.cluster.cli.quantities import make_duration_parser
from mailraft.cluster.cli.session import CommandSession, DryRunOption, admin_command


@admin_command
async def init_cluster(
    session: CommandSession,
    shards: Annotated[
        int | None,
        typer.Option(
            min=1, max=4_096, help="Number of shards. Default: one per seed, with automatic splits."
        ),
    ] = None,
    timeout: Annotated[
        float,
        typer.Option(
            parser=make_duration_parser("s", 1),
            metavar="SECONDS",
            help="How long to wait for the seeds.",
        ),
    ] = 60.0,
    dry_run: DryRunOption = False,
) -> None:
    """Create a cluster of the nodes that the setting `join` lists.

    --server names one of these seeds, and all of them must respond. If they already have a cluster,
    nothing changes, so the command can be repeated. Further nodes join without a command.

    Example: mailraft cluster init --server mail-0:7400 --certs certs
    """
    from mailraft.cluster.control.topology.mapfile import REPLICATION
    from mailraft.cluster.ops.cluster_init import initialize_cluster
    from mailraft.cluster.setup.membership import list_members
    from mailraft.internal.v1.seed_service_pb2 import InitClusterRequest

    connection = session.connection
    servers = [connection.target, *connection.fallbacks]
    request = InitClusterRequest(shards=shards or 0, validate_only=dry_run)
    result = await initialize_cluster(servers, connection.credentials, request, timeout)
    nodes = list_members(result.map)
    replicas = min(len(each.replicas) for each in result.map.shards)
    if result.created and replicas < min(REPLICATION, len(nodes)):
        session.warn("some seeds share a physical_host, which holds only one replica of each shard")
    document = {
        "cluster_id": result.map.cluster_id,
        "created": result.created,
        "shards": len(result.map.shards),
        "replicas": replicas,
        "nodes": [{"node": each.id, "name": each.name, "address": each.address} for each in nodes],
    }
    outcome = "created" if result.created else "already exists"
    line = f"cluster {outcome}: nodes={len(nodes)} shards={document['shards']} replicas={replicas}"
    session.print_result(line, document, dry=dry_run)
    rows: list[tuple[object, ...]] = [(each.id, each.name, each.address) for each in nodes]
    session.print_table(("NODE", "NAME", "ADDRESS"), rows)
