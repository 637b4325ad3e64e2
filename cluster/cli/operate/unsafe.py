"""The `mailraft unsafe` commands, which recover shards that have permanently lost their quorum."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict
from typing import Annotated

import typer

from mailraft.cluster.backup.time_format import format_time
from mailraft.cluster.cli import describe, revocations
from mailraft.cluster.cli.backup import packs
from mailraft.cluster.cli.operate.data_age import print_data_age
from mailraft.cluster.cli.output import Output, print_text
from mailraft.cluster.cli.session import (
    CommandSession,
    DryRunOption,
    admin_command,
    parse_shard_number,
)
from mailraft.cluster.errors import NotConfirmedError
from mailraft.cluster.ops import recovery
from mailraft.cluster.ops.recovery import LostGroup, RecoveryPlan, describe_condition
from mailraft.cluster.released_texts import to_released_condition
from mailraft.internal.v1 import recovery_service_pb2 as pb
from mailraft.node.common.interfaces import get_node_number, is_witness
from mailraft.v1 import job_pb2
from mailraft.wire import errors

app = typer.Typer(
    help="Operations that can lose mail: recover, drop-copies, drop-packs.",
    no_args_is_help=True,
    rich_markup_mode=None,
)


_LOSS_EXPLANATION = """
All entries up to COMMITTED are kept, as are later entries in the surviving log. Writes acknowledged
after NEWEST CHANGE that only the lost replicas stored are lost; the surviving replicas cannot
determine how many there were."""
_NO_LOSS_EXPLANATION = """
No acknowledged write is lost in {shards}: every voter has reported its complete log, and the
recovered log has all their entries."""
_STOP_NODES_WARNING = """Make sure that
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
async def recover(
    session: CommandSession,
    copy: CopyOption = None,
    discard_witness_log: Annotated[
        list[str] | None,
        typer.Option(
            metavar="SHARD",
            help="Recover this shard without the entries that only its witness has. May be "
            "repeated.",
        ),
    ] = None,
    dry_run: DryRunOption = False,
) -> None:
    """Recover shards that have permanently lost their quorum.

    This can lose mail. The command asks every node which copies it still has. For each shard
    without a quorum, including the meta group, it shows the copies, the one that recovery would
    use, and what may be lost. It then asks you to confirm which nodes are abandoned: their replicas
    are excluded permanently, and they must not be restarted with their data. The command can safely
    be run again. A shard never continues from a witness, but the entries that only its witness has
    are added to the chosen copy. See docs/runbooks/quorum-lost.md.

    Example: mailraft unsafe recover --dry-run
    """
    async with recovery.open_recovery(session.operator, session.node_credentials) as recoverer:
        plan = _apply_copy_options(await recoverer.make_plan(), copy or [])
        plan = plan.ignore_witnesses([parse_shard_number(e) for e in discard_witness_log or ()])
        document = _plan_to_json(plan)
        if not plan.lost:
            unreachable = ", ".join(map(plan.name, plan.unreachable))
            line = "nothing to recover: every shard has a leader or can elect one"
            session.print_result(
                line + (f"; unreachable: {unreachable}" if unreachable else ""), document
            )
            return
        _print_plan(session, plan)
        if dry_run or not plan.recoverable:
            names = _format_shard_names(plan.recoverable)
            line = f"recovered {names}" if names else "nothing can be recovered"
            session.print_result(line, document, dry=bool(names))
            return
        plan.check_witness_entries()
        _confirm(plan)
        start_s = time.monotonic()
        recovered, lost_bodies = plan.recoverable, 0
        for lost in recovered:
            if lost.group:
                await _cancel_moves(session, lost.group)
            missing = await recoverer.force(lost)
            if not lost.group:
                await _restore_revocations(session, plan)
            lost_bodies += missing
            if session.output is Output.TABLE:
                without = f", without {missing} bodies that could not be read" if missing else ""
                typer.echo(f"{describe.format_shard_name(lost.group)} is available again{without}")
    job = await _start_rebalance(session)
    line = f"recovered {_format_shard_names(recovered)} in {time.monotonic() - start_s:.1f} s"
    # The lost majority may have repacked bodies and deleted the packs that the survivor knows.
    repair_packs = await packs.has_doubtful_packs(session, [e.group for e in recovered if e.group])
    document |= {"job": job, "lost_bodies": lost_bodies, "repair_packs": repair_packs}
    session.print_result(f"{line}; job {job} places new replicas where it can", document)
    if session.output is Output.TABLE:
        _print_next_steps(plan, lost_bodies, repair_packs=repair_packs)


