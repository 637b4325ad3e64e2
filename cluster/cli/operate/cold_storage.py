"""The `mailraft cold` commands, which control the moving of old bodies to a bucket."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import asdict
from typing import Annotated

import typer

from mailraft.cluster.cli.backup.packs import list_groups, open_pack_client
from mailraft.cluster.cli.describe import format_duration, format_size
from mailraft.cluster.cli.output import Output, print_text
from mailraft.cluster.cli.quantities import parse_duration_argument
from mailraft.cluster.cli.session import CommandSession, DryRunOption, admin_command
from mailraft.cluster.errors import ColdNotReadyError, ExitCode, SettingsError
from mailraft.cluster.ops.cold_storage import ColdStatus, ColdStorageAdmin
from mailraft.common.progress import show_steps
from mailraft.node.cold.problems import SHARED_PROBLEM
from mailraft.node.cold.settings import ColdSettings
from mailraft.v1 import admin_pb2
from mailraft.wire import feature_levels

POLL_INTERVAL_S = 1.0
_RUNBOOK = "docs/runbooks/cold-storage-unavailable.md"
_SHARED_RUNBOOK = "docs/runbooks/cold-storage-shared.md"

app = typer.Typer(
    help="Keep old mail in a bucket: check, enable, status, pause, recall, detach, claim.",
    no_args_is_help=True,
    rich_markup_mode=None,
)


@app.command()
@admin_command
async def check(session: CommandSession) -> None:
    """Check that all full nodes share a bucket and a key.

    Each node reads from its existing packs, and writes a small object that another node must
    decrypt. Exits with status 1 if a node fails the check.

    Example: mailraft cold check
    """
    async with await _create_admin(session) as admin:
        problems = await admin.check()
    failed = sum(map(bool, problems.values()))
    verdict = "FAILED" if failed else "OK"
    nodes = [{"node": name, "problem": text} for name, text in problems.items()]
    session.print_result(
        f"{verdict} nodes={len(problems)} failed={failed}", {"status": verdict, "nodes": nodes}
    )
    session.print_table(("NODE", "RESULT"), [(name, e or "ok") for name, e in problems.items()])
    raise typer.Exit(ExitCode.FAILED if failed else ExitCode.OK)


@app.command()
@admin_command
async def enable(
    session: CommandSession,
    after: Annotated[
        int,
        typer.Option(
            metavar="AGE",
            parser=parse_duration_argument,
            help="Move a body this long after the cluster stored it, for example 90d.",
        ),
    ],
    force: Annotated[
        bool,
        typer.Option("--force", help="Use this bucket and key although existing packs are lost."),
    ] = False,
    dry_run: DryRunOption = False,
) -> None:
    """Start to move old bodies to the bucket, or change their age.

    Nothing is changed unless all nodes pass `mailraft cold check`. A recall in progress is stopped.

    Example: mailraft cold enable --after 90d
    """
    if not after:
        raise SettingsError("--after must be more than 0", "to stop moving: mailraft cold pause")
    # This reports a feature level that is too low before any node is checked.
    await _change_settings(session, after_ms=after, recall=False, dry_run=True)
    async with await _create_admin(session) as admin:
        _require_ready(await admin.check(ignore_lost_packs=force))
        if force and not dry_run:
            _require_ready(await admin.accept_bucket())
    await _change_settings(session, after_ms=after, recall=False, dry_run=dry_run)
    session.print_result(
        f"moving after={format_duration(after)}",
        {"state": "moving", "after_ms": after, "dry_run": dry_run},
        dry=dry_run,
    )
    _print_note(session, "Keep a copy of the key file: cold bodies cannot be read without it.")


@app.command()
@admin_command
async def pause(session: CommandSession, dry_run: DryRunOption = False) -> None:
    """Stop moving or recalling, and leave all bodies where they are.

    Deleted mail is still removed from the bucket.

    Example: mailraft cold pause
    """
    await _change_settings(session, after_ms=0, recall=False, dry_run=dry_run)
    session.print_result("paused", {"state": "paused", "dry_run": dry_run}, dry=dry_run)


@app.command()
@admin_command
async def recall(
    session: CommandSession,
    wait: Annotated[
        bool, typer.Option("--wait", help="Wait until all bodies are back on the nodes.")
    ] = False,
    force: Annotated[
        bool,
        typer.Option("--force", help="Start even if a node is down or its disk is too small."),
    ] = False,
    dry_run: DryRunOption = False,
) -> None:
    """Stop moving, and bring all cold bodies back to the nodes.

    The recall runs in the cluster and continues after restarts. It pauses while a disk is nearly
    full. The packs are deleted after the grace period, which is one day by default.

    Example: mailraft cold recall --wait
    """
    async with await _create_admin(session) as admin:
        before = await admin.fetch_status()
    if not force:
        _check_recall_space(before)
    settings = await _change_settings(session, after_ms=0, recall=True, dry_run=dry_run)
    totals, is_done = before.totals, wait and not dry_run
    if is_done:
        await _wait_for_recall(session, totals["cold_bodies"])
    state = "recalled" if is_done else "recalling"
    bodies, size_bytes = totals["cold_bodies"], totals["cold_bytes"]
    session.print_result(
        f"{state} bodies={bodies} size={format_size(size_bytes)}",
        {"state": state, "cold_bodies": bodies, "cold_bytes": size_bytes, "dry_run": dry_run},
        dry=dry_run,
    )
    _print_note(
        session,
        f"Each pack is deleted {format_duration(settings.grace_ms)} after its recall. Keep the "
        "bucket and the key until `mailraft cold status` reports OFF.",
    )


@app.command()
@admin_command
async def detach(
    session: CommandSession,
    force: Annotated[
        bool,
        typer.Option("--force", help="Start even if a node is down or its disk is too small."),
    ] = False,
    dry_run: DryRunOption = False,
) -> None:
    """Make a copy of a cluster independent of the original's packs.

    Run this command on the copy. It brings all cold bodies back to the nodes, and then forgets the
    packs without deleting them. The work runs in the cluster and continues after Ctrl-C.

    Example: mailraft cold detach
    """
    await _require_claims(session)
    async with await _create_admin(session) as admin:
        before = await admin.fetch_status()
    if not force:
        _check_recall_space(before)
    # The shards stop deleting before the recall makes their packs unused.
    async with open_pack_client(session) as (client, cluster_map):
        for group in list_groups(cluster_map):
            await client.detach(group, dry_run=dry_run)
        await _change_settings(session, after_ms=0, recall=True, dry_run=dry_run)
    bodies, size_bytes = before.totals["cold_bodies"], before.totals["cold_bytes"]
    if not dry_run:
        await _wait_for_detach(session, bodies)
    session.print_result(
        f"detached bodies={bodies} size={format_size(size_bytes)}",
        {"state": "detached", "cold_bodies": bodies, "cold_bytes": size_bytes, "dry_run": dry_run},
        dry=dry_run,
    )


@app.command()
@admin_command
async def claim(session: CommandSession, dry_run: DryRunOption = False) -> None:
    """Resume the deletion of packs after a copy was destroyed.

    The command removes the claims that other clusters with the same ID have left in the bucket. A
    copy that is still running renews its claims, and nothing is deleted. A copy that is only
    stopped may lose its cold mail.

    Example: mailraft cold claim
    """
    await _require_claims(session)
    async with open_pack_client(session) as (client, cluster_map):
        groups = list_groups(cluster_map)
        shards = [group for group in groups if await client.claim(group, dry_run=dry_run)]
    session.print_result(
        f"claimed shards={len(shards)}", {"shards": shards, "dry_run": dry_run}, dry=dry_run
    )


@app.command()
@admin_command
async def status(session: CommandSession) -> None:
    """Show how much mail is in the bucket, and what holds up the work.

    Exits with status 1 if there is a problem, or 3 if a full node or a shard's leader does not
    respond.

    Example: mailraft cold status
    """
    settings = ColdSettings.from_policy(await session.operator.settings())
    async with await _create_admin(session) as admin:
        current = await admin.fetch_status(detailed=True)
    totals, problems = current.totals, current.list_problems()
    state = _get_state(settings, current)
    age = f" after={format_duration(settings.after_ms)}" if settings.after_ms else ""
    session.print_result(
        f"{state.upper()}{age} bodies={totals['cold_bodies']} "
        f"size={format_size(totals['cold_bytes'])} packs={totals['packs']} "
        f"bucket={format_size(totals['bucket_bytes'])} problems={len(problems)}",
        {
            "state": state,
            "after_ms": settings.after_ms,
            **totals,
            "problems": problems,
            "keys": [{"key": key, "packs": count} for key, count in current.packs_by_key.items()],
            "nodes": [asdict(each) for each in current.nodes],
            "shards": [asdict(each) for each in current.shards],
        },
    )
    _print_tables(session, current)
    if problems:
        is_shared = any(each.problem == SHARED_PROBLEM for each in current.shards)
        runbook = _SHARED_RUNBOOK if is_shared else _RUNBOOK
        _print_note(session, "\n".join(["", *problems, f"See {runbook}."]))
        raise typer.Exit(ExitCode.FAILED if current.is_complete else ExitCode.UNAVAILABLE)


async def _create_admin(session: CommandSession) -> ColdStorageAdmin:
    return ColdStorageAdmin(await session.operator.map(), session.node_credentials)


async def _require_claims(session: CommandSession) -> None:
    enabled = (await session.operator.map()).feature_level or feature_levels.FIRST
    feature_levels.require(feature_levels.COLD_CLAIMS, enabled)


async def _change_settings(
    session: CommandSession, *, after_ms: int, recall: bool, dry_run: bool
) -> ColdSettings:
    requested = admin_pb2.Settings(cold_after_ms=after_ms, cold_recall=recall)
    fields = ["cold_after_ms", "cold_recall"]
    changed = await session.operator.change_settings(requested, fields, validate=dry_run)
    return ColdSettings.from_policy(changed)


def _require_ready(problems: Mapping[str, str]) -> None:
    if failed := [(name, text) for name, text in problems.items() if text]:
        name, problem = failed[0]
        count = f" ({len(failed)} nodes failed the check)" if len(failed) > 1 else ""
        raise ColdNotReadyError(
            f"{name} is not ready for cold storage: {problem}{count}",
            f"run `mailraft cold check`, and see {_RUNBOOK}",
        )


def _get_state(settings: ColdSettings, current: ColdStatus) -> str:
    if current.is_detaching:
        return "recalling"
    if settings.after_ms:
        return "moving"
    # "off" permits the removal of the bucket, so it needs a report from every shard's leader.
    if not current.totals["packs"] and all(each.leader for each in current.shards):
        return "off"
    return "recalling" if settings.recall else "paused"


def _check_recall_space(current: ColdStatus) -> None:
    for each in current.nodes:
        if not each.reachable:
            raise ColdNotReadyError(
                f"the disk space of {each.node} is unknown, because {each.problem}",
                "start that node, or add --force",
            )
        if each.recall_bytes > each.recall_space_bytes:
            raise ColdNotReadyError(
                f"{each.node} needs {format_size(each.recall_bytes)} for the recalled bodies, but "
                f"has only {format_size(each.recall_space_bytes)} to spare",
                "add disk space or nodes, or add --force to recall as much as fits",
            )


async def _wait_for_recall(session: CommandSession, total: int) -> None:
    with show_steps("recalling") as display:
        while True:
            # The nodes of the cluster may change during a long recall.
            async with await _create_admin(session) as admin:
                current = await admin.fetch_status()
            remaining, problems = current.totals["cold_bodies"], current.list_problems()
            has_leaders = all(each.leader for each in current.shards)
            if not remaining and has_leaders and current.all_leaders_recall:
                return
            if not (await session.operator.settings()).cold_recall:
                raise ColdNotReadyError(
                    f"another command has stopped the recall, and {remaining} bodies are cold",
                    "to resume it, run this command again",
                )
            display.update(max(0, total - remaining), total, problems[0] if problems else "")
            await asyncio.sleep(POLL_INTERVAL_S)


async def _wait_for_detach(session: CommandSession, total: int) -> None:
    with show_steps("detaching") as display:
        while True:
            async with await _create_admin(session) as admin:
                current = await admin.fetch_status()
            if not current.is_detaching and all(each.leader for each in current.shards):
                return
            remaining, problems = current.totals["cold_bodies"], current.list_problems()
            display.update(max(0, total - remaining), total, problems[0] if problems else "")
            await asyncio.sleep(POLL_INTERVAL_S)


def _print_tables(session: CommandSession, current: ColdStatus) -> None:
    session.print_table(
        ("NODE", "URL", "KEYS"),
        [(each.node, each.url or "-", " ".join(each.keys) or "-") for each in current.nodes],
    )
    session.print_table(("KEY", "PACKS"), [*current.packs_by_key.items()])
    session.print_table(
        ("SHARD", "LEADER", "BODIES", "SIZE", "PACKS", "BUCKET"),
        [
            (
                f"s{each.shard}",
                each.leader or "-",
                each.cold_bodies,
                format_size(each.cold_bytes),
                each.packs,
                format_size(each.bucket_bytes),
            )
            for each in current.shards
            if each.packs or each.cold_bodies
        ],
    )


def _print_note(session: CommandSession, text: str) -> None:
    if session.output is Output.TABLE:
        for line in text.split("\n"):
            print_text(line)
