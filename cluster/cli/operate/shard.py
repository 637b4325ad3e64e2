"""The `mailraft shard` commands: list, show, move and split shards, and transfer leadership."""

from __future__ import annotations

import asyncio
import time
from typing import Annotated

import typer

from mailraft.cluster.cli import describe
from mailraft.cluster.cli.session import (
    JOB_DEADLINE_S,
    CommandSession,
    DryRunOption,
    NoWaitOption,
    ShardArgument,
    TimeoutOption,
    admin_command,
)
from mailraft.cluster.errors import ExitCode, NotReadyError
from mailraft.cluster.ops.status import ClusterStatus, ResourceNotFoundError
from mailraft.v1 import cluster_pb2, job_pb2
from mailraft.wire import errors

app = typer.Typer(
    help="Shards: list, show, move, split, transfer-leader.",
    no_args_is_help=True,
    rich_markup_mode=None,
)

LEADER_DEADLINE_S = 10.0
LEADER_POLL_S = 0.1


@app.command("list")
@admin_command
async def list_(
    session: CommandSession,
    node: Annotated[
        str, typer.Option(metavar="NODE", help="Only shards with a replica on this node.")
    ] = "",
    wrong: Annotated[
        bool, typer.Option("--wrong", help="Only shards whose state is not ok.")
    ] = False,
) -> None:
    """List the shards with their state, leader, replicas, size and write rate.

    An account that is too large or too busy to be helped by a split is named below the list.

    Example: mailraft shard list --node n3
    """
    cluster = await session.fetch_status()
    node_id = cluster.node(node).node.id if node else 0
    shards = [
        each
        for each in cluster.reply.shards
        if (not node_id or any(replica.node_id == node_id for replica in each.shard.replicas))
        and (not wrong or describe.format_shard_state(each) != "ok")
    ]
    listed = {each.shard.id for each in shards}
    dominant = [a for a in await session.operator.list_dominant_accounts() if a.shard in listed]
    session.print_result(
        cluster.shard_counts, [describe.shard_to_json(cluster, each, dominant) for each in shards]
    )
    rows: list[tuple[object, ...]] = [
        (
            describe.format_shard_name(each.shard.id),
            describe.format_shard_state(each),
            _format_leader(cluster, each),
            describe.format_live_replicas(each),
            ",".join(describe.format_replica_node(cluster, r) for r in each.shard.replicas),
            describe.format_size(each.size_bytes),
            f"{each.writes_per_s:.1f}",
        )
        for each in shards
    ]
    session.print_table(("SHARD", "STATE", "LEADER", "LIVE", "REPLICAS", "SIZE", "WRITES/S"), rows)
    session.print_table(
        describe.DOMINANT_HEADERS, [describe.format_dominant_row(each) for each in dominant]
    )


@app.command()
@admin_command
async def show(session: CommandSession, shard: ShardArgument) -> None:
    """Show a shard and its replicas.

    Exits with status 1 if the shard is under-replicated, or 3 if it has no leader.

    Example: mailraft shard show s17
    """
    cluster = await session.fetch_status()
    shard_status = cluster.shard(shard)
    state = describe.format_shard_state(shard_status)
    line = (
        f"{describe.format_shard_name(shard)} {state} "
        f"leader={_format_leader(cluster, shard_status)} "
        f"term={shard_status.shard.leader.term} applied={shard_status.commit_index} "
        f"live={describe.format_live_replicas(shard_status)}"
    )
    dominant = await session.operator.list_dominant_accounts()
    session.print_result(line, describe.shard_to_json(cluster, shard_status, dominant))
    rows: list[tuple[object, ...]] = []
    for replica, status in zip(shard_status.shard.replicas, shard_status.replicas, strict=True):
        role = describe.format_role(replica) + (", witness" if replica.witness else "")
        lag = describe.compute_replica_lag(shard_status)[replica.replica_id]
        behind = "-" if lag is None else lag
        replica_state = describe.format_replica_state(status)
        name = cluster.name(replica.node_id)
        rows.append(
            (name, role, replica_state, status.applied_index, behind, hex(replica.replica_id))
        )
    session.print_table(("NODE", "ROLE", "STATE", "APPLIED", "BEHIND", "REPLICA"), rows)
    codes = {"ok": ExitCode.OK, "under-replicated": ExitCode.FAILED}
    raise typer.Exit(codes.get(state, ExitCode.UNAVAILABLE))


@app.command()
@admin_command
async def move(
    session: CommandSession,
    shard: ShardArgument,
    source: Annotated[
        str, typer.Option("--from", metavar="NODE", help="The node that holds the replica.")
    ],
    to: Annotated[
        str,
        typer.Option(
            metavar="NODE", help="The destination node. Default: chosen by the placement rules."
        ),
    ] = "",
    no_wait: NoWaitOption = False,
    timeout: TimeoutOption = JOB_DEADLINE_S,
    dry_run: DryRunOption = False,
) -> None:
    """Move one replica of a shard to another node.

    The shard stays available during the move. The next rebalance may move the replica back.

    Example: mailraft shard move s17 --from n1 --to n4
    """
    cluster = await session.fetch_status()
    _find_replica_id(cluster, cluster.shard(shard), source)
    source_id = cluster.node(source).node.id
    target_id = cluster.node(to).node.id if to else 0
    spec = job_pb2.JobSpec(
        move=job_pb2.MoveSpec(shard=shard, from_node_id=source_id, to_node_id=target_id)
    )
    job = await session.start_or_join_job(
        session.operator.move(shard, source_id, target_id, validate=dry_run), spec
    )
    description = describe.describe_move(cluster, job.spec.move)
    document = {
        "shard": shard,
        "from": source_id,
        "to": job.spec.move.to_node_id,
        "job": "" if dry_run else job.id,
    }
    if dry_run:
        session.print_result(description, document, dry=True)
    elif no_wait:
        session.print_result(f"{description} started: job {job.id}", document)
    else:
        job = await session.wait_for_job(job, f"move {description}", timeout)
        elapsed_s = describe.compute_elapsed_s(job)
        session.print_result(
            f"{description} in {elapsed_s:.1f} s", {**document, "took_s": elapsed_s}
        )