@app.command("drop-copies")
@admin_command
async def drop_copies(session: CommandSession, dry_run: DryRunOption = False) -> None:
    """Delete the replica copies that a recovery left behind.

    `recover` deletes nothing: the copies that it did not use stay in the nodes' data directories.
    They may hold the only copy of lost messages. The command compares each copy with the cluster,
    and warns if it cannot be checked, or has messages or other changes that the cluster lacks.
    First run `mailraft restore account --from-copy`, which restores or names each of them, and also
    finds lost flags. Nodes also fetch missing bodies from the copies, so the command is rejected
    while a node does not respond, a replica is being repaired, or a shard lacks a quorum.

    Example: mailraft unsafe drop-copies --dry-run
    """
    async with recovery.open_recovery(session.operator, session.node_credentials) as recoverer:
        plan = await recoverer.make_plan()
        kept = [plan.format_location(node, name) for node, name in plan.kept]
        document: dict[str, object] = {"kept": kept, "copies": []}
        silent = [plan.name(each) for each in plan.unreachable]
        document["silent"] = silent
        if not kept:
            line = "there are no copies to drop"
            if silent:
                line += f" on the nodes that responded; {', '.join(silent)} did not respond"
            session.print_result(line, document)
            return
        if plan.lost:
            names = _format_shard_names(plan.lost)
            raise recovery.QuorumStillLostError(
                f"{names} cannot elect a leader: recovery from a stored copy may be needed",
                "mailraft unsafe recover",
            )
        await recoverer.check_copies_unneeded()
        document["copies"] = await _check_copies(session, plan)
        if not dry_run:
            nodes = " ".join(plan.name(each) for each in sorted({n for n, _ in plan.kept}))
            _confirm_typed(f"drop copies of {nodes}")
            await recoverer.check_copies_unneeded()  # The prompt may have waited for long.
            await recoverer.drop(plan.kept)
    session.print_result(f"dropped {len(kept)} copies", document, dry=dry_run)


async def _check_copies(session: CommandSession, plan: RecoveryPlan) -> list[dict[str, object]]:
    """Print what each kept copy has that the cluster lacks, and return that for the JSON output."""
    from mailraft.cluster.backup.node_client import BackupNodeClient
    from mailraft.cluster.ops.kept_mail import KeptMailChecker

    documents: list[dict[str, object]] = []
    cluster_map = await session.operator.map()
    async with (
        BackupNodeClient(cluster_map, session.node_credentials, session.operator.map) as nodes,
        session.connection.client() as client,
    ):
        checker = KeptMailChecker(client, nodes)
        for node, name in plan.kept:
            location = plan.format_location(node, name)
            found = await checker.check(node, name)
            documents.append({"copy": location, "state": found.state, **asdict(found)})
            if session.output is Output.TABLE:
                print_text(f"{location} {found.describe()}")
            restore = (
                f"mailraft restore account --all --before-recovery --from-copy DATA_DIR/{name}"
            )
            if found.state != "none":
                # Released scripts drop copies unconditionally, so this is no reason to refuse.
                lost = "mail" if found.missing or found.unchecked else "the record of those changes"
                session.warn(
                    f"dropping {location} can lose {lost}; first run on its host: {restore}"
                )
            elif session.output is Output.TABLE:
                print_text(
                    "  flags, moves and deletions of messages were not compared; to check them, "
                    f"run on its host: {restore} --dry-run"
                )
            if found.missing:
                session.warn(
                    "--all skips an account that has been deleted, renamed or created again; "
                    "restore it with --into, after which it may still be listed here"
                )
    return documents


