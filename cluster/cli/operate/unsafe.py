"""The `mailraft unsafe` commands, which recover shards that have permanently lost their quorum."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Annotated

import typer

from mailraft.cluster.backup.when import when
from mailraft.cluster.cli import describe
from mailraft.cluster.cli.output import Output, say
from mailraft.cluster.cli.session import DryRunOption, Session, admin_command, shard_number
from mailraft.cluster.errors import NotConfirmedError
from mailraft.cluster.ops import recovery
from mailraft.cluster.ops.recovery import Lost, Plan, condition
from mailraft.internal.v1 import recovery_service_pb2 as pb
from mailraft.node.common.interfaces import node_of
from mailraft.v1 import job_pb2
from mailraft.wire import errors

app = typer.Typer(
    help="Operations that can lose mail: recover, drop-copies.",
    no_args_is_help=True,
    rich_markup_mode=None,
)


_MEANING = """
All entries up to COMMITTED are kept, as are later entries in the surviving log. Writes acknowledged
after NEWEST CHANGE that only the lost replicas stored are lost; the surviving replicas cannot
determine how many there were."""
_MAKE_SURE = """Make sure that
these nodes are stopped, or cannot restart with their current data directories."""


CopyOption = Annotated[
    list[str] | None,
    typer.Option(
        "--copy",
        metavar="SHARD=COPY",
        help="Recover from this copy: s3=n1, or s3=n1:quarantine. May be repeated.",
    ),
]


@app.command()
@admin_command
async def recover(it: Session, copy: CopyOption = None, dry_run: DryRunOption = False) -> None:
    """Recover shards that have permanently lost their quorum.

    This can lose mail. The command asks every node which copies it still has. For each shard
    without a quorum, including the meta group, it shows the copies, the one that recovery would
    use, and what may be lost. It then asks you to confirm which nodes are abandoned: their replicas
    are excluded permanently, and they must not be restarted with their data. The command can safely
    be run again. See docs/runbooks/quorum-lost.md.

    Example: mailraft unsafe recover --dry-run
    """
    async with recovery.opened(it.operator, it.connection.credentials) as asked:
        planned = _chosen(await asked.look(), copy or [])
        described = _described(planned)
        if not planned.lost:
            silent = ", ".join(map(planned.name, planned.silent))
            line = "nothing to recover: every shard has a leader or can elect one"
            it.tell(line + (f"; unreachable: {silent}" if silent else ""), described)
            return
        _tell_plan(it, planned)
        if dry_run or not planned.recoverable:
            names = _names(planned.recoverable)
            line = f"recovered {names}" if names else "nothing can be recovered"
            it.tell(line, described, dry=bool(names))
            return
        _confirm(planned)
        began_s = time.monotonic()
        recovered, lost_bodies = planned.recoverable, 0
        for lost in recovered:
            if lost.group:
                await _end_moves(it, lost.group)
            missing = await asked.force(lost)
            lost_bodies += missing
            if it.output is Output.TABLE:
                without = f", without {missing} bodies that could not be read" if missing else ""
                typer.echo(f"{describe.shard_name(lost.group)} is available again{without}")
    job = await _healing(it)
    line = f"recovered {_names(recovered)} in {time.monotonic() - began_s:.1f} s"
    described |= {"job": job, "lost_bodies": lost_bodies}
    it.tell(f"{line}; job {job} places new replicas where it can", described)
    if it.output is Output.TABLE:
        _tell_what_next(planned, lost_bodies)


@app.command("drop-copies")
@admin_command
async def drop_copies(it: Session, dry_run: DryRunOption = False) -> None:
    """Delete the replica copies that a recovery left behind.

    `recover` deletes nothing: the copies that it did not use stay in the nodes' data directories.
    They may hold the only copy of lost messages, so drop them only when you are sure that no mail
    is missing. The command is rejected while any shard lacks a quorum.

    Example: mailraft unsafe drop-copies --dry-run
    """
    async with recovery.opened(it.operator, it.connection.credentials) as asked:
        planned = await asked.look()
        kept = [planned.place(node, name) for node, name in planned.kept]
        described: dict[str, object] = {"kept": kept}
        if not kept:
            it.tell("there are no copies to drop", described)
            return
        if planned.lost:
            names = _names(planned.lost)
            raise recovery.StillLostError(
                f"{names} cannot elect a leader: a copy may be needed", "mailraft unsafe recover"
            )
        if it.output is Output.TABLE:
            typer.echo("\n".join(kept))
        if not dry_run:
            nodes = " ".join(planned.name(each) for each in sorted({n for n, _ in planned.kept}))
            _confirm_typed(f"drop copies of {nodes}")
            await asked.drop(planned.kept)
    it.tell(f"dropped {len(kept)} copies", described, dry=dry_run)


def _chosen(planned: Plan, choices: list[str]) -> Plan:
    """Apply the --copy options (SHARD=NODE[:COPY]) to the recovery plan."""
    for each in choices:
        shard, _, place = each.partition("=")
        name, _, copy = place.partition(":")
        node = next((member.id for member in planned.map.nodes if member.name == name), None)
        if node is None:
            raise typer.BadParameter(
                f"{each!r} does not identify a copy: use s3=n1 or s3=n1:quarantine"
            )
        planned = planned.choose(shard_number(shard), node, copy)
    return planned


def _tell_plan(it: Session, planned: Plan) -> None:
    if it.output is not Output.TABLE:
        return
    silent = ", ".join(map(planned.name, planned.silent)) or "none"
    typer.echo(f"unreachable nodes: {silent}")
    rows: list[tuple[object, ...]] = []
    for lost in planned.lost:
        best = lost.survivor
        head = (describe.shard_name(lost.group), f"{lost.able}/{len(lost.voters)}")
        if best is None:
            rows.append((*head, "none", "-", "-", "-", "everything"))
            continue
        rows.append(
            (
                *head,
                planned.place(node_of(best.replica_id), best.copy),
                _end(best),
                lost.committed,
                when(best.clock_ms) if best.clock_ms else "-",
                f"entries above {best.last_index}",
            )
        )
    headers = (
        "SHARD",
        "CAN VOTE",
        "SURVIVOR",
        "LAST INDEX",
        "COMMITTED",
        "NEWEST CHANGE",
        "MAY LOSE",
    )
    it.table(headers, rows)
    _tell_copies(it, planned)
    typer.echo(_MEANING)
    for lost in planned.lost:
        if lost.survivor is None:
            name = describe.shard_name(lost.group)
            typer.echo(f"{name} is lost: no replica is left. Restore its accounts from a backup.")


def _tell_copies(it: Session, planned: Plan) -> None:
    """Print every surviving copy of the lost shards with its location and condition."""
    headers = ("SHARD", "COPY", "LAST INDEX", "APPLIED", "NEWEST CHANGE", "CONDITION")
    rows: list[tuple[object, ...]] = [
        (
            describe.shard_name(lost.group),
            planned.place(node_of(each.replica_id), each.copy),
            _end(each),
            each.applied_index or "-",
            when(each.clock_ms) if each.clock_ms else "-",
            condition(each, lost.line),
        )
        for lost in planned.lost
        for each in lost.copies
    ]
    it.table(headers, rows)
    for node, unread in planned.unread:
        say(f"{planned.place(node, unread.copy)} cannot be read: {unread.reason}")


def _end(copy: pb.SurveyedReplica) -> str:
    return f"{copy.last_index} (term {copy.last_term})" if copy.last_term else "-"


def _confirm(planned: Plan) -> None:
    wanted = f"give up {' '.join(map(planned.name, planned.given_up))}"
    warning = (
        f"\nTheir replicas of {_names(planned.recoverable)} are excluded permanently. {_MAKE_SURE}"
    )
    typer.echo(warning, err=True)
    _confirm_typed(wanted)


def _confirm_typed(wanted: str) -> None:
    typed = typer.prompt(f"Type `{wanted}` to continue", default="", show_default=False, err=True)
    if " ".join(str(typed).split()) != wanted:
        raise NotConfirmedError("nothing was done", f"type exactly: {wanted}")


async def _end_moves(it: Session, group: int) -> None:
    """Cancel the shard's unfinished moves, because they refer to replicas of the old Raft group."""
    for job in await it.operator.jobs(open_only=True):
        if job.spec.HasField("move") and job.spec.move.shard == group:
            with suppress(errors.JobFinishedError):
                await it.operator.cancel(job.id)


