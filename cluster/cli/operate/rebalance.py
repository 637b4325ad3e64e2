"""The `mailraft rebalance` commands, which spread replicas over the nodes by weight."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

import typer

from mailraft.cluster.cli import describe
from mailraft.cluster.cli.session import (
    JOB_DEADLINE_S,
    DryRunOption,
    NoWaitOption,
    Session,
    TimeoutOption,
    admin_command,
)
from mailraft.cluster.control.topology import placement
from mailraft.cluster.control.topology.zones import Node, PlacementError
from mailraft.cluster.ops.status import ClusterStatus
from mailraft.v1 import admin_pb2, job_pb2

app = typer.Typer(
    help="Rebalance replicas: plan, start, pause, limit.",
    no_args_is_help=True,
    rich_markup_mode=None,
)


@app.command()
@admin_command
async def plan(it: Session) -> None:
    """Show the moves that a rebalance would make, and their size.

    Nothing is changed. Skew is the load of the fullest node divided by its fair share; 1.00 is
    perfectly balanced.

    Example: mailraft rebalance plan
    """
    await _tell_plan(it, await it.operator.rebalance(validate=True))


@app.command()
@admin_command
async def start(
    it: Session,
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
        await _tell_plan(it, await it.operator.rebalance(concurrent=limit, validate=True))
        return
    settings = await it.operator.settings()
    skew_before = _skew(await it.status(), settings, ())

    async def begin() -> job_pb2.Job:
        return (await it.operator.rebalance(concurrent=limit)).job

    spec = job_pb2.JobSpec(rebalance=job_pb2.RebalanceSpec(concurrent_moves=limit))
    job = await it.begun(begin(), spec)
    described = {"job": job.id, "skew_before": skew_before}
    if no_wait:
        it.tell(f"rebalance started: job {job.id}", described)
        return
    job = await it.ended(job, "rebalance", timeout)
    skew = _skew(await it.status(), settings, ())
    moved, took_s = job.progress.steps_total, describe.took_s(job)
    it.tell(
        f"{moved} shards moved in {took_s:.1f} s, skew {skew_before:.2f}→{skew:.2f}",
        {**described, "moved": moved, "skew": skew, "took_s": took_s},
    )


@app.command()
@admin_command
async def pause(it: Session, dry_run: DryRunOption = False) -> None:
    """Pause the rebalance after the moves in progress.

    Resume it with `mailraft rebalance start`.

    Example: mailraft rebalance pause
    """
    running = [
        each for each in await it.operator.jobs(open_only=True) if each.spec.HasField("rebalance")
    ]
    if not running:
        it.tell("no rebalance is running", {"jobs": []})
        return
    children = 0
    for job in running:
        children += len(await it.operator.jobs(open_only=True, parent=job.id))
        if not dry_run:
            await it.operator.cancel(job.id)
    ids = [each.id for each in running]
    it.tell(
        f"{' '.join(ids)} will stop after the {children} moves in progress; to resume: "
        "mailraft rebalance start",
        {"jobs": ids, "moves_under_way": children},
        dry=dry_run,
    )


@app.command()
@admin_command
async def limit(
    it: Session,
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
    before = (await it.operator.settings()).concurrent_moves
    wanted = admin_pb2.Settings(concurrent_moves=moves)
    await it.operator.change_settings(wanted, ["concurrent_moves"], validate=dry_run)
    described = {"concurrent_moves_before": before, "concurrent_moves": moves}
    it.tell(f"concurrent moves {before}→{moves}", described, dry=dry_run)


async def _tell_plan(it: Session, planned: admin_pb2.RebalanceResponse) -> None:
    cluster, settings = await it.status(), await it.operator.settings()
    before, after = _skew(cluster, settings, ()), _skew(cluster, settings, planned.moves)
    size_bytes = _bytes(cluster, planned.moves)
    line = f"plan: {len(planned.moves)} moves"
    line += f", about {describe.size(size_bytes)}" if planned.moves else ""
    moves: list[dict[str, object]] = [
        {"shard": each.shard, "from": each.from_node_id, "to": each.to_node_id}
        for each in planned.moves
    ]
    described = {"moves": moves, "bytes": size_bytes, "skew_before": before, "skew": after}
    it.tell(f"{line}, skew {before:.2f}→{after:.2f}", described)
    rows: list[tuple[object, ...]] = [
        (
            describe.shard_name(each.shard),
            cluster.name(each.from_node_id) if each.from_node_id else "-",
            cluster.name(each.to_node_id) if each.to_node_id else "-",
        )
        for each in planned.moves
    ]
    it.table(("SHARD", "FROM", "TO"), rows)


def _skew(
    cluster: ClusterStatus, settings: admin_pb2.Settings, moves: Sequence[job_pb2.MoveSpec]
) -> float:
    """Return the skew after the given moves, or 0 if the nodes allow no valid placement."""
    held = {
        each.shard.id: {replica.node_id for replica in each.shard.replicas}
        for each in cluster.shards
    }
    for move in moves:
        if move.shard in held:
            held[move.shard] -= {move.from_node_id}
            held[move.shard] |= {move.to_node_id} - {0}
    nodes = [Node.of(each.node) for each in cluster.nodes]
    hosts = len({node.host_key for node in nodes if node.takes})
    replication = max(1, min(settings.replicas_per_shard, hosts))
    try:
        made = {shard: tuple(sorted(each)) for shard, each in held.items()}
        return round(placement.skew(made, nodes, replication), 3)
    except PlacementError:
        return 0.0


def _bytes(cluster: ClusterStatus, moves: Sequence[job_pb2.MoveSpec]) -> int:
    """Return the total size of the shards that the moves copy to new replicas."""
    sizes = {each.shard.id: each.size_bytes for each in cluster.shards}
    return sum(sizes.get(each.shard, 0) for each in moves if each.to_node_id)
