"""Opens one source and its state file, and imports it into one account."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import cast

from mailraft.accounts.administration.accounts import ensure_account
from mailraft.accounts.administration.context import AdminContext
from mailraft.accounts.administration.name_warnings import NewNameCheck
from mailraft.accounts.aliases.former_addresses import FormerAddress
from mailraft.accounts.domains import stages
from mailraft.accounts.dry_run import check_quota
from mailraft.accounts.renaming.intents import read_account
from mailraft.accounts.shares.policy import SharingPolicy
from mailraft.accounts.shares.private_mailboxes import describe_exposure
from mailraft.client import AsyncClient, Consistency
from mailraft.cluster.cli.mail.uidl_options import IMAP_UIDL_NOTE, needs_guids
from mailraft.cluster.cli.output import print_warnings
from mailraft.cluster.errors import ClusterError
from mailraft.cluster.volumes.commands import check_import_state
from mailraft.common.file_status import is_file
from mailraft.common.progress import show_progress
from mailraft.migrate.document_files import list_companion_files
from mailraft.migrate.files import MboxDialect
from mailraft.migrate.global_acl import GlobalAcl
from mailraft.migrate.imports.account import ImportAccount
from mailraft.migrate.imports.documents import find_document_file
from mailraft.migrate.imports.dry_run import DryRunClient
from mailraft.migrate.imports.importer import Importer
from mailraft.migrate.imports.mode import ImportMode
from mailraft.migrate.imports.namesakes import NamesakeError, NamesakeGuard
from mailraft.migrate.imports.report import ImportReport
from mailraft.migrate.imports.rights import RightsImport, SourceAclSettings
from mailraft.migrate.imports.state import ImportState, UidlOptions, choose_state_path
from mailraft.migrate.sources.imap import ImapSource, open_server
from mailraft.migrate.sources.reading import FileSource, check_source_exists
from mailraft.migrate.sources.sieve_scripts import SourceScripts, find_scripts, read_scripts
from mailraft.v1.account_pb2 import Account
from mailraft.wire import errors


@dataclass(frozen=True, slots=True, kw_only=True)
class ImportOptions:
    """The options of `mail import` that are the same for every account."""

    dry_run: bool
    mailbox: str
    create: bool
    expunge: bool
    keep_uids: bool
    again: bool
    dialect: MboxDialect | None
    password: str = field(repr=False)
    password_file: Path | None
    token_file: Path | None
    no_sieve: bool
    uidl_options: UidlOptions | None
    uid_gap: bool = True
    sharing: SharingPolicy | None = None  # Without a policy, no access rights are imported.
    global_acl: GlobalAcl | None = None
    # This is the import of a move. It refuses a source that has nothing in common with the mail of
    # the account, and reverts the changes in the account.
    must_continue: bool = False


async def import_account(
    context: AdminContext,
    account: str,
    source: str,
    options: ImportOptions,
    *,
    state: Path | None,
    sieve: Path | None,
    on_interruption: Callable[[ImportReport], None],
    show_bar: bool = True,
    new_names: NewNameCheck | None = None,
    is_bulk: bool = False,
) -> ImportReport:
    """Import a source. If the import fails midway, `on_interruption` gets the partial report."""
    client = context.client
    # Most users have no scripts, so a missing path is an error only for a single import.
    may_lack_scripts = is_bulk or options.must_continue
    scripts = read_scripts(sieve, may_be_empty=may_lack_scripts) if sieve else None
    is_url = "://" in source
    server = (
        open_server(source, options.password_file, options.token_file, options.password)
        if is_url
        else None
    )
    path = Path(server.name if server else source)
    found, document_file = None, None
    if not server:
        check_source_exists(path)  # Fail before creating a state file next to the source.
        found, document_file = find_scripts(path), find_document_file(path)
    excluded = {file for each in (found, scripts) if each for file in each.files}
    excluded |= list_companion_files(document_file) if document_file else set()
    # With --mailbox, the source is an archive whose filters must not apply to the account.
    is_archive = bool(options.mailbox) or (not server and is_file(path))
    if not (server or is_archive or options.no_sieve) and (scripts is None or scripts.is_empty):
        scripts = found or scripts or SourceScripts()
    guard = NamesakeGuard(
        is_migrating=bool(context.domain_table.get_old_server(account)),
        is_bulk=is_bulk,
        is_archive=is_archive,
        is_move=options.must_continue,
    )
    is_confirmed = options.again and not is_bulk
    state_path = await _choose_state(state, path, account)
    open_state = ImportState.open_copy if options.dry_run else ImportState.open
    with (
        contextlib.closing(server) if server else contextlib.nullcontext(),
        open_state(state_path, account) as import_state,
    ):
        message_source = server or FileSource(
            path, import_state.max_bytes, options.dialect, excluded
        )
        if options.create and await read_account(client, account) is None:
            await _create_account(context, account, import_state, guard, new_names, options)
        writer, record = await _open_account(context, account, options)
        mode = _choose_mode(context, record, options)
        # Measuring a directory blocks the event loop, on which other imports may be waiting.
        size_bytes = message_source.size_bytes() if show_bar else 0
        with show_progress("importing", size_bytes, visible=show_bar) as bar:
            importer = Importer(writer, account, message_source, import_state, options.mailbox, bar)
            if server:
                server.needs_guids = partial(needs_guids, import_state)
                server.reads_rights = options.sharing is not None
                importer.report.notes += [IMAP_UIDL_NOTE] if options.keep_uids else []
            for each in found.paths.values() if found and found is not scripts else ():
                importer.report.record_ignored(str(each), "Sieve script that was not requested")
            try:
                await importer.run(
                    expunge=options.expunge,
                    keep_uids=options.keep_uids,
                    uid_gap=options.uid_gap,
                    again=options.again,
                    scripts=scripts,
                    document_file=None if options.mailbox else document_file,
                    uidl_options=options.uidl_options,
                    mode=mode,
                    location=_identify_source(path, server),
                    guard=None if is_confirmed else guard,
                )
                importer.report.notes += _list_warnings(
                    await writer.get_account(account), importer.report, mode
                )
                target = ImportAccount(client, account, import_state, importer.report)
                settings = _build_acl_settings(account, path, server, options.global_acl)
                await _import_rights(target, importer, settings, options)
            except NamesakeError as error:
                if not is_bulk or stages.MigrationMark.read(record) != stages.LOCAL_MARK:
                    raise
                # The account is known to have no old mailbox, so none of its mail is missing.
                importer.report.notes.append(error.message)
            except errors.MailraftError, ClusterError, asyncio.CancelledError:
                report = importer.report
                if report.found or report.scripts or report.skipped or mode.is_move:
                    on_interruption(importer.report)
                raise
    return importer.report


async def _choose_state(requested: Path | None, source: Path, account: str) -> Path:
    """Return the path of the state file. Raises ClusterError if it lacks required encryption."""
    path = requested or choose_state_path(source, account)
    await asyncio.to_thread(check_import_state, path)
    return path


async def _create_account(
    context: AdminContext,
    account: str,
    state: ImportState,
    guard: NamesakeGuard,
    new_names: NewNameCheck | None,
    options: ImportOptions,
) -> None:
    names = new_names or NewNameCheck(context.client, domains=context.domain_table)
    keep_former_address = guard.is_bulk or state.has_destinations()
    if not await FormerAddress.find(context.client, account):  # That refusal names the rename.
        guard.check_creation(state, (await context.client.cluster_map()).cluster_id)
    warnings = await ensure_account(
        context, account, names, keep_former_address=keep_former_address, dry_run=options.dry_run
    )
    print_warnings(warnings)


async def _open_account(
    context: AdminContext, name: str, options: ImportOptions
) -> tuple[AsyncClient, Account]:
    """Return an account, and a client that cannot write to a later account of the same name."""
    if options.dry_run:
        simulated = await DryRunClient.open(context.client, name, create=options.create)
        return cast("AsyncClient", simulated), await simulated.get_account(name)
    account = await context.client.get_account(name, consistency=Consistency.LINEARIZABLE)
    return context.bind_client(account), account


def _identify_source(path: Path, server: ImapSource | None) -> str:
    return server.name if server else str(path.resolve())


def _choose_mode(context: AdminContext, account: Account, options: ImportOptions) -> ImportMode:
    if not stages.has_old_mailbox(context.domain_table, account):
        if options.must_continue:
            raise ClusterError("another command has moved it, or has finished the migration")
        return ImportMode.ORDINARY
    stage = stages.MigrationMark.read(account).stage
    if stage in (stages.MigrationStage.MOVED, stages.MigrationStage.MOVING_BACK):
        return ImportMode.AFTER_MOVE
    if not options.must_continue:
        return ImportMode.BEFORE_MOVE
    if stage is stages.MigrationStage.MOVING or options.dry_run:
        return ImportMode.MOVE_END
    return ImportMode.MOVE_START


def _list_warnings(account: Account, report: ImportReport, mode: ImportMode) -> list[str]:
    warnings = describe_exposure(account) if report.imported else []
    if mode.is_migration:
        try:
            check_quota(account, 0, 0)
        except errors.OverQuotaError:
            warnings.append(
                "the account is above its quota, so it receives no new mail here until the quota "
                "is raised or mail is deleted"
            )
    return warnings


def _build_acl_settings(
    account: str, path: Path, server: ImapSource | None, global_acl: GlobalAcl | None
) -> SourceAclSettings:
    if server is not None:
        has_domains = "@" in server.owner
        return SourceAclSettings(server.owner, server.master_user, has_domains, global_acl)
    domain = account.partition("@")[2]
    is_in_path = bool(domain) and not {domain, account}.isdisjoint(path.absolute().parts)
    return SourceAclSettings(account, has_domains=is_in_path, global_acl=global_acl)


async def _import_rights(
    target: ImportAccount, importer: Importer, settings: SourceAclSettings, options: ImportOptions
) -> None:
    if options.sharing is not None:
        rights = RightsImport(target, options.sharing, settings, dry_run=options.dry_run)
        await rights.run(importer.targets)
        return
    for each in importer.targets:
        if each.folder.acl:
            path = "/".join(each.folder.path)
            target.report.record_ignored(path, "access rights, which need --keep-rights")
