"""The `mailraft restore` commands: restore one account, or a whole cluster into a new one."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated

import typer

from mailraft.cluster.backup.when import when
from mailraft.cluster.cli.backup.backup import OfOption, ScratchOption, StoreOption, opened
from mailraft.cluster.cli.mail.account import AccountArgument
from mailraft.cluster.cli.output import Output, fail, say
from mailraft.cluster.cli.quantities import time_ms
from mailraft.cluster.cli.session import DryRunOption, Session, admin_command
from mailraft.cluster.errors import ExitCode
from mailraft.cluster.progress import progress

if TYPE_CHECKING:
    from mailraft.cluster.backup.restoring.restore import Target
    from mailraft.v1 import admin_pb2

app = typer.Typer(
    help="Restore from a backup: account, cluster.", no_args_is_help=True, rich_markup_mode=None
)


AtOption = Annotated[
    int | None,
    typer.Option(
        "--at",
        parser=time_ms,
        metavar="TIME",
        help="Point in time to restore, for example 2026-11-24T12:00:00Z. Default: the latest "
        "archived state.",
        show_default=False,
    ),
]


@app.command("account")
@admin_command
async def restore_account(
    it: Session,
    account: AccountArgument,
    store: StoreOption,
    at: AtOption = None,
    into: Annotated[
        str,
        typer.Option(
            "--into", metavar="ACCOUNT", help="Restore into this account. Default: in place."
        ),
    ] = "",
    keep_new: Annotated[
        bool, typer.Option("--keep-new", help="Keep messages and mailboxes that were added later.")
    ] = False,
    before_recovery: Annotated[
        bool,
        typer.Option(
            "--before-recovery",
            help="Restore only the data that `mailraft unsafe recover` lost.",
        ),
    ] = False,
    of: OfOption = "",
    scratch: ScratchOption = None,
    dry_run: DryRunOption = False,
) -> None:
    """Restore an account to a point in time.

    In an in-place restore, unchanged messages keep their IDs and UIDs, and the others are written
    again with new ones. Messages that arrived later are expunged and can be undeleted. With
    --keep-new they are kept, as are mailboxes that were created or renamed later. With --into, the
    existing contents of the target account are kept.

    Example: mailraft restore account alice --store /srv/backup
    """
    from mailraft.cluster.backup.restoring import restore

    if before_recovery and at is not None:
        raise typer.BadParameter("--before-recovery and --at cannot be combined")
    began_s = time.monotonic()
    folder, cluster_id = opened(store, of)
    async with _target(it) as target:
        with progress("restoring", 0) as bar:
            written = await restore.restore_account(
                folder,
                cluster_id,
                target,
                account,
                at_ms=at,
                into=into,
                keep_new=keep_new,
                before_recovery=before_recovery,
                dry_run=dry_run,
                folder=scratch,
                tell=bar.advance,
            )
    line = (
        f"restored {written.account_id} messages={written.messages} appended={written.appended}"
        f" changed={written.changed} expunged={written.expunged} kept={written.kept}"
        f" mailboxes={written.mailboxes}"
    )
    if written.left:
        line += (
            f" left={len(written.left)} (newer mailboxes that were kept because they received mail)"
        )
    line += f" in {time.monotonic() - began_s:.1f} s"
    it.tell(line, asdict(written), dry=dry_run)
    _tell_rest(it, written.notes, written.damaged)


@app.command("cluster")
@admin_command
async def restore_cluster(
    it: Session,
    store: StoreOption,
    at: AtOption = None,
    backup: Annotated[
        str, typer.Option("--backup", metavar="ID", help="Start from this backup.")
    ] = "",
    of: OfOption = "",
    scratch: ScratchOption = None,
    dry_run: DryRunOption = False,
) -> None:
    """Restore every account in a backup into this cluster.

    The cluster may differ in size from the original. Cluster settings (`mailraft settings get`) are
    restored too. If the restore is interrupted, run it again to resume. Clients may use the new
    cluster during the restore, and their changes are kept.

    Example: mailraft restore cluster --store /srv/backup
    """
    from mailraft.cluster.backup.format.manifest import backups
    from mailraft.cluster.backup.restoring import restore
    from mailraft.cluster.cli.describe import size

    began_s = time.monotonic()
    folder, cluster_id = opened(store, of)
    known = backups(folder, cluster_id)
    async with _target(it) as target:
        restore.check_other(target, cluster_id)
        settings = restore.settings_at(folder, cluster_id, at_ms=at, backup=backup)
        changed = await _bring(it, settings, dry_run=dry_run)
        with progress("restoring", 2 * known[-1].size_bytes if known else 0) as bar:
            done = await restore.restore_cluster(
                folder,
                cluster_id,
                target,
                at_ms=at,
                backup=backup,
                dry_run=dry_run,
                folder=scratch,
                tell=bar.advance,
            )
    line = (
        f"restored shards={done.shards} accounts={done.accounts} messages={done.messages} "
        f"appended={done.appended} kept={done.kept} deleted={done.deleted} "
        f"bytes={size(done.new_bytes)} newest={when(done.clock_ms)} "
        f"settings={','.join(changed) or 'unchanged'} in {time.monotonic() - began_s:.1f} s"
    )
    it.tell(line, {**asdict(done), "settings": changed}, dry=dry_run)
    _tell_rest(it, done.notes, [*done.failed, *done.damaged])


def _tell_rest(it: Session, notes: list[str], problems: list[str]) -> None:
    """Print the notes and problems of a restore, and exit with an error if there are problems."""
    if it.output is Output.TABLE:
        for note in notes:
            say(note)
        for problem in problems:
            say(problem, err=True)
    if problems:
        message = f"{len(problems)} messages or accounts could not be restored intact"
        hint = "everything else was restored; to find an intact backup, run: mailraft backup verify"
        fail(it.output, "BACKUP_DAMAGED", message, hint, ExitCode.FAILED)


async def _bring(it: Session, wanted: admin_pb2.Settings | None, *, dry_run: bool) -> list[str]:
    """Restore the cluster settings from the backup and return the names of those that differed."""
    if wanted is None:
        return []
    now = await it.operator.settings()
    names = [each.name for each in wanted.DESCRIPTOR.fields if each.name != "etag"]
    changed = [name for name in names if getattr(now, name) != getattr(wanted, name)]
    if changed:
        await it.operator.change_settings(wanted, changed, validate=dry_run)
    return [name.removesuffix("_ms") for name in changed]


@asynccontextmanager
async def _target(it: Session) -> AsyncIterator[Target]:
    from mailraft.cluster.backup.nodes import Nodes
    from mailraft.cluster.backup.restoring.restore import Target

    async with (
        Nodes(await it.operator.map(), it.connection.credentials, it.operator.map) as nodes,
        it.connection.client() as client,
    ):
        yield Target(client, nodes)
