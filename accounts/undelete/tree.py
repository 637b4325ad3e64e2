"""Places an account's deleted mailboxes among its existing ones, and finds them by name."""

from __future__ import annotations

import contextlib
import unicodedata
from collections.abc import Callable, Iterable, Sequence

from mailraft.client import paths
from mailraft.v1 import mailbox_pb2
from mailraft.wire import errors, tokens

MailboxPath = tuple[str, ...]


class RecoverableTree:
    """The existing and the deleted mailboxes of an account.

    `paths` holds the path of each mailbox by id. For a deleted mailbox that is the path at which it
    is restored, which follows its parent if that has been renamed since.
    """

    def __init__(
        self,
        existing: Sequence[mailbox_pb2.Mailbox],
        deleted: Iterable[mailbox_pb2.DeletedMailbox],
    ) -> None:
        self.existing = {each.id: each for each in existing}
        # A mailbox is deleted after its children, so this order has every parent first.
        newest_first = sorted(deleted, key=lambda each: -each.deleted_modseq)
        self.deleted = {each.mailbox.id: each for each in newest_first}
        self.paths: dict[str, MailboxPath] = paths.split_paths(existing)
        for each in newest_first:
            self.existing.pop(each.mailbox.id, None)  # It was deleted between the two listings.
            parent_path = self.paths.get(each.mailbox.parent_id, tuple(each.parent_path))
            self.paths[each.mailbox.id] = (*parent_path, each.mailbox.name)

    def select(self, reference: str, since_ms: int) -> set[str]:
        """Return the ids of the mailboxes that a path or an id means, with their descendants.

        A path means every mailbox that has it, or that had it when it was deleted at or after
        `since_ms`. If none does, the end of a path is enough, because mail clients move a folder
        to the Trash before they delete it. Raises MailboxNotFoundError, or BadFieldError if the
        name is ambiguous.
        """
        recent = [key for key, each in self.deleted.items() if each.deleted_time_ms >= since_ms]
        roots = self._match(recent, lambda path: path == reference)
        with contextlib.suppress(errors.MailboxNotFoundError):
            existing = paths.find(list(self.existing.values()), reference).id
            if not roots or format_path(self.paths[existing]) == reference:
                roots.append(existing)
        if not roots and (mailbox_id := _parse_id(reference)):
            return self._collect_descendants(mailbox_id)
        roots = roots or self._find_similar(reference, recent)
        root_paths = {self.paths[each] for each in roots}
        return {
            key
            for key in (*self.existing, *recent)
            if any(self.paths[key][: len(root)] == root for root in root_paths)
        }

    def list_namesakes(self, reference: str) -> list[str]:
        """Return the ids of the deleted mailboxes whose path ends in `reference`, in any case."""
        suffix = paths.SEPARATOR + _fold(reference)
        return self._match(self.deleted, lambda path: f"/{_fold(path)}".endswith(suffix))

    def _find_similar(self, reference: str, recent: Sequence[str]) -> list[str]:
        namesakes = self.list_namesakes(reference)
        in_other_case = self._match(recent, lambda path: _fold(path) == _fold(reference))
        matches = in_other_case or sorted(set(namesakes).intersection(recent))
        candidates = sorted({format_path(self.paths[each]) for each in matches})
        if len(candidates) > 1:
            raise errors.BadFieldError(
                f"{reference!r} is ambiguous and may be {' or '.join(candidates)}: give the path"
            )
        if matches:
            return matches
        if namesakes:
            raise errors.MailboxNotFoundError(f"{reference!r} was deleted before the given time")
        raise errors.MailboxNotFoundError(
            f"there is no mailbox {reference!r}, and none of that name is known to have been "
            "deleted within the undelete window"
        )

    def _match(self, deleted_ids: Iterable[str], is_match: Callable[[str], bool]) -> list[str]:
        return [
            key
            for key in deleted_ids
            if is_match(format_path(self.paths[key]))
            or is_match(format_path((*self.deleted[key].parent_path, self.paths[key][-1])))
        ]

    def _collect_descendants(self, mailbox_id: str) -> set[str]:
        selected = {mailbox_id}
        for key, each in self.deleted.items():
            if each.mailbox.parent_id in selected:
                selected.add(key)
        return selected


def format_path(path: MailboxPath) -> str:
    """Return a mailbox path as users write it."""
    return paths.SEPARATOR.join(path)


def _fold(text: str) -> str:
    return unicodedata.normalize("NFC", text).casefold()


def _parse_id(reference: str) -> str:
    try:
        return tokens.format_mailbox_id(tokens.parse_mailbox_id(reference))
    except ValueError:
        return ""
