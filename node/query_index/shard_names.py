"""The names of the accounts and aliases of one replica, sorted for SearchNames.

The index exists only in memory. It is built in small steps while entries are being applied. The
steps read all names once, sort them, and then read those again that have changed in the meantime.
No iterator of the store stays open between two steps, because a build can be abandoned.
"""

from __future__ import annotations

import heapq
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import islice

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import Delete, Effect, LiveView, Put
from mailraft.node.engine import keys
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.queries import logins
from mailraft.node.query_index.sorted_names import SortedNames
from mailraft.node.query_index.target_holders import TargetHolders
from mailraft.v1.account_pb2 import NAME_KIND_ALIAS, NAME_KIND_GROUP, NAME_KIND_TEAM, NAME_KIND_USER
from mailraft.wire import name_search
from mailraft.wire.memory import process_budget
from mailraft.wire.slots import compute_slot

# One step reads or sorts this many names, which takes a few milliseconds.
READ_NAMES_MAX = 128
SORTED_NAMES_MAX = 2_048
_NAME_BYTES = 200  # This estimates the memory for one name and its entries in the lists.

_TEAM_MARK = name_search.TEAM_ATTRIBUTE.encode()
_FORWARD_MARK = name_search.FORWARD_ATTRIBUTE.encode()


class ShardNames:
    """Indexes the names in some slots of one generation of a replica's state."""

    def __init__(self, view: LiveView, slots: range) -> None:
        self.view, self.slots = view, slots
        self._kinds: dict[str, int] = {}
        # The key is a kind and a domain. None stands for all domains.
        self._lists: dict[tuple[int, str | None], SortedNames] = {}
        self._holders = TargetHolders()
        self._is_sorted = False
        self._outdated: set[str] = set()  # These names have changed before the lists were sorted.
        self._steps = self._build()
        process_budget.register("name_index", self, lambda self: len(self._kinds) * _NAME_BYTES)

    def read_next(self) -> bool:
        """Do one step of the build, or return False if the index is complete."""
        for _ in self._steps:
            return True
        return False

    def close(self) -> None:
        """End an unfinished build, whose reference cycle would keep the view's rows on the disk."""
        self._steps = iter(())

    def apply(self, effects: Iterable[Effect]) -> None:
        """Update the index after the effects of an entry have been written."""
        for effect in effects:
            if not isinstance(effect, Put | Delete):
                continue  # A range deletion removes no name of these slots without its own effect.
            if keys.is_account_record(effect.key):
                name = keys.parse_account(effect.key).decode()
                if isinstance(effect, Delete) or not self._remains_plain(name, effect.value):
                    self._refresh(name)
            elif effect.key.startswith(keys.ALIASES[0]):
                self._refresh(keys.alias_name(effect.key))

    def select(self, kinds: Collection[int], domains: Collection[str]) -> list[SortedNames]:
        """Return the lists with the names of some kinds in some domains, or else in all domains."""
        scopes: list[str | None] = [*domains] if domains else [None]
        wanted = ((kind, scope) for kind in kinds for scope in scopes)
        return [self._lists[each] for each in wanted if each in self._lists]

    def find_holders(
        self, kinds: Collection[int], user: str, after: str, domains: Collection[str] = ()
    ) -> Iterator[str]:
        """Yield the names that follow `after` and may have a target for a user, in order."""
        after_key = name_search.get_sort_key(after)
        for key in sorted(map(name_search.get_sort_key, self._holders.find(user, domains))):
            if key > after_key and self._kinds[key[1]] in kinds:
                yield key[1]

    def _build(self) -> Iterator[None]:
        yield from self._read_accounts()
        yield from self._read_aliases()
        yield from self._sort_names()
        self._is_sorted = True
        while self._outdated:
            self._refresh(self._outdated.pop())
            yield

    def _read_accounts(self) -> Iterator[None]:
        start = keys.U16.pack(self.slots.start)
        end = keys.U16.pack(self.slots.stop)
        while rows := self.view.read_first_rows(start, end, READ_NAMES_MAX):
            for key, stored in rows:
                if not keys.is_account_record(key):
                    continue
                name = keys.parse_account(key).decode()
                kind, targets = _classify_account(name, stored)
                if kind is not None:
                    self._kinds[name] = kind
                if targets:
                    self._holders.replace(name, targets)
            start = keys.skip_account(rows[-1][0])
            yield

    def _read_aliases(self) -> Iterator[None]:
        after = b""
        while rows := list(logins.scan_aliases(self.view, after, READ_NAMES_MAX, self.slots)):
            after = rows[-1][0]
            aliases = {
                name: record.targets
                for _, name, record in rows
                if name not in self._kinds and not name_search.is_hidden(name)
            }
            self._kinds.update(dict.fromkeys(aliases, NAME_KIND_ALIAS))
            for name, targets in aliases.items():
                self._holders.replace(name, targets)
                yield  # An alias can have many targets.

    def _sort_names(self) -> Iterator[None]:
        """Fill the lists by a merge sort, because a single sort would block the event loop."""
        unsorted = map(name_search.get_sort_key, self._kinds)
        parts = []
        while part := sorted(islice(unsorted, SORTED_NAMES_MAX), reverse=True):
            parts.append(_pop_all(part))
            yield
        merged = heapq.merge(*parts)
        while part := list(islice(merged, SORTED_NAMES_MAX)):
            additions = defaultdict[tuple[int, str | None], list[str]](list)
            for _, name in part:
                kind = self._kinds[name]
                additions[kind, None].append(name)
                additions[kind, name_search.get_domain(name)].append(name)
            for key, names in additions.items():
                self._lists.setdefault(key, SortedNames()).extend(names)
            yield

    def _remains_plain(self, name: str, record: bytes) -> bool:
        """Return whether an account was and still is a user without forwarding addresses.

        Every delivery rewrites an account record, so this case is decided without parsing it.
        """
        was_plain = self._kinds.get(name) == NAME_KIND_USER and name not in self._holders
        return was_plain and _TEAM_MARK not in record and _FORWARD_MARK not in record

    def _refresh(self, name: str) -> None:
        old, (new, targets) = self._kinds.get(name), self._read_kind_and_targets(name)
        if not self._is_sorted:
            if old is None and new is None:
                self._outdated.discard(name)  # An abandoned build must not collect deleted names.
            else:
                self._outdated.add(name)
            return
        self._holders.replace(name, targets)
        if old == new:
            return
        for domain in (None, name_search.get_domain(name)):
            if old is not None:
                self._lists[old, domain].remove(name)
                if not self._lists[old, domain]:
                    del self._lists[old, domain]
            if new is not None:
                self._lists.setdefault((new, domain), SortedNames()).add(name)
        if new is None:
            del self._kinds[name]
        else:
            self._kinds[name] = new

    def _read_kind_and_targets(self, name: str) -> tuple[int | None, Sequence[str]]:
        if compute_slot(name) not in self.slots:
            return None, ()
        # Unlike get(), this does not evict the rows that deliveries need from the view's cache.
        [stored] = self.view.get_many([keys.account_record(account_key_prefix(name))])
        if stored is not None:
            return _classify_account(name, stored)
        if name_search.is_hidden(name) or not logins.has_alias(self.view, name):
            return None, ()
        return NAME_KIND_ALIAS, logins.get_alias(self.view, name).targets


def _classify_account(name: str, stored: bytes) -> tuple[int | None, Sequence[str]]:
    """Return the kind of an account, or None if it is not listed, and its forwarding addresses."""
    if name_search.is_hidden(name):
        return (NAME_KIND_GROUP if name_search.is_group(name) else None), ()
    if _TEAM_MARK not in stored and _FORWARD_MARK not in stored:
        return NAME_KIND_USER, ()
    record = record_pb2.AccountRecord.FromString(stored)
    attributes = {each.key: each.value for each in record.attributes}
    kind = NAME_KIND_TEAM if name_search.TEAM_ATTRIBUTE in attributes else NAME_KIND_USER
    forwarding = attributes.get(name_search.FORWARD_ATTRIBUTE, "")
    return kind, forwarding.split("\n") if forwarding else ()


def _pop_all(sort_keys: list[tuple[str, str]]) -> Iterator[tuple[str, str]]:
    """Empty a list from its end, so that the last step of a merge need not free all keys."""
    while sort_keys:
        yield sort_keys.pop()
