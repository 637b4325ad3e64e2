"""The records of unfinished renames, as far as address lookups depend on them.

An account rename marks both accounts with an attribute, which a lookup receives with the account.
A domain rename stores one alias in each of the two domains, because the store has no record of a
domain.
"""

from __future__ import annotations

import json
import time
from collections.abc import Mapping
from typing import Final, NamedTuple, Self

from mailraft.v1 import account_pb2
from mailraft.wire import reserved_attributes
from mailraft.wire.name_search import DOMAIN_INTENT_USER

SOURCE_ATTRIBUTE: Final = reserved_attributes.RENAME_SOURCE
COPY_ATTRIBUTE: Final = reserved_attributes.RENAME_COPY
DELETION_ATTRIBUTE: Final = reserved_attributes.DELETION
DELETION_MAX_AGE_S: Final = 300
# A lookup may rely for this long on having seen no domain rename. A rename waits accordingly.
DOMAIN_INTENT_MAX_AGE_S: Final = 1.0


class SourceMark(NamedTuple):
    """The mark of an account that is being renamed to `new`. Only the run `run_id` may proceed."""

    new: str
    run_id: str

    @classmethod
    def read(cls, account: account_pb2.Account) -> Self | None:
        """Return the mark of an account, or None if it has no valid one."""
        match _parse(account, SOURCE_ATTRIBUTE):
            case {"new": str(new), "run_id": str(run_id)}:
                return cls(new, run_id)
            case _:
                return None

    def to_attribute(self) -> dict[str, str]:
        """Return the attribute that stores the mark."""
        return {SOURCE_ATTRIBUTE: json.dumps(self._asdict(), ensure_ascii=False)}


class CopyMark(NamedTuple):
    """The mark of an account that is a copy of one incarnation of the account `old`.

    The copy is not in use while that incarnation exists. `is_complete` is set just before the old
    account is deleted.
    """

    old: str
    incarnation: str
    is_complete: bool = False

    @classmethod
    def read(cls, account: account_pb2.Account) -> Self | None:
        """Return the mark of an account, or None if it has no valid one."""
        match _parse(account, COPY_ATTRIBUTE):
            case {"old": str(old), "incarnation": str(incarnation), "is_complete": bool(complete)}:
                return cls(old, incarnation, complete)
            case _:
                return None

    def to_attribute(self) -> dict[str, str]:
        """Return the attribute that stores the mark."""
        return {COPY_ATTRIBUTE: json.dumps(self._asdict(), ensure_ascii=False)}


class DeletionMark(NamedTuple):
    """The mark of an account that is being removed from aliases, and must not be renamed now.

    `nested_aliases` names the aliases that will become empty and are targets themselves. After an
    interruption, the repeated deletion could not find those that no longer exist.
    """

    started_s: int
    nested_aliases: list[str]

    @classmethod
    def read(cls, account: account_pb2.Account) -> Self | None:
        """Return the mark of an account, or None if it has no valid one."""
        match _parse(account, DELETION_ATTRIBUTE):
            case {"started_s": int(started_s), "nested_aliases": list(names)}:
                return cls(started_s, [str(each) for each in names])
            case _:
                return None

    def is_recent(self) -> bool:
        """Return whether the deletion may still be running."""
        return abs(time.time() - self.started_s) < DELETION_MAX_AGE_S

    def to_attribute(self) -> dict[str, str]:
        """Return the attribute that stores the mark."""
        return {DELETION_ATTRIBUTE: json.dumps(self._asdict(), ensure_ascii=False)}


def without_marks(attributes: Mapping[str, str]) -> dict[str, str]:
    """Return the attributes of an account without those that record a rename."""
    marks = reserved_attributes.RENAME_MARKS.patterns
    return {key: each for key, each in attributes.items() if key not in marks}


def get_domain_intent_name(domain: str) -> str:
    """Return the name of the alias that exists while a domain, in canonical form, is renamed."""
    return f"{DOMAIN_INTENT_USER}@{domain}"


def parse_domain_intent(name: str, targets: tuple[str, ...]) -> tuple[str, str] | None:
    """Return the old and the new domain if the alias records a domain rename, and else None."""
    if len(targets) != 2 or not all(each.startswith("@") for each in targets):
        return None
    old, new = (each[1:] for each in targets)
    return (old, new) if name in map(get_domain_intent_name, (old, new)) else None


def _parse(account: account_pb2.Account, key: str) -> object:
    if key not in account.attributes:
        return None
    try:
        return json.loads(account.attributes[key])
    except ValueError, RecursionError:
        return None
