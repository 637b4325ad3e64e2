"""The names of the accounts and aliases of one replica, sorted for SearchNames.

The index exists only in memory. It is built in small steps while entries are being applied. Both a
step and an applied entry copy the current state of a name, so their order does not matter.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import Delete, Effect, Put, View
from mailraft.node.engine import keys
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.queries import logins, queries
from mailraft.node.query_index.sorted_names import SortedNames
from mailraft.node.query_index.target_holders import TargetHolders
from mailraft.v1.account_pb2 import NAME_KIND_ALIAS, NAME_KIND_GROUP, NAME_KIND_TEAM, NAME_KIND_USER
from mailraft.wire import name_search
from mailraft.wire.slots import compute_slot

_TEAM_MARK = name_search.TEAM_ATTRIBUTE.encode()
_FORWARD_MARK = name_search.FORWARD_ATTRIBUTE.encode()


class ShardNames:
    """Indexes the names in some slots of one generation of a replica's state."""

    def __init__(self, view: View, slots: range) -> None:
        self.view, self.slots = view, slots
        self._kinds: dict[str, int] = {}
        # The key is a kind and a domain. None stands for all domains.
        self._lists: dict[tuple[int, str | None], SortedNames] = {}
        self._holders = TargetHolders()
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

    def _remains_plain(self, name: str, record: bytes) -> bool:
        """Return whether an account was and still is a user without forwarding addresses.

        Every delivery rewrites an account record, so this case is decided without parsing it.
        """
        was_plain = self._kinds.get(name) == NAME_KIND_USER and name not in self._holders
        return was_plain and _TEAM_MARK not in record and _FORWARD_MARK not in record

    def _refresh(self, name: str) -> None:
        old, (new, targets) = self._kinds.get(name), self._read_kind_and_targets(name)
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
        is_group = name_search.is_group(name)
        if (name_search.is_hidden(name) and not is_group) or compute_slot(name) not in self.slots:
            return None, ()
        # Unlike get(), this does not evict the rows that deliveries need from the view's cache.
        [stored] = self.view.get_many([keys.account_record(account_key_prefix(name))])
        if is_group:
            return (None if stored is None else NAME_KIND_GROUP), ()
        if stored is None:
            if not logins.has_alias(self.view, name):
                return None, ()
            return NAME_KIND_ALIAS, logins.get_alias(self.view, name).targets
        record = record_pb2.AccountRecord.FromString(stored)
        attributes = {each.key: each.value for each in record.attributes}
        kind = NAME_KIND_TEAM if name_search.TEAM_ATTRIBUTE in attributes else NAME_KIND_USER
        forwarding = attributes.get(name_search.FORWARD_ATTRIBUTE, "")
        return kind, forwarding.split("\n") if forwarding else ()


def _scan_names(view: View, slots: range) -> Iterator[str]:
    """Yield all stored names, without keeping an iterator of the store open between them."""
    for name, _ in queries.scan_account_names(view, "", slots):
        yield name
    after = b""
    while rows := list(logins.scan_aliases(view, after, 1, slots)):
        after, name, _ = rows[0]
        yield name
