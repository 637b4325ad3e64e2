"""Imports accounts from the old server of a migration, and compares them with it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path

from mailraft.accounts.administration.context import AdminContext
from mailraft.client import AsyncClient
from mailraft.cluster.cli.mail.import_account import ImportOptions, import_account
from mailraft.cluster.errors import SettingsError
from mailraft.cluster.volumes.commands import check_temporary_files
from mailraft.migrate.comparison.account import AccountComparison, compare_account
from mailraft.migrate.comparison.digests import ContentDigests, DigestFile
from mailraft.migrate.document_files import list_companion_files
from mailraft.migrate.imports.documents import find_document_file
from mailraft.migrate.imports.report import ImportReport
from mailraft.migrate.sources.imap import open_server
from mailraft.migrate.sources.imap_login import obtain_secret
from mailraft.migrate.sources.reading import FileSource, check_source_exists
from mailraft.migrate.sources.sieve_scripts import SourceScripts, find_scripts, read_scripts
from mailraft.migrate.sources.template import LocationTemplate
from mailraft.wire.limits import UPLOAD_MAX_BYTES


@dataclass(frozen=True, slots=True)
class OldServerOptions:
    """Where the old server has the mail of the accounts. The paths may be templates."""

    location: str
    sieve: str
    password: str = field(repr=False)
    password_file: Path | None
    state: str = ""
    token_file: Path | None = None
    cache: Path | None = None


class OldMailboxes:
    """The mailboxes that some accounts have on the old server."""

    def __init__(self, options: OldServerOptions, names: Sequence[str]) -> None:
        """Expand the templates, and obtain the password. Raises ClusterError."""
        check_temporary_files()
        self._locations = _expand(options.location, names)
        self._states = _expand(options.state, names)
        self._scripts = _expand(options.sieve, names)
        self._password = options.password
        self._password_file = options.password_file
        self._token_file = options.token_file
        downloads = DigestFile(options.cache, options.location) if options.cache else None
        self._digests = ContentDigests(downloads)
        if "://" in options.location and not options.password:
            # A prompt or a pipe yields the password only once. A token is read for every login.
            secret = obtain_secret("the old server", options.password_file, options.token_file)
            if isinstance(secret, str):
                self._password = secret

    async def import_changes(
        self,
        context: AdminContext,
        name: str,
        on_interruption: Callable[[ImportReport], None],
        *,
        dry_run: bool,
    ) -> ImportReport:
        """Import what has changed for an account, including its deletions."""
        options = ImportOptions(
            dry_run=dry_run,
            mailbox="",
            create=False,
            expunge=True,
            keep_uids=True,
            again=False,
            dialect=None,
            password=self._password,
            password_file=self._password_file,
            token_file=self._token_file,
            no_sieve=False,
            uidl_options=None,
            must_continue=True,
        )
        return await import_account(
            context,
            name,
            self._locations[name],
            options,
            state=Path(self._states[name]) if self._states else None,
            sieve=self._find_script_path(name),
            on_interruption=on_interruption,
            show_bar=False,
        )

    async def compare(self, client: AsyncClient, name: str) -> AccountComparison:
        """Compare an account with its old mailbox. A further call reads only new content."""
        location = self._locations[name]
        script_path = self._find_script_path(name)
        scripts = read_scripts(script_path, may_be_empty=True) if script_path else None
        if "://" in location:
            server = open_server(location, self._password_file, self._token_file, self._password)
            with closing(server):
                return await compare_account(client, name, server, scripts, self._digests)
        path = Path(location)
        check_source_exists(path)
        found = find_scripts(path) or SourceScripts()
        if scripts is None or scripts.is_empty:
            scripts = found
        excluded = found.files | scripts.files
        if document_file := find_document_file(path):
            excluded |= list_companion_files(document_file)
        files = FileSource(path, UPLOAD_MAX_BYTES, excluded=excluded)
        return await compare_account(client, name, files, scripts, self._digests)

    def _find_script_path(self, name: str) -> Path | None:
        if not self._scripts:
            return None
        return Path(self._scripts[name])


def _expand(text: str, names: Sequence[str]) -> dict[str, str]:
    """Return the location of each account, or nothing for an empty text. Raises SettingsError."""
    if not text:
        return {}
    unique = set(names)
    if len(unique) == 1 and "%" not in text:
        return {names[0]: text}
    template = LocationTemplate(text)
    locations = {each: template.expand(each) for each in unique}
    if len(set(locations.values())) < len(unique):
        raise SettingsError(f"{text} is the same for several of the accounts", "include %d or %u")
    return locations
