"""The `mailraft shard` commands: list, show and move shards, and transfer their leadership."""

from __future__ import annotations

import asyncio
import time
from typing import Annotated

import typer

from mailraft.cluster.cli import describe
from mailraft.cluster.cli.session import (
    JOB_DEADLINE_S,
    DryRunOption,
    NoWaitOption,
    Session,
    ShardArgument,
    TimeoutOption,
    admin_command,
)
from mailraft.cluster.errors import ExitCode, NotReadyError
from mailraft.cluster.ops.status import ClusterStatus, NoSuchThingError
from mailraft.v1 import cluster_pb2, job_pb2

app = typer.Typer(
    help="Shards: list, show, move, transfer-leader.", no_args_is_help=True, rich_markup_mode=None
)

LEADER_DEADLINE_S = 10.0
LEADER_POLL_S = 0.1


@app.command("list")
@admin_command
async def list_(
    it: Session,
    node: Annotated[
        str, typer.Option(metavar="NODE", help="Only shards with a replica on this node.")
    ] = "",
    wrong: Annotated[
        bool, typer.Option("--wrong", help="Only shards whose state is not ok.")
    ] = False,
) -> None:
    """List the shards with their state, leader and replicas.

    Example: mailraft shard list --node n3
    """
    cluster = await it.status()
    number = cluster.node(node).node.id if node else 0
    shown = [
        each
        for each in cluster.reply.shards
        if (not number or any(at.node_id == number for at in each.shard.replicas))
        and (not wrong or describe.shard_state(each) != "ok")
    ]
    it.tell(cluster.shard_counts, [describe.shard(cluster, each) for each in shown])
    rows: list[tuple[object, ...]] = [
        (
            describe.shard_name(each.shard.id),
            describe.shard_state(each),
            _leader(cluster, each),
            describe.live(each),
            ",".join(cluster.name(at.node_id) for at in each.shard.replicas),
        )
        for each in shown
    ]
    it.table(("SHARD", "STATE", "LEADER", "LIVE", "REPLICAS"), rows)


@app.command()
@admin_command
async def show(it: Session, shard: ShardArgument) -> None:
    """Show a shard and its replicas.

    Exits with status 1 if the shard is under-replicated, or 3 if it has no leader.

    Example: mailraft shard show s17
    """
    cluster = await it.status()
    found = cluster.shard(shard)
    state = describe.shard_state(found)
    line = (
        f"{describe.shard_name(shard)} {state} leader={_leader(cluster, found)} "
        f"term={found.shard.leader.term} applied={found.commit_index} live={describe.live(found)}"
    )
    it.tell(line, describe.shard(cluster, found))
    rows: list[tuple[object, ...]] = []
    for replica, status in zip(found.shard.replicas, found.replicas, strict=True):
        role = describe.role(replica)
        known = describe.behind(found)[replica.replica_id]
        behind = "-" if known is None else known
        replica_state = describe.replica_state(status)
        name = cluster.name(replica.node_id)
        rows.append(
            (name, role, replica_state, status.applied_index, behind, hex(replica.replica_id))
        )
    it.table(("NODE", "ROLE", "STATE", "APPLIED", "BEHIND", "REPLICA"), rows)
    codes = {"ok": ExitCode.OK, "under-replicated": ExitCode.FAILED}
    raise typer.Exit(codes.get(state, ExitCode.UNAVAILABLE))


@app.command()
@admin_command
async def move(
    it: Session,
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
    cluster = await it.status()
    _replica_on(cluster, cluster.shard(shard), source)
    begin = cluster.node(source).node.id
    end = cluster.node(to).node.id if to else 0
    spec = job_pb2.JobSpec(move=job_pb2.MoveSpec(shard=shard, from_node_id=begin, to_node_id=end))
    job = await it.begun(it.operator.move(shard, begin, end, validate=dry_run), spec)
    what = describe.move(cluster, job.spec.move)
    described = {
        "shard": shard,
        "from": begin,
        "to": job.spec.move.to_node_id,
        "job": "" if dry_run else job.id,
    }
    if dry_run:
        it.tell(what, described, dry=True)
    elif no_wait:
        it.tell(f"{what} started: job {job.id}", described)
    else:
        job = await it.ended(job, f"move {what}", timeout)
        took_s = describe.took_s(job)
        it.tell(f"{what} in {took_s:.1f} s", {**described, "took_s": took_s})


@app.command("transfer-leader")
@admin_command
async def transfer_leader(
    it: Session,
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
    cluster = await it.status()
    found = cluster.shard(shard)
    before = found.shard.leader.node_id
    replica = _replica_on(cluster, found, to) if to else 0
    began_s = time.monotonic()
    await it.operator.transfer(shard, replica, validate=dry_run)
    name = describe.shard_name(shard)
    described = {"shard": shard, "leader_before": before}
    if dry_run:
        target = cluster.name(cluster.node(to).node.id) if to else "another"
        it.tell(f"{name} leader {_leader(cluster, found)}→{target}", described, dry=True)
        return
    after = await _leader_after(it, shard, found.shard.leader, replica)
    took_s = time.monotonic() - began_s
    it.tell(
        f"{name} leader {_leader(cluster, found)}→{cluster.name(after)} in {took_s:.1f} s",
        {**described, "leader": after, "took_s": round(took_s, 3)},
    )


async def _leader_after(
    it: Session, shard: int, before: cluster_pb2.LeaderHint, replica: int
) -> int:
    """Wait for the leadership transfer to take effect and return the new leader's node ID.

    Raises NotReadyError on timeout.
    """
    until_s = time.monotonic() + LEADER_DEADLINE_S
    while time.monotonic() < until_s:
        leader = (await it.status()).shard(shard).shard.leader
        if leader.replica_id == replica or (leader.node_id and leader.term > before.term):
            return leader.node_id
        await asyncio.sleep(LEADER_POLL_S)
    raise NotReadyError(
        f"shard {shard} did not get a new leader within {LEADER_DEADLINE_S:.0f} s",
        f"see: mailraft shard show s{shard}",
    )


def _replica_on(cluster: ClusterStatus, status: cluster_pb2.ShardStatus, node: str) -> int:
    """Return the ID of the shard's replica on a node. Raises NoSuchThingError if there is none."""
    number = cluster.node(node).node.id
    for replica in status.shard.replicas:
        if replica.node_id == number:
            return replica.replica_id
    there = " ".join(cluster.name(each.node_id) for each in status.shard.replicas)
    what = f"{node} has no replica of {describe.shard_name(status.shard.id)}"
    raise NoSuchThingError(what, f"its replicas are on {there}")


def _leader(cluster: ClusterStatus, status: cluster_pb2.ShardStatus) -> str:
    return cluster.name(status.shard.leader.node_id) if status.shard.leader.node_id else "NONE"
