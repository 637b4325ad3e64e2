"""Resolves addresses in a listing of all names, to check many changes without reading the store."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence

from mailraft.accounts.addresses.directory import AddressDirectory, DirectoryEntry
from mailraft.accounts.addresses.name_index import NameIndex
from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.client import AsyncClient
from mailraft.wire.addresses import fold


class DirectorySnapshot(AddressDirectory):
    """An address directory that holds only the given entries and those that are assumed later."""

    def __init__(
        self, mail: AsyncClient, entries: Iterable[DirectoryEntry], domains: Sequence[str]
    ) -> None:
        super().__init__(mail, NameIndex(mail), domains)
        self._by_folded: defaultdict[str, dict[str, DirectoryEntry]] = defaultdict(dict)
        for entry in entries:
            self.assume(entry)

    def assume(self, entry: DirectoryEntry) -> None:
        self._by_folded[fold(entry.name)][entry.name] = entry

    def hide(self, name: str) -> None:
        self._by_folded[fold(name)].pop(name, None)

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
            spellings = self._by_folded.get(fold(key), {})
            for name in (key, key.lower(), *spellings):
                entry = spellings.get(name)
                if entry is not None and (entry.is_account or not accounts_only):
                    return entry._replace(extension=extension)
        return None


class SnapshotResolver(AddressResolver):
    """An address resolver whose lookups all use one snapshot, which is `directory`."""

    def __init__(
        self, mail: AsyncClient, entries: Iterable[DirectoryEntry], domains: Sequence[str]
    ) -> None:
        super().__init__(mail, domains)
        self.directory = DirectorySnapshot(mail, entries, domains)

    def _new_directory(self) -> AddressDirectory:
        return self.directory
