"""Records every ID that a protocol has returned, with the object that it named.

The model recognizes an object without any ID. The subject of a message is unique, and it names the
message's thread. The name of a folder begins with a unique word, which a rename keeps.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable, Mapping
from typing import NamedTuple

# A rename or an import carries these IDs to another name on purpose. They can then equal those of
# the name's previous owner, because accounts of the same second have the same UIDVALIDITY. They are
# therefore compared with the earlier IDs of a name only when they are assigned.
_PORTABLE_KINDS = ("IMAP UID", "POP3 UIDL")


class ModelAccount(NamedTuple):
    """An account that exists.

    Its `owner` stays the same through renames, restores and imports. Its `creation` is the number
    of the CreateAccount call from which it descends, so an account that was recreated for an import
    has another one.
    """

    name: str
    owner: int
    creation: int


class SavedState(NamedTuple):
    """A state token, with a description of each object at that state by its ID."""

    token: Hashable
    objects: Mapping[str, Hashable]


class Delta(NamedTuple):
    """The IDs that have changed since a state."""

    created: Iterable[str] = ()
    updated: Iterable[str] = ()
    destroyed: Iterable[str] = ()


def identify_folder(name: str) -> str:
    """Return the part of a folder's name that no rename changes."""
    return re.match(r"\w*", name)[0]


def identify_thread(subject: str) -> str:
    """Return the word that the subjects of a thread's messages have in common."""
    return subject.split()[1]


def read_subject(raw: bytes) -> str:
    """Return the subject of a message or of its header."""
    return re.search(rb"Subject: ([^\r\n]*)", raw)[1].decode()


class IdRegistry:
    """The caches of all clients, and the violations that they would have suffered.

    A client either keeps using an account's name, or follows its owner to another name. Each ID is
    therefore recorded for both.
    """

    def __init__(self, counts: Counter[str]) -> None:
        self.counts = counts
        self.violations: dict[str, str] = {}  # This holds the first violation for each kind of ID.
        self.step = ""
        # The keys are a client with a kind, an ID, and an object. The value is the step.
        self._objects = defaultdict(lambda: defaultdict(dict))
        self._known: set[tuple[str, Hashable, str]] = set()
        self._states = defaultdict(list)

    def fail(self, kind: str, description: str) -> None:
        """Record a violation."""
        self.violations.setdefault(kind, f"{kind}: after {self.step}, {description}")

    def record(self, account: ModelAccount, kind: str, value: Hashable, named: str) -> None:
        """Record that an ID names an object now, and require that it has never named another."""
        clients = [account.name, account.owner]
        if kind in _PORTABLE_KINDS and (kind, value, named) in self._known:
            clients.remove(account.name)
        self._known.add((kind, value, named))
        for client in clients:
            objects = self._objects[client, kind][value]
            for other in objects.keys() - {named}:
                self.fail(
                    kind,
                    f"{value} names {named!r} in {account.name}, "
                    f"but it named {other!r} after {objects[other]}",
                )
            if client == account.owner:
                self.counts["IDs confirmed" if objects else "IDs recorded"] += 1
            objects.setdefault(named, self.step)

    def list_ids(self, account: ModelAccount, kind: str) -> list[Hashable]:
        """Return all IDs of one kind that a client may present to an account."""
        by_name = self._objects[account.name, kind]
        by_owner = self._objects[account.owner, kind]
        return list(by_name | by_owner)

    def save_state(self, account: ModelAccount, kind: str, state: SavedState) -> None:
        """Record a state from which a client may later ask for the changes."""
        for client in (account.name, account.owner):
            if state not in self._states[client, kind]:
                self._states[client, kind].append(state)

    def list_states(self, account: ModelAccount, kind: str) -> list[SavedState]:
        """Return all states of one kind that a client may present to an account."""
        by_name = self._states[account.name, kind]
        return by_name + [each for each in self._states[account.owner, kind] if each not in by_name]

    def check_delta(
        self, kind: str, since: SavedState, delta: Delta, current: Mapping[str, Hashable]
    ) -> None:
        """Require that a client has the current objects once it has applied a delta."""
        self.counts["deltas checked"] += 1
        cache = dict(since.objects)
        for changed in (*delta.created, *delta.updated):
            cache[changed] = current.get(changed)
        for destroyed in delta.destroyed:
            cache.pop(destroyed, None)
        wrong = [each for each in cache | current if cache.get(each, "") != current.get(each, "")]
        if wrong:
            self.fail(kind, f"the changes since {since.token} leave {wrong} wrong in the cache")