@app.command()
@admin_command
async def split(
    session: CommandSession,
    shard: ShardArgument,
    wait: Annotated[
        bool, typer.Option("--wait", help="Wait for the job to finish, showing its progress.")
    ] = False,
    timeout: TimeoutOption = JOB_DEADLINE_S,
    dry_run: DryRunOption = False,
) -> None:
    """Give half of a shard's mail to a new shard on the same nodes.

    The shard stays available. Each of its nodes needs free space for a copy of it. The job can be
    cancelled until the copies are complete. Shards cannot be merged again. While the shard has an
    unfinished split, the command reports that job and starts no other.

    Example: mailraft shard split s17 --wait
    """
    size_bytes = (await session.fetch_status()).shard(shard).size_bytes
    try:
        job = await session.operator.split(shard, validate=dry_run)
        outcome = "started"
    except errors.JobConflictError:
        jobs = await session.operator.jobs(open_only=True)
        splits = [each for each in jobs if _is_splitting(each, shard)]
        if not splits:
            raise
        job = splits[0]
        outcome = "is already running"
    description = describe.describe_split(job.spec.split)
    document = {
        "shard": shard,
        "child": job.spec.split.child_shard,
        "split_slot": job.spec.split.split_slot,
        "size_bytes": size_bytes,
        "job": "" if dry_run else job.id,
    }
    if dry_run:
        line = f"{description}, dividing {describe.format_size(size_bytes)} of mail"
        session.print_result(line, document, dry=True)
    elif wait:
        job = await session.wait_for_job(job, f"split {description}", timeout)
        elapsed_s = describe.compute_elapsed_s(job)
        session.print_result(
            f"{description} in {elapsed_s:.1f} s", {**document, "took_s": elapsed_s}
        )
    else:
        session.print_result(f"{description} {outcome}: job {job.id}", document)


def _is_splitting(job: job_pb2.Job, shard: int) -> bool:
    is_split = job.spec.HasField("split") and job.spec.split.shard == shard
    return is_split and job.state != job_pb2.JOB_STATE_CANCELLING


@app.command("transfer-leader")
@admin_command
async def transfer_leader(
    session: CommandSession,
    shard: ShardArgument,
    to: Annotated[
        str,
        typer.Option(metavar="NODE", help="The new leader. Default: the most up-to-date replica."),
    ] = "",
    dry_run: DryRunOption = False,
) -> None:
    """Transfer the leadership of a shard to another replica.

    No request is lost. The controller balances leaders, and may move the leadership back later.

    Example: mailraft shard transfer-leader s17 --to n2
    """
    cluster = await session.fetch_status()
    shard_status = cluster.shard(shard)
    before = shard_status.shard.leader.node_id
    replica = _find_replica_id(cluster, shard_status, to) if to else 0
    start_s = time.monotonic()
    await session.operator.transfer(shard, replica, validate=dry_run)
    name = describe.format_shard_name(shard)
    document = {"shard": shard, "leader_before": before}
    if dry_run:
        target = cluster.name(cluster.node(to).node.id) if to else "another"
        session.print_result(
            f"{name} leader {_format_leader(cluster, shard_status)}→{target}", document, dry=True
        )
        return
    after = await _wait_for_new_leader(session, shard, shard_status.shard.leader, replica)
    elapsed_s = time.monotonic() - start_s
    session.print_result(
        f"{name} leader {_format_leader(cluster, shard_status)}→{cluster.name(after)} in "
        f"{elapsed_s:.1f} s",
        {**document, "leader": after, "took_s": round(elapsed_s, 3)},
    )


async def _wait_for_new_leader(
    session: CommandSession, shard: int, before: cluster_pb2.LeaderHint, replica: int
) -> int:
    """Wait for the leadership transfer to take effect and return the new leader's node ID.

    Raises NotReadyError on timeout.
    """
    deadline_s = time.monotonic() + LEADER_DEADLINE_S
    while time.monotonic() < deadline_s:
        leader = (await session.fetch_status()).shard(shard).shard.leader
        if leader.replica_id == replica or (leader.node_id and leader.term > before.term):
            return leader.node_id
        await asyncio.sleep(LEADER_POLL_S)
    raise NotReadyError(
        f"shard {shard} did not get a new leader within {LEADER_DEADLINE_S:.0f} s",
        f"see: mailraft shard show s{shard}",
    )


def _find_replica_id(cluster: ClusterStatus, status: cluster_pb2.ShardStatus, node: str) -> int:
    """Return the ID of the shard's replica on a node.

    Raises ResourceNotFoundError if there is none.
    """
    node_id = cluster.node(node).node.id
    for replica in status.shard.replicas:
        if replica.node_id == node_id:
            return replica.replica_id
    names = " ".join(cluster.name(each.node_id) for each in status.shard.replicas)
    message = f"{node} has no replica of {describe.format_shard_name(status.shard.id)}"
    raise ResourceNotFoundError(message, f"its replicas are on {names}")


def _format_leader(cluster: ClusterStatus, status: cluster_pb2.ShardStatus) -> str:
    return cluster.name(status.shard.leader.node_id) if status.shard.leader.node_id else "NONE"
