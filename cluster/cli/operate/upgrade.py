"""The `mailraft upgrade` and `mailraft downgrade` commands. See docs/upgrade.md."""

from __future__ import annotations

import typer

from mailraft.cluster.cli.session import DryRunOption, Session, YesOption, admin_command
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
async def status(it: Session) -> None:
    """Show node versions, the feature level and the next step.

    Example: mailraft upgrade status
    """
    cluster = await it.status()
    enabled, coming = versions.enabled(cluster), versions.next_step(cluster)
    line = f"feature_level={enabled} versions: {versions.versions(cluster)}"
    described = {
        "feature_level": enabled,
        "next": coming,
        "nodes": [
            {
                "node": each.node.id,
                "name": each.node.name,
                "version": each.node.version,
                "feature_level": versions.understood(each) or 0,
                "reachable": each.reachable,
            }
            for each in cluster.nodes
        ],
    }
    it.tell(f"{line}; next: {coming}" if coming else f"{line}; nothing to do", described)
    rows: list[tuple[object, ...]] = [
        (
            each.node.name,
            each.node.version or "-",
            versions.understood(each) or "-",
            "yes" if each.reachable else "UNREACHABLE",
        )
        for each in cluster.nodes
    ]
    it.table(("NODE", "VERSION", "MAX LEVEL", "REACHABLE"), rows)


@app.command()
@admin_command
async def finalize(
    it: Session,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Enable the features of the new version.

    Afterwards nodes can no longer be downgraded. The command is rejected while a node runs an older
    version or is unreachable, and the error names that node.

    Example: mailraft upgrade finalize --yes
    """
    before = versions.enabled(await it.status())
    try:
        after = await it.operator.finalize(validate=True)
        if not dry_run and after > before:
            question = (
                f"Enable feature level {after}? Nodes can then not be downgraded to a version "
                "that lacks it."
            )
            it.confirm(question, yes=yes)
            after = await it.operator.finalize(after)
    except errors.UnimplementedError:
        raise ClusterError(
            "the leader of the meta group runs a version without feature levels",
            "upgrade the other nodes first: mailraft upgrade status",
        ) from None
    it.tell(f"feature level {before}→{after}", {"feature_level": after}, dry=dry_run)


@downgrade.command()
@admin_command
async def validate(it: Session) -> None:
    """Check whether nodes can be downgraded to the previous version.

    Exits with status 1 if they cannot.

    Example: mailraft downgrade validate
    """
    cluster = await it.status()
    reasons = versions.obstacles(cluster)
    level = versions.enabled(cluster)
    oldest = feature_levels.version_of(level)
    described = {"possible": not reasons, "to": "" if reasons else oldest, "reasons": list(reasons)}
    if reasons:
        it.tell(f"not possible: {'; '.join(reasons)}", described)
        raise typer.Exit(ExitCode.FAILED)
    it.tell(f"possible, one node at a time, to {oldest} or newer: feature level {level}", described)