@app.command("drop-packs")
@admin_command
async def drop_packs(session: CommandSession, dry_run: DryRunOption = False) -> None:
    """Delete the packs that a recovery left behind in the bucket.

    These packs were written by the lost replicas, and may hold the only copy of lost messages. The
    command first reads every cold body of the affected shards, and keeps the packs of a shard in
    which one is missing.

    Example: mailraft unsafe drop-packs --dry-run
    """
    async with packs.open_pack_client(session) as (client, cluster_map):
        # The shards that have inherited a pack release it in ascending order of their slots.
        parts = sorted(cluster_map.slots, key=lambda each: each.first_slot)
        groups = list(dict.fromkeys(each.shard for each in parts))
        counts = {group: await client.drop_unknown(group, dry_run=True) for group in groups}
        affected = [group for group in groups if counts[group]]
        if affected and not dry_run:
            _confirm_typed(f"drop packs of {' '.join(map(describe.format_shard_name, affected))}")
            counts = {group: await client.drop_unknown(group, dry_run=False) for group in affected}
    total = sum(counts.values())
    line = f"dropped {total} packs" if total else "there are no packs to drop"
    session.print_result(line, {"packs": total, "shards": affected}, dry=dry_run and bool(total))


async def _restore_revocations(session: CommandSession, plan: RecoveryPlan) -> None:
    """Repeat the revocations that the surviving replica of the meta group had not received."""
    try:
        problems = (await revocations.restore_recorded(session, plan.map.revocations)).problems
    except errors.MailraftError as error:  # The other shards must be recovered nevertheless.
        problems = [f"cannot check the revocations: {error.message}"]
    for each in problems:
        session.warn(f"{each}; see: mailraft certs revocations")


def _apply_copy_options(plan: RecoveryPlan, choices: list[str]) -> RecoveryPlan:
    """Apply the --copy options (SHARD=NODE[:COPY]) to the recovery plan."""
    for each in choices:
        shard, _, location = each.partition("=")
        name, _, copy = location.partition(":")
        node = next((member.id for member in plan.map.nodes if member.name == name), None)
        if node is None:
            raise typer.BadParameter(
                f"{each!r} does not identify a copy: use s3=n1 or s3=n1:quarantine"
            )
        plan = plan.choose(parse_shard_number(shard), node, copy)
    return plan


def _explain_missing_copy(plan: RecoveryPlan, lost: LostGroup) -> str:
    """Return what to say after the name of a shard that has no copy to continue from."""
    if plan.awaits_parent(lost.group):
        return "has no copy, but the shard that it was split off may still have one."
    if lost.group in plan.map.restore.pending_shards:
        return "is not restored yet. Run `mailraft restore cluster` again."
    has_witness = any(is_witness(each.replica_id) for each in lost.copies)
    cause = "a witness stores no mailboxes" if has_witness else "no replica is left"
    return f"is lost: {cause}. Restore its accounts from a backup."


