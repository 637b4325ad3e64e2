"""The `mailraft rebalance` commands, which spread replicas over the nodes by weight."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

import typer

from mailraft.cluster.cli import describe
from mailraft.cluster.cli.session import (
    JOB_DEADLINE_S,
    CommandSession,
    DryRunOption,
    NoWaitOption,
    TimeoutOption,
    admin_command,
)
from mailraft.cluster.control.topology import byte_balance, placement
from mailraft.cluster.control.topology.witnesses import select_shard_nodes
from mailraft.cluster.control.topology.zones import PlacementError, PlacementNode
from mailraft.cluster.ops.status import ClusterStatus
from mailraft.v1 import admin_pb2, job_pb2

app = typer.Typer(
    help="Rebalance replicas: plan, start, pause, limit.",
    no_args_is_help=True,
    rich_markup_mode=None,
)


@app.command()
@admin_command
async def plan(session: CommandSession) -> None:
    """Show the moves that a rebalance would make, and their size.

    Nothing is changed. Skew is the load of the fullest node divided by its fair share; 1.00 is
    perfectly balanced.

    Example: mailraft rebalance plan
    """
    await _print_plan(session, await session.operator.rebalance(validate=True))


@app.command()
@admin_command
async def start(
    session: CommandSession,
    limit: Annotated[
        int,
        typer.Option(
            min=0, max=64, help="Maximum concurrent moves; 0 uses the value of `rebalance limit`."
        ),
    ] = 0,
    no_wait: NoWaitOption = False,
    timeout: TimeoutOption = JOB_DEADLINE_S,
    dry_run: DryRunOption = False,
) -> None:
    """Move replicas until every node has its fair share.

    The cluster stays online during the rebalance.

    Example: mailraft rebalance start --limit 1
    """
    if dry_run:
        await _print_plan(
            session, await session.operator.rebalance(concurrent=limit, validate=True)
        )
        return
    settings = await session.operator.settings()
    skew_before = _compute_skew(await session.fetch_status(), settings, ())

    async def start_job() -> job_pb2.Job:
        return (await session.operator.rebalance(concurrent=limit)).job

    spec = job_pb2.JobSpec(rebalance=job_pb2.RebalanceSpec(concurrent_moves=limit))
    job = await session.start_or_join_job(start_job(), spec)
    document = {"job": job.id, "skew_before": skew_before}
    if no_wait:
        session.print_result(f"rebalance started: job {job.id}", document)
        return
    job = await session.wait_for_job(job, "rebalance", timeout)
    skew = _compute_skew(await session.fetch_status(), settings, ())
    moved, elapsed_s = job.progress.steps_total, describe.compute_elapsed_s(job)
    session.print_result(
        f"{moved} shards moved in {elapsed_s:.1f} s, skew {skew_before:.2f}→{skew:.2f}",
        {**document, "moved": moved, "skew": skew, "took_s": elapsed_s},
    )


@app.command()
@admin_command
async def pause(session: CommandSession, dry_run: DryRunOption = False) -> None:
    """Pause the rebalance after the moves in progress.

    Resume it with `mailraft rebalance start`.

    Example: mailraft rebalance pause
    """
    running = [
        each
        for each in await session.operator.jobs(open_only=True)
        if each.spec.HasField("rebalance")
    ]
    if not running:
        session.print_result("no rebalance is running", {"jobs": []})
        return
    children = 0
    for job in running:
        children += len(await session.operator.jobs(open_only=True, parent=job.id))
        if not dry_run:
            await session.operator.cancel(job.id)
    ids = [each.id for each in running]
    session.print_result(
        f"{' '.join(ids)} will stop after the {children} moves in progress; to resume: "
        "mailraft rebalance start",
        {"jobs": ids, "moves_under_way": children},
        dry=dry_run,
    )


@app.command()
@admin_command
async def limit(
    session: CommandSession,
    moves: Annotated[
        int,
        typer.Argument(min=1, max=64, metavar="MOVES", help="Maximum number of concurrent moves."),
    ],
    dry_run: DryRunOption = False,
) -> None:
    """Set the maximum number of concurrent moves.

    The limit also applies to a rebalance that is already running.

    Example: mailraft rebalance limit 4
    """
    before = (await session.operator.settings()).concurrent_moves
    requested = admin_pb2.Settings(concurrent_moves=moves)
    await session.operator.change_settings(requested, ["concurrent_moves"], validate=dry_run)
    document = {"concurrent_moves_before": before, "concurrent_moves": moves}
    session.print_result(f"concurrent moves {before}→{moves}", document, dry=dry_run)


async def _print_plan(session: CommandSession, planned: admin_pb2.RebalanceResponse) -> None:
    cluster, settings = await session.fetch_status(), await session.operator.settings()
    before, after = (
        _compute_skew(cluster, settings, ()),
        _compute_skew(cluster, settings, planned.moves),
    )
    size_bytes = _estimate_bytes(cluster, planned.moves)
    line = f"plan: {len(planned.moves)} moves"
    line += f", about {describe.format_size(size_bytes)}" if planned.moves else ""
    moves: list[dict[str, object]] = [
        {"shard": each.shard, "from": each.from_node_id, "to": each.to_node_id}
        for each in planned.moves
    ]
    document = {"moves": moves, "bytes": size_bytes, "skew_before": before, "skew": after}
    session.print_result(f"{line}, skew {before:.2f}→{after:.2f}", document)
    rows: list[tuple[object, ...]] = [
        (
            describe.format_shard_name(each.shard),
            cluster.name(each.from_node_id) if each.from_node_id else "-",
            cluster.name(each.to_node_id) if each.to_node_id else "-",
        )
        for each in planned.moves
    ]
    session.print_table(("SHARD", "FROM", "TO"), rows)


def _compute_skew(
    cluster: ClusterStatus, settings: admin_pb2.Settings, moves: Sequence[job_pb2.MoveSpec]
) -> float:
    """Return the skew after the given moves, or 0 if the nodes allow no valid placement."""
    nodes_by_shard = {
        each.shard.id: {replica.node_id for replica in each.shard.replicas}
        for each in cluster.shards
    }
    for move in moves:
        if move.shard in nodes_by_shard:
            nodes_by_shard[move.shard] -= {move.from_node_id}
            nodes_by_shard[move.shard] |= {move.to_node_id} - {0}
    nodes = [PlacementNode.from_proto(each.node, settings.leader_zones) for each in cluster.nodes]
    nodes = select_shard_nodes(nodes, settings.replicas_per_shard)
    hosts = len({node.host_key for node in nodes if node.can_accept})
    replication = max(1, min(settings.replicas_per_shard, hosts))
    try:
        assignment = {shard: tuple(sorted(each)) for shard, each in nodes_by_shard.items()}
        sizes = {each.shard.id: each.size_bytes for each in cluster.shards}
        weighed = sizes if byte_balance.is_applicable(sizes) else None
        return round(placement.compute_skew(assignment, nodes, replication, weighed), 3)
    except PlacementError:
        return 0.0


def _estimate_bytes(cluster: ClusterStatus, moves: Sequence[job_pb2.MoveSpec]) -> int:
    """Return the total size of the shards that the moves copy to new replicas."""
    sizes = {each.shard.id: each.size_bytes for each in cluster.shards}
    witnesses = {each.node.id for each in cluster.nodes if each.node.witness}
    return sum(sizes.get(each.shard, 0) for each in moves if each.to_node_id not in {0, *witnesses})
