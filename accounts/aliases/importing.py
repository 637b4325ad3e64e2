"""Stores the entries of an aliases(5) or virtual(5) file as aliases.

The whole file is checked before the first write, so a dry run reports what a real run would do, and
an alias may refer to one that a later line defines.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

from mailraft.accounts.addresses.directory import AddressDirectory, DirectoryEntry
from mailraft.accounts.addresses.snapshot import SnapshotResolver
from mailraft.accounts.administration.name_warnings import NewNameCheck
from mailraft.accounts.aliases import table as alias_table
from mailraft.accounts.aliases.alias_file import AliasLine
from mailraft.accounts.aliases.references import list_entries
from mailraft.accounts.aliases.table import InvalidAliasError
from mailraft.client import AsyncClient
from mailraft.common.concurrency import run_concurrently
from mailraft.common.progress import ProgressBar
from mailraft.wire import errors
from mailraft.wire.addresses import MailAddress, ascii_domain, fold

CONCURRENT_WRITES: Final = 16
# These errors concern one line. Any other, such as an unreachable cluster, ends the import.
_LINE_ERRORS = (
    InvalidAliasError,
    errors.NotFoundError,
    errors.InvalidArgumentError,
    errors.AccountExistsError,
    errors.AccountNotAllowedError,
    errors.LimitReachedError,
)


class AliasRemark(NamedTuple):
    """A rejection or notice about one line of an alias file."""

    line: int
    alias: str
    why: str


class _PlannedAlias(NamedTuple):
    source: AliasLine
    entry: DirectoryEntry
    before: DirectoryEntry | None


@dataclass(slots=True)
class AliasImportReport:
    """The result of importing an alias file."""

    created: int = 0
    changed: int = 0
    unchanged: int = 0
    refused: list[AliasRemark] = field(default_factory=list)
    notices: list[AliasRemark] = field(default_factory=list)


class AliasImport:
    """One run of `mailraft alias import`.

    If `domain` is given, it is appended to the names and targets that have none. With `force`,
    loops and targets that do not exist are accepted.
    """

    def __init__(
        self, client: AsyncClient, *, domain: str = "", force: bool = False, dry_run: bool = False
    ) -> None:
        self._client, self._domain, self._force, self._dry_run = client, domain, force, dry_run
        self._report = AliasImportReport()

    async def run(self, lines: Sequence[AliasLine], bar: ProgressBar) -> AliasImportReport:
        """Import all lines. Raises MailraftError if the cluster fails."""
        entries = await list_entries(self._client)
        # Only gateways know the local domains, so they are inferred as AliasReferences does.
        names = [*(each.name for each in entries), *(self._qualify(each.name) for each in lines)]
        domains = sorted({"", *(ascii_domain(MailAddress.parse(each).domain) for each in names)})
        addresses = SnapshotResolver(self._client, entries, domains)
        planned = await self._plan(lines, addresses.directory)
        if not self._force:
            planned = await self._check(planned, addresses)
        new_names = NewNameCheck(self._client, entries)
        for each in planned:
            new_names.assume(each.entry)  # An alias may lead to one that a later line defines.
        for each in planned:
            for warning in await new_names.check_alias(each.entry):
                self._add_notice(each.source, f"warning: {warning}")
        bar.advance(len(lines) - len(planned))
        await run_concurrently(
            (partial(self._store, each, bar) for each in planned), CONCURRENT_WRITES
        )
        self._report.refused.sort()
        self._report.notices.sort()
        return self._report

    async def _plan(
        self, lines: Sequence[AliasLine], directory: AddressDirectory
    ) -> list[_PlannedAlias]:
        planned, first_lines = [], dict[str, int]()
        for line in lines:
            key = fold(self._qualify(line.name))
            # As in Postfix, the first line for a name counts, even if it cannot be imported.
            first = first_lines.setdefault(key, line.line) if key else line.line
            if line.is_domain:
                self._add_notice(line, "this is a domain: add it to virtual_mailbox_domains")
            elif first != line.line:
                self._add_notice(line, f"ignored, because line {first} has the same name")
            else:
                try:
                    planned += await self._plan_line(line, directory)
                except _LINE_ERRORS as error:
                    self._refuse(line, error.message)
        return planned

    async def _plan_line(self, line: AliasLine, directory: AddressDirectory) -> list[_PlannedAlias]:
        if line.error:
            raise InvalidAliasError(line.error)
        name = self._qualify(line.name).lower()
        targets = list(dict.fromkeys(map(self._qualify, line.targets)))
        before = await directory.find_name(name)
        entry = alias_table.build_entry(name, targets, before)
        if before is None and [fold(each) for each in targets] == [fold(name)]:
            # Postfix needs such a line to exempt a mailbox from a catch-all, but mailraft does not.
            owner = await directory.find(MailAddress.parse(name))
            if owner is not None and owner.is_account:
                before = entry
        if before is not None and before.targets == entry.targets:
            if before.forwards_only:
                self._add_notice(line, "the account still keeps no copy; `alias set` changes that")
            self._report.unchanged += 1
            return []
        return [_PlannedAlias(line, entry, before)]

    async def _check(
        self, planned: list[_PlannedAlias], addresses: SnapshotResolver
    ) -> list[_PlannedAlias]:
        """Return the aliases that are valid together. A rejected one can invalidate others."""
        directory = addresses.directory
        for each in planned:
            directory.assume(each.entry)
        while True:
            valid, invalid = [], []
            for each in planned:
                try:
                    await alias_table.check_targets(addresses, each.entry)
                    valid.append(each)
                except InvalidAliasError as error:
                    self._refuse(each.source, f"{error.message}; {error.hint}")
                    invalid.append(each)
            if not invalid:
                return valid
            for each in invalid:
                if each.before is None:
                    directory.hide(each.entry.name)
                else:
                    directory.assume(each.before)
            planned = valid

    async def _store(self, planned: _PlannedAlias, bar: ProgressBar) -> None:
        line, entry, before = planned
        try:
            if not self._dry_run:
                await alias_table.store_entry(self._client, entry)
        except _LINE_ERRORS as error:
            self._refuse(line, error.message)
            return
        finally:
            bar.advance(1)
        if before is not None and before.targets:
            self._report.changed += 1
            self._add_notice(line, f"replaces the targets {' '.join(before.targets)}")
        else:
            self._report.created += 1
        for path in line.included:
            self._add_notice(
                line, f"the addresses in {path} are copied; later edits have no effect"
            )

    def _qualify(self, name: str) -> str:
        address = MailAddress.parse(name)
        if address.domain or not self._domain or not name:
            return name
        return f"{name}@{self._domain}"

    def _refuse(self, line: AliasLine, why: str) -> None:
        self._report.refused.append(AliasRemark(line.line, line.name, why))

    def _add_notice(self, line: AliasLine, why: str) -> None:
        self._report.notices.append(AliasRemark(line.line, line.name, why))