def _print_plan(session: CommandSession, plan: RecoveryPlan) -> None:
    if session.output is not Output.TABLE:
        return
    unreachable = ", ".join(map(plan.name, plan.unreachable)) or "none"
    typer.echo(f"unreachable nodes: {unreachable}")
    rows: list[tuple[object, ...]] = []
    for lost in plan.lost:
        survivor = lost.survivor
        head = (
            describe.format_shard_name(lost.group),
            f"{lost.available_voters}/{len(lost.voters)}",
        )
        if survivor is None:
            rows.append((*head, "none", "-", "-", "-", "everything"))
            continue
        loss = f"entries above {(lost.witness_span or survivor).last_index}"
        rows.append(
            (
                *head,
                plan.format_location(get_node_number(survivor.replica_id), survivor.copy),
                _format_log_end(survivor),
                lost.committed,
                format_time(survivor.clock_ms) if survivor.clock_ms else "-",
                "nothing" if lost.keeps_all_writes else loss,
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
    session.print_table(headers, rows)
    _print_copies(session, plan)
    complete = [each for each in plan.lost if each.keeps_all_writes]
    if complete:
        typer.echo(_NO_LOSS_EXPLANATION.format(shards=_format_shard_names(complete)))
    if len(complete) < len(plan.lost):
        typer.echo(_LOSS_EXPLANATION)
        print_data_age(plan)
    for lost in plan.lost:
        name = describe.format_shard_name(lost.group)
        if lost.survivor is None:
            typer.echo(f"{name} {_explain_missing_copy(plan, lost)}")
        elif lost.damaged_witness:
            typer.echo(
                f"{name}: the log of the witness on {plan.name(lost.damaged_witness)} is damaged. "
                "Its entries are NOT recovered, although they may be COMMITTED."
            )
        elif (witness := lost.leading_witness) is not None:
            source = f"the witness on {plan.name(get_node_number(witness.replica_id))}"
            outcome = "are added to the survivor"
            if lost.discards_witness_entries:
                outcome = "are NOT recovered, although they may be COMMITTED"
            typer.echo(f"{name}: the entries up to {witness.last_index} of {source} {outcome}.")


def _print_copies(session: CommandSession, plan: RecoveryPlan) -> None:
    """Print every surviving copy of the lost shards with its location and condition."""
    headers = ("SHARD", "COPY", "LAST INDEX", "APPLIED", "NEWEST CHANGE", "CONDITION")
    rows: list[tuple[object, ...]] = [
        (
            describe.format_shard_name(lost.group),
            plan.format_location(get_node_number(each.replica_id), each.copy),
            _format_log_end(each),
            each.applied_index or "-",
            format_time(each.clock_ms) if each.clock_ms else "-",
            describe_condition(each, lost.generation),
        )
        for lost in plan.lost
        for each in lost.copies
    ]
    session.print_table(headers, rows)
    for node, unread in plan.unread:
        print_text(f"{plan.format_location(node, unread.copy)} cannot be read: {unread.reason}")


def _format_log_end(copy: pb.SurveyedReplica) -> str:
    return f"{copy.last_index} (term {copy.last_term})" if copy.last_term else "-"


def _confirm(plan: RecoveryPlan) -> None:
    if not plan.abandoned_nodes:  # The only replica has lost writes, and continues without them.
        _confirm_typed("give up lost writes")
        return
    phrase = f"give up {' '.join(map(plan.name, plan.abandoned_nodes))}"
    warning = (
        f"\nTheir replicas of {_format_shard_names(plan.recoverable)} are excluded permanently. "
        f"{_STOP_NODES_WARNING}"
    )
    typer.echo(warning, err=True)
    _confirm_typed(phrase)


def _confirm_typed(phrase: str) -> None:
    typed = typer.prompt(f"Type `{phrase}` to continue", default="", show_default=False, err=True)
    if " ".join(str(typed).split()) != phrase:
        raise NotConfirmedError("nothing was done", f"type exactly: {phrase}")


async def _cancel_moves(session: CommandSession, group: int) -> None:
    """Cancel the shard's unfinished moves, because they refer to replicas of the old Raft group."""
    for job in await session.operator.jobs(open_only=True):
        if job.spec.HasField("move") and job.spec.move.shard == group:
            with suppress(errors.JobFinishedError):
                await session.operator.cancel(job.id)


async def _start_rebalance(session: CommandSession) -> str:
    """Start a rebalance that restores the replica count where possible, and return its job ID."""

    async def start_job() -> job_pb2.Job:
        return (await session.operator.rebalance()).job

    spec = job_pb2.JobSpec(rebalance=job_pb2.RebalanceSpec())
    return (await session.start_or_join_job(start_job(), spec)).id


def _print_next_steps(plan: RecoveryPlan, lost_bodies: int, *, repair_packs: bool) -> None:
    steps = []
    if plan.has_splits:
        steps.append("mailraft unsafe recover, again, because a split may have left another shard")
    if repair_packs:
        steps.append("mailraft restore packs, because cold bodies may be missing from their packs")
    if lost_bodies:
        steps.append(
            "mailraft check repair, which fetches the unreadable bodies from the other nodes' "
            "copies, and names the messages that must be restored from a backup"
        )
    if plan.unreachable:
        steps.append("if the lost nodes may return, follow docs/runbooks/site-lost.md instead")
        steps.append("if fewer than three nodes are left, add some: mailraft node add ...")
        steps += [f"mailraft node remove {plan.name(n)} --force" for n in plan.unreachable]
    steps.append("mailraft rebalance start, once there are enough nodes")
    steps.append("run mailraft cluster status until no shard is under-replicated")
    steps.append(
        "mailraft restore account --all --before-recovery, with --store for a backup, and with "
        "--from-copy on each old host whose disk has survived"
    )
    steps.append("mailraft unsafe drop-copies, once its dry run finds no missing mail")
    for position, step in enumerate(steps, 1):
        typer.echo(f"  {position}. {step}")


def _format_shard_names(shards: Sequence[LostGroup]) -> str:
    return " ".join(describe.format_shard_name(each.group) for each in shards)


def _plan_to_json(plan: RecoveryPlan) -> dict[str, object]:
    shards: list[dict[str, object]] = []
    for lost in plan.lost:
        survivor = lost.survivor
        document: dict[str, object] = {
            "copies": [_copy_to_json(plan, lost, each) for each in lost.copies],
            "shard": lost.group,
            "voters": len(lost.voters),
            "able": lost.available_voters,
            "committed": lost.committed,
            "survivor": None,
            "may_lose_writes": not lost.keeps_all_writes,
        }
        if survivor is not None:
            document["survivor"] = {
                "node": plan.name(get_node_number(survivor.replica_id)),
                "copy": survivor.copy,
                "last_index": survivor.last_index,
                "last_term": survivor.last_term,
                "newest_change_ms": survivor.clock_ms,
                "leader_heard_ms": survivor.leader_heard_ms,
                "data_age_ms": lost.data_age_ms,
            }
            if (witness := lost.leading_witness) is not None:
                document["witness"] = {
                    "node": plan.name(get_node_number(witness.replica_id)),
                    "last_index": witness.last_index,
                    "recovered": not lost.discards_witness_entries,
                }
            if lost.damaged_witness:
                document["damaged_witness"] = plan.name(lost.damaged_witness)
            document["others_behind"] = {
                plan.name(get_node_number(replica)): count
                for replica, count in lost.other_replicas.items()
            }
        shards.append(document)
    return {
        "silent": [plan.name(each) for each in plan.unreachable],
        "given_up": [plan.name(each) for each in plan.abandoned_nodes],
        "shards": shards,
        "unread": [
            {"node": plan.name(node), "copy": each.copy, "reason": each.reason}
            for node, each in plan.unread
        ],
    }


def _copy_to_json(
    plan: RecoveryPlan, lost: LostGroup, copy: pb.SurveyedReplica
) -> dict[str, object]:
    return {
        "node": plan.name(get_node_number(copy.replica_id)),
        "copy": copy.copy,
        "last_index": copy.last_index,
        "last_term": copy.last_term,
        "applied_index": copy.applied_index,
        "newest_change_ms": copy.clock_ms,
        "condition": to_released_condition(describe_condition(copy, lost.generation)),
    }
