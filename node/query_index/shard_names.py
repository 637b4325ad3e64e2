"""The names of the accounts and aliases of one replica, sorted for SearchNames.

The index exists only in memory. It is built in small steps while entries are being applied. Both a
step and an applied entry copy the current state of a name, so their order does not matter.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import Delete, Effect, Put, View
from mailraft.node.engine import keys
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.queries import logins, queries
from mailraft.node.query_index.sorted_names import SortedNames
from mailraft.v1.account_pb2 import NAME_KIND_ALIAS, NAME_KIND_TEAM, NAME_KIND_USER
from mailraft.wire import name_search
from mailraft.wire.slots import compute_slot

_TEAM_MARK = name_search.TEAM_ATTRIBUTE.encode()


class ShardNames:
    """Indexes the names in some slots of one generation of a replica's state."""

    def __init__(self, view: View, slots: range) -> None:
        self.view, self.slots = view, slots
        self._kinds: dict[str, int] = {}
        # The key is a kind and a domain. None stands for all domains.
        self._lists: dict[tuple[int, str | None], SortedNames] = {}
        self._unread = _scan_names(view, slots)

    def read_next(self) -> bool:
        """Index one more stored name, or return False if the index is complete."""
        name = next(self._unread, None)
        if name is not None:
            self._refresh(name)
        return name is not None

    def apply(self, effects: Iterable[Effect]) -> None:
        """Update the index after the effects of an entry have been written."""
        for effect in effects:
            if not isinstance(effect, Put | Delete):
                continue  # A range deletion removes no name of these slots without its own effect.
            if keys.is_account_record(effect.key):
                name = keys.parse_account(effect.key).decode()
                # Every delivery rewrites an account record, so that case must be cheap.
                is_user = isinstance(effect, Put) and _TEAM_MARK not in effect.value
                if not is_user or self._kinds.get(name) != NAME_KIND_USER:
                    self._refresh(name)
            elif effect.key.startswith(keys.ALIASES[0]):
                self._refresh(keys.alias_name(effect.key))

    def select(self, kinds: Collection[int], domains: Collection[str]) -> list[SortedNames]:
        """Return the lists with the names of some kinds in some domains, or else in all domains."""
        wanted = ((kind, domain) for kind in kinds for domain in domains or [None])
        return [self._lists[each] for each in wanted if each in self._lists]

    def _refresh(self, name: str) -> None:
        old, new = self._kinds.get(name), self._read_kind(name)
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

    def _read_kind(self, name: str) -> int | None:
        if name_search.is_hidden(name) or compute_slot(name) not in self.slots:
            return None
        # Unlike get(), this does not evict the rows that deliveries need from the view's cache.
        [stored] = self.view.get_many([keys.account_record(account_key_prefix(name))])
        if stored is None:
            return NAME_KIND_ALIAS if logins.has_alias(self.view, name) else None
        attributes = record_pb2.AccountRecord.FromString(stored).attributes
        is_team = any(each.key == name_search.TEAM_ATTRIBUTE for each in attributes)
        return NAME_KIND_TEAM if is_team else NAME_KIND_USER


def _scan_names(view: View, slots: range) -> Iterator[str]:
    """Yield all stored names, without keeping an iterator of the store open between them."""
    for name, _ in queries.scan_account_names(view, "", slots):
        yield name
    after = b""
    while rows := list(logins.scan_aliases(view, after, 1, slots)):
        after, name, _ = rows[0]
        yield name
