"""Pure functions for mailbox paths as users write them, such as Archive/2026."""

from __future__ import annotations

import difflib
import unicodedata
from collections.abc import Callable, Sequence

from mailraft.client.options import MailboxRole
from mailraft.v1 import mailbox_pb2
from mailraft.wire import errors

SEPARATOR = "/"  # This is only for users. The store has no separator, and names may contain it.
LEVELS_MAX = 16


def paths(mailboxes: Sequence[mailbox_pb2.Mailbox]) -> dict[str, str]:
    """Return the path of each mailbox of an account as a string, by mailbox id."""
    return {key: SEPARATOR.join(names) for key, names in split_paths(mailboxes).items()}


def split_paths(mailboxes: Sequence[mailbox_pb2.Mailbox]) -> dict[str, tuple[str, ...]]:
    """Return the path of each mailbox as a tuple of names from the top level, by mailbox ID."""
    by_id = {each.id: each for each in mailboxes}
    found = {}
    for mailbox in mailboxes:
        names, above = [mailbox.name], by_id.get(mailbox.parent_id)
        # The mailboxes were read in pages, so a concurrent move can appear as a cycle.
        while above is not None and len(names) < LEVELS_MAX:
            names.append(above.name)
            above = by_id.get(above.parent_id)
        found[mailbox.id] = tuple(reversed(names))
    return found


def find(mailboxes: Sequence[mailbox_pb2.Mailbox], named: str) -> mailbox_pb2.Mailbox:
    """Return the mailbox that a user means by INBOX, a path, an id, or a role such as `trash`.

    If no path matches exactly, a case-insensitive match is used. Raises MailboxNotFoundError, or
    BadFieldError if several mailboxes match.
    """
    known = paths(mailboxes)
    alike = _folded(named)
    role = int(MailboxRole.__members__.get(alike.removeprefix("\\").upper(), MailboxRole.NONE))
    ways: tuple[Callable[[mailbox_pb2.Mailbox], bool], ...] = (
        lambda each: int(each.role) == role == MailboxRole.INBOX,
        lambda each: named in (known[each.id], each.id),
        lambda each: alike == _folded(known[each.id]),
        lambda each: int(each.role) == role != MailboxRole.NONE,
    )
    for way in ways:
        found = [each for each in mailboxes if way(each)]
        if len(found) == 1:
            return found[0]
        if found:
            which = " or ".join(f"{known[each.id]} ({each.id})" for each in found)
            raise errors.BadFieldError(f"{named!r} is ambiguous and may be {which}: give the id")
    spellings = {_folded(path): path for path in known.values()}
    near = difflib.get_close_matches(alike, spellings, 1)
    hint = f": did you mean {spellings[near[0]]!r}?" if near else ""
    raise errors.MailboxNotFoundError(f"there is no mailbox {named!r}{hint}")


def _folded(path: str) -> str:
    return unicodedata.normalize("NFC", path).casefold()
