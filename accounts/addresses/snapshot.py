"""Resolves addresses in a listing of all names, to check many changes without reading the store."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Final

from mailraft.accounts.addresses.directory import AddressDirectory, DirectoryEntry
from mailraft.accounts.addresses.name_index import NameIndex
from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.accounts.domains.table import Domains
from mailraft.client import AsyncClient
from mailraft.common.concurrency import run_concurrently
from mailraft.wire.addresses import fold

_CONCURRENT_READS_MAX: Final = 16


class DirectorySnapshot(AddressDirectory):
    """An address directory that holds only the given entries and those that are assumed later.

    With `is_partial`, each other name is read from the store when it is first needed.
    """

    def __init__(
        self,
        mail: AsyncClient,
        entries: Iterable[DirectoryEntry],
        domains: Domains,
        *,
        is_partial: bool = False,
    ) -> None:
        super().__init__(mail, NameIndex(mail), domains)
        self._by_folded: defaultdict[str, dict[str, DirectoryEntry]] = defaultdict(dict)
        self._hidden: set[str] = set()
        self._store = AddressDirectory(mail, self._index, self.table) if is_partial else None
        for entry in entries:
            self.assume(entry)

    def assume(self, entry: DirectoryEntry) -> None:
        self._by_folded[fold(entry.name)][entry.name] = entry

    def hide(self, name: str) -> None:
        self._hidden.add(name)
        self._by_folded[fold(name)].pop(name, None)

    async def load(self, names: Iterable[str]) -> list[DirectoryEntry]:
        """Add the entries with exactly these names to a partial snapshot, and return them."""
        assert self._store is not None
        reads = (partial(self._store.find_exact, each) for each in names)
        entries = [each for each in await run_concurrently(reads, _CONCURRENT_READS_MAX) if each]
        for entry in entries:
            self._add_stored(entry)
        return entries

    def complete(self, entries: Iterable[DirectoryEntry]) -> None:
        """Add a listing of all names to a partial snapshot, which then stops reading the store."""
        self._store = None
        for entry in entries:
            self._add_stored(entry)

    def _add_stored(self, entry: DirectoryEntry) -> None:
        if entry.name not in self._hidden and entry.name not in self._by_folded[fold(entry.name)]:
            self.assume(entry)

    async def _read(self, name: str) -> DirectoryEntry | None:
        return self._by_folded.get(fold(name), {}).get(name)

    async def _read_pointers(self, key: str, responses: object) -> None:
        self._spellings[fold(key)] = list(self._by_folded.get(fold(key), ()))

    async def _search(
        self,
        keys: Sequence[tuple[str, str]],
        *,
        accounts_only: bool = False,
        pointers_first: bool = False,
    ) -> DirectoryEntry | None:
        for key, extension in keys:
            if self._store and (stored := await self._store.find_name(key)):
                self._add_stored(stored)
            spellings = self._by_folded.get(fold(key), {})
            for name in (key, key.lower(), *spellings):
                entry = spellings.get(name)
                if entry is not None and (entry.is_account or not accounts_only):
                    return entry._replace(extension=extension)
        return None


class SnapshotResolver(AddressResolver):
    """An address resolver whose lookups all use one snapshot, which is `directory`."""

    def __init__(
        self,
        mail: AsyncClient,
        entries: Iterable[DirectoryEntry],
        domains: Domains,
        *,
        is_partial: bool = False,
    ) -> None:
        super().__init__(mail, domains)
        self.directory = DirectorySnapshot(mail, entries, self.table, is_partial=is_partial)

    def _new_directory(self) -> AddressDirectory:
        return self.directory
