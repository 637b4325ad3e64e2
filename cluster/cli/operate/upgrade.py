"""The `mailraft upgrade` and `mailraft downgrade` commands. See docs/upgrade.md."""

from __future__ import annotations

import typer

from mailraft.cluster.cli.session import CommandSession, DryRunOption, YesOption, admin_command
from mailraft.cluster.errors import ClusterError, ExitCode
from mailraft.cluster.ops import versions
from mailraft.wire import errors, feature_levels

app = typer.Typer(
    help="Upgrade the cluster: status, finalize.",
    no_args_is_help=True,
    rich_markup_mode=None,
)
downgrade = typer.Typer(
    help="Return to the previous version: validate.",
    no_args_is_help=True,
    rich_markup_mode=None,
)


@app.command()
@admin_command
async def status(session: CommandSession) -> None:
    """Show node versions, the feature level and the next step.

    Example: mailraft upgrade status
    """
    cluster = await session.fetch_status()
    enabled, next_step = versions.get_enabled_level(cluster), versions.describe_next_step(cluster)
    line = f"feature_level={enabled} versions: {versions.summarize_versions(cluster)}"
    document = {
        "feature_level": enabled,
        "next": next_step,
        "nodes": [
            {
                "node": each.node.id,
                "name": each.node.name,
                "version": each.node.version,
                "feature_level": versions.get_supported_level(each) or 0,
                "reachable": each.reachable,
            }
            for each in cluster.nodes
        ],
    }
    session.print_result(
        f"{line}; next: {next_step}" if next_step else f"{line}; nothing to do", document
    )
    rows: list[tuple[object, ...]] = [
        (
            each.node.name,
            each.node.version or "-",
            versions.get_supported_level(each) or "-",
            "yes" if each.reachable else "UNREACHABLE",
        )
        for each in cluster.nodes
    ]
    session.print_table(("NODE", "VERSION", "MAX LEVEL", "REACHABLE"), rows)
    _warn_if_open(session, enabled)


def _warn_if_open(session: CommandSession, level: int) -> None:
    if feature_levels.CLOSED_LEVEL < level <= feature_levels.LEVEL:
        session.warn(
            f"feature level {level} is still in development, so this cluster is fit only for "
            "tests: its nodes may diverge when they run different commits"
        )


@app.command()
@admin_command
async def finalize(
    session: CommandSession,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Enable the features of the new version.

    Afterwards nodes can no longer be downgraded. The command is rejected while a node runs an older
    version or is unreachable, and the error names that node.

    Example: mailraft upgrade finalize --yes
    """
    cluster = await session.fetch_status()
    before = versions.get_enabled_level(cluster)
    try:
        after = await session.operator.finalize(validate=True)
        if after == before:
            versions.reject_old_nodes(cluster)
        if not dry_run and after > before:
            question = (
                f"Enable feature level {after}? Nodes can then not be downgraded to a version "
                "that lacks it."
            )
            _warn_if_open(session, after)
            session.confirm(question, yes=yes)
            after = await session.operator.finalize(after)
    except errors.UnimplementedError:
        raise ClusterError(
            "the leader of the meta group runs a version without feature levels",
            "upgrade the other nodes first: mailraft upgrade status",
        ) from None
    session.print_result(f"feature level {before}→{after}", {"feature_level": after}, dry=dry_run)


@downgrade.command()
@admin_command
async def validate(session: CommandSession) -> None:
    """Check whether nodes can be downgraded to the previous version.

    Exits with status 1 if they cannot.

    Example: mailraft downgrade validate
    """
    cluster = await session.fetch_status()
    reasons = versions.list_downgrade_obstacles(cluster)
    level = versions.get_enabled_level(cluster)
    oldest = feature_levels.get_first_release(level)
    document = {"possible": not reasons, "to": "" if reasons else oldest, "reasons": list(reasons)}
    if reasons:
        session.print_result(f"not possible: {'; '.join(reasons)}", document)
        raise typer.Exit(ExitCode.FAILED)
    session.print_result(
        f"possible, one node at a time, to {oldest} or newer: feature level {level}", document
    )
