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


def build_paths(mailboxes: Sequence[mailbox_pb2.Mailbox]) -> dict[str, str]:
    """Return the path of each mailbox of an account as a string, by mailbox id."""
    return {key: SEPARATOR.join(names) for key, names in split_paths(mailboxes).items()}


def split_paths(mailboxes: Sequence[mailbox_pb2.Mailbox]) -> dict[str, tuple[str, ...]]:
    """Return the path of each mailbox as a tuple of names from the top level, by mailbox ID."""
    by_id = {each.id: each for each in mailboxes}
    names_by_id = {}
    for mailbox in mailboxes:
        names, parent = [mailbox.name], by_id.get(mailbox.parent_id)
        # The mailboxes were read in pages, so a concurrent move can appear as a cycle.
        while parent is not None and len(names) < LEVELS_MAX:
            names.append(parent.name)
            parent = by_id.get(parent.parent_id)
        names_by_id[mailbox.id] = tuple(reversed(names))
    return names_by_id


def find(mailboxes: Sequence[mailbox_pb2.Mailbox], reference: str) -> mailbox_pb2.Mailbox:
    """Return the mailbox that a user means by INBOX, a path, an id, or a role such as `trash`.

    If no path matches exactly, a case-insensitive match is used. Raises MailboxNotFoundError, or
    BadFieldError if several mailboxes match.
    """
    paths_by_id = build_paths(mailboxes)
    folded = _fold_case(reference)
    role = int(MailboxRole.__members__.get(folded.removeprefix("\\").upper(), MailboxRole.NONE))
    matchers: tuple[Callable[[mailbox_pb2.Mailbox], bool], ...] = (
        lambda each: int(each.role) == role == MailboxRole.INBOX,
        lambda each: reference in (paths_by_id[each.id], each.id),
        lambda each: folded == _fold_case(paths_by_id[each.id]),
        lambda each: int(each.role) == role != MailboxRole.NONE,
    )
    for matcher in matchers:
        matches = [each for each in mailboxes if matcher(each)]
        if len(matches) == 1:
            return matches[0]
        if matches:
            candidates = " or ".join(f"{paths_by_id[each.id]} ({each.id})" for each in matches)
            raise errors.BadFieldError(
                f"{reference!r} is ambiguous and may be {candidates}: give the id of the mailbox"
            )
    spellings = {_fold_case(path): path for path in paths_by_id.values()}
    suggestions = difflib.get_close_matches(folded, spellings, 1)
    hint = f": did you mean {spellings[suggestions[0]]!r}?" if suggestions else ""
    raise errors.MailboxNotFoundError(f"there is no mailbox {reference!r}{hint}")


def _fold_case(path: str) -> str:
    return unicodedata.normalize("NFC", path).casefold()
