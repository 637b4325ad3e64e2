"""The `mailraft check` commands that verify stored data while the cluster is online."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated

import typer

from mailraft.cluster.cli.backup import packs
from mailraft.cluster.cli.observe import perf, status
from mailraft.cluster.cli.operate.safe_to_stop import check_safe_to_stop
from mailraft.cluster.cli.session import CommandSession, admin_command
from mailraft.cluster.errors import ExitCode

if TYPE_CHECKING:
    from mailraft.cluster.ops.checks import IntegrityChecker, NodeScrubResult

app = typer.Typer(
    help="Check the cluster: health, safe-to-stop, perf, hash, blobs, packs, repair.",
    no_args_is_help=True,
    rich_markup_mode=None,
)
app.command("health")(status.check_health)
app.command("safe-to-stop")(check_safe_to_stop)
app.command("perf")(perf.check_perf)


@app.command("hash")
@admin_command
async def check_hash(session: CommandSession) -> None:
    """Compare the state hashes of each shard's replicas.

    Exits with status 1 if a replica differs, or 3 if a replica could not be checked.

    Example: mailraft check hash --server 10.0.0.5:7400 --certs certs
    """
    async with await _create_checks(session) as checks:
        results = await checks.compare()
    differ = any(each.differing for each in results)
    missing = any(each.missing for each in results)
    verdict = "DIFFERENT" if differ else "INCOMPLETE" if missing else "OK"
    document = {"status": verdict, "shards": [asdict(each) for each in results]}
    session.print_result("\n".join(map(str, results)), document)
    raise typer.Exit(_choose_exit_code(has_errors=differ, missing=missing))


@app.command("blobs")
@admin_command
async def check_blobs(session: CommandSession) -> None:
    """Check stored message bodies against their references.

    Scans every replica completely, at a limited rate. Exits with status 1 if a body is missing or
    orphaned, or 3 if a replica could not be checked.

    Example: mailraft check blobs --server 10.0.0.5:7400 --certs certs
    """
    async with await _create_checks(session) as checks:
        results = await checks.audit()
    has_errors = any(each.has_errors for each in results)
    missing = any(each.error for each in results)
    totals = {
        name: sum(getattr(each, name) for each in results)
        for name in ("stored", "referenced", "waiting", "missing", "orphans")
    }
    verdict = "DAMAGED" if has_errors else "INCOMPLETE" if missing else "OK"
    total = "total: " + " ".join(f"{name}={count}" for name, count in totals.items())
    document = {"status": verdict, "totals": totals, "replicas": [asdict(each) for each in results]}
    session.print_result("\n".join([*map(str, results), total]), document)
    raise typer.Exit(_choose_exit_code(has_errors=has_errors, missing=missing))


app.command("packs")(packs.check_packs)


@app.command("repair")
@admin_command
async def check_repair(
    session: CommandSession,
    timeout: Annotated[
        float, typer.Option(metavar="SECONDS", help="Maximum time to wait for all nodes to finish.")
    ] = 3600.0,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Only show the scrub state of each node.")
    ] = False,
) -> None:
    """Scrub all stored data and repair damage from other replicas.

    Exits with status 1 if damage remains, or 3 if a node does not respond or does not finish in
    time.

    Example: mailraft check repair --server 10.0.0.5:7400 --certs certs
    """
    status_only = dry_run or not timeout
    async with await _create_checks(session) as checks:
        results = await (
            checks.fetch_scrub_states() if status_only else checks.scrub(timeout_s=timeout)
        )
    damaged = any(each.damaged for each in results)
    missing = any(each.scrub is None or not (each.done or dry_run) for each in results)
    verdict = "DAMAGED" if damaged else "INCOMPLETE" if missing else "OK"
    document = {"status": verdict, "nodes": [_scrub_to_json(each) for each in results]}
    session.print_result("\n".join(map(_format_scrub_result, results)), document)
    raise typer.Exit(_choose_exit_code(has_errors=damaged, missing=missing))


async def _create_checks(session: CommandSession) -> IntegrityChecker:
    from mailraft.cluster.ops.checks import IntegrityChecker

    return IntegrityChecker(await session.client.cluster_map(), session.node_credentials)


def _format_scrub_result(node: NodeScrubResult) -> str:
    scrub = node.scrub
    # JSON output keeps the released state words, because scripts compare them.
    verdict, comma, rest = node.state.partition(",")
    state = {"whole": "intact", "reads": "scrubbing"}.get(verdict, verdict) + comma + rest
    if scrub is None:
        return f"{node.node}: {state}, {node.found} found in this run"
    read = f"last pass read {scrub.completed_bytes >> 20} MiB, {scrub.errors} errors so far"
    return f"{node.node}: {state}, {read}, {node.found} found in this run"


def _scrub_to_json(node: NodeScrubResult) -> dict[str, object]:
    scrub = node.scrub
    if scrub is None:
        return {"node": node.node, "state": node.state, "found": node.found}
    return {
        "node": node.node,
        "state": node.state,
        "found": node.found,
        "passes": scrub.passes,
        "completed_time_ms": scrub.completed_ms,
        "completed_bytes": scrub.completed_bytes,
        "errors": scrub.errors,
        "waiting": list(scrub.waiting),
        "fetching": list(scrub.fetching),
        "repairs_completed": scrub.repairs_completed,
        "kept_copies": list(scrub.kept_copies),
    }


def _choose_exit_code(*, has_errors: bool, missing: bool) -> ExitCode:
    if has_errors:
        return ExitCode.FAILED
    return ExitCode.UNAVAILABLE if missing else ExitCode.OK