async def _healing(it: Session) -> str:
    """Start a rebalance that restores the replica count where possible, and return its job ID."""

    async def begin() -> job_pb2.Job:
        return (await it.operator.rebalance()).job

    spec = job_pb2.JobSpec(rebalance=job_pb2.RebalanceSpec())
    return (await it.begun(begin(), spec)).id


def _tell_what_next(planned: Plan, lost_bodies: int) -> None:
    steps = []
    if lost_bodies:
        steps.append(
            "list the lost bodies with mailraft check blobs, and recover them with mailraft restore"
        )
    if planned.silent:
        steps.append("if fewer than three nodes are left, add some: mailraft node add ...")
        steps += [f"mailraft node remove {planned.name(n)} --force" for n in planned.silent]
    steps.append("mailraft rebalance start, once there are enough nodes")
    steps.append("run mailraft cluster status until no shard is under-replicated")
    steps.append("mailraft unsafe drop-copies, once you are sure that no mail is missing")
    for at, step in enumerate(steps, 1):
        typer.echo(f"  {at}. {step}")


def _names(found: Sequence[Lost]) -> str:
    return " ".join(describe.shard_name(each.group) for each in found)


def _described(planned: Plan) -> dict[str, object]:
    shards: list[dict[str, object]] = []
    for lost in planned.lost:
        best = lost.survivor
        described: dict[str, object] = {
            "copies": [_copy(planned, lost, each) for each in lost.copies],
            "shard": lost.group,
            "voters": len(lost.voters),
            "able": lost.able,
            "committed": lost.committed,
            "survivor": None,
        }
        if best is not None:
            described["survivor"] = {
                "node": planned.name(node_of(best.replica_id)),
                "copy": best.copy,
                "last_index": best.last_index,
                "last_term": best.last_term,
                "newest_change_ms": best.clock_ms,
                "leader_heard_ms": best.leader_heard_ms,
            }
            described["others_behind"] = {
                planned.name(node_of(replica)): count for replica, count in lost.others.items()
            }
        shards.append(described)
    return {
        "silent": [planned.name(each) for each in planned.silent],
        "given_up": [planned.name(each) for each in planned.given_up],
        "shards": shards,
        "unread": [
            {"node": planned.name(node), "copy": each.copy, "reason": each.reason}
            for node, each in planned.unread
        ],
    }


def _copy(planned: Plan, lost: Lost, copy: pb.SurveyedReplica) -> dict[str, object]:
    return {
        "node": planned.name(node_of(copy.replica_id)),
        "copy": copy.copy,
        "last_index": copy.last_index,
        "last_term": copy.last_term,
        "applied_index": copy.applied_index,
        "newest_change_ms": copy.clock_ms,
        "condition": condition(copy, lost.line),
    }
