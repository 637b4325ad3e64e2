"""The mailbox for each folder of a source: made where it is missing, with its UIDs on request."""

from __future__ import annotations

import contextlib
import hashlib
import re
import time
from dataclasses import dataclass
from functools import partial

from mailraft.client import MailboxRole
from mailraft.client.paths import split_paths
from mailraft.cluster.migrate.folders import INBOX, role_of
from mailraft.cluster.migrate.imports.account import Account
from mailraft.cluster.migrate.sources.source import Folder
from mailraft.v1 import mailbox_pb2
from mailraft.wire import errors
from mailraft.wire.limits import MAILBOX_DEPTH_MAX, MAILBOX_NAME_MAX_BYTES, MODSEQ_FLOOR_MAX

INBOX_ROLE = int(MailboxRole.INBOX)
# Files do not say which MODSEQ their server had reached. Servers count changes, so the time in
# microseconds is above it, and also above that of an account that an earlier import has raised.
# A mailbox below this value, which is a time in 2005, has not been raised yet.
RAISED_MODSEQ_MIN = 2**50
# The old server may stay in use after the import.
MODSEQ_MARGIN = 2**32

_MODSEQ_NOT_RAISED = (
    "the cluster is below feature level 4, so MODSEQs start again and mail clients may miss "
    "changes: run `mailraft upgrade finalize` and repeat this import before they connect"
)
_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f]")


@dataclass(slots=True, eq=False)
class Place:
    """A folder's mailbox during one run."""

    folder: Folder
    id: str
    uid_next: int  # of the mailbox, as last heard
    keeps_uids: bool = False
    other_uids: int = 0  # messages that could not keep theirs

    def check(self, wanted: int, uid: int) -> None:
        """wanted: a message's UID in the source. uid: here."""
        self.other_uids += self.keeps_uids and wanted not in (0, uid)


class Mailboxes:
    def __init__(self, account: Account, only: mailbox_pb2.Mailbox | None, keep_uids: bool) -> None:
        """only: the one that all mail goes to."""
        self._account, self._client, self._keep_uids = account, account.client, keep_uids
        self._only = Place(Folder(()), only.id, only.uid_next) if only else None
        self._there: dict[tuple[str, ...], mailbox_pb2.Mailbox] = {}
        self._places: dict[tuple[str, ...], Place] = {}
        # One value for the whole run, since every jump makes watchers of the account resynchronize.
        self._modseq_floor = time.time_ns() // 1000

    async def look(self) -> None:
        """What the account has now."""
        found = await self._client.list_mailboxes(self._account.name)
        paths = split_paths(found)
        self._there = {paths[each.id]: each for each in found}
        self._there[INBOX,] = next(each for each in found if each.role == INBOX_ROLE)

    def place_of(self, folder: Folder) -> Place | None:
        """None: it has to be opened first."""
        return self._only or self._places.get(folder.path)

    async def open(self, folder: Folder) -> None:
        path = (INBOX,) if folder.role is MailboxRole.INBOX else _fitting(folder.path)
        if "/".join(path).upper() != _name(folder).upper():
            self._account.report.notes.append(f"{_name(folder)!r} is called {'/'.join(path)!r}")
        role = role_of(path) if folder.role is None else folder.role
        mailbox = self._there.get(path) or await self._make(path, role, folder.subscribed)
        keeps_uids = self._keep_uids and await self._take_over(folder, mailbox)
        self._places[folder.path] = Place(folder, mailbox.id, mailbox.uid_next, keeps_uids)

    async def _make(
        self, path: tuple[str, ...], role: MailboxRole, subscribed: bool
    ) -> mailbox_pb2.Mailbox:
        """A role that another mailbox has stays there."""
        above, parent = path[:-1], ""
        if above:
            parent = (self._there.get(above) or await self._make(above, role_of(above), True)).id
        try:
            self._there[path] = await self._client.create_mailbox(
                self._account.name, path[-1], parent_id=parent, role=role, subscribed=subscribed
            )
            self._account.state.note_mailbox(self._there[path].id)
        except errors.MailboxRoleExistsError:
            return await self._make(path, MailboxRole.NONE, subscribed)
        except errors.MailboxExistsError:  # made by somebody else meanwhile
            await self.look()
        return self._there[path]

    async def _take_over(self, folder: Folder, mailbox: mailbox_pb2.Mailbox) -> bool:
        """Gives the mailbox the folder's UIDVALIDITY, or tells why not."""
        report = self._account.report
        if not folder.uid_validity:
            report.pass_over(_name(folder), "the UIDs of folders that have none")
            return False
        try:
            await self._continue_above_source(folder, mailbox)
        except errors.MailboxNotEmptyError:
            why = "the mailbox has had mail under another UIDVALIDITY"
            report.skipped.append(f"the UIDs of {_name(folder)}: {why}")
            return False
        self._account.state.keep_uids()
        return True

    async def _continue_above_source(self, folder: Folder, mailbox: mailbox_pb2.Mailbox) -> None:
        """Sets the folder's UIDVALIDITY and a MODSEQ above the source's in one command.

        A client keeps its MODSEQ as long as the UIDVALIDITY stays (RFC 7162 section 3.1.2.1), and
        would miss every change until the mailbox had reached that value again.
        """
        update = partial(self._client.update_mailbox, self._account.name, mailbox.id)
        uid_validity = None if mailbox.uid_validity == folder.uid_validity else folder.uid_validity
        is_above = mailbox.highest_modseq > max(RAISED_MODSEQ_MIN, folder.highest_modseq)
        if uid_validity is None and is_above:
            return
        floor = max(self._modseq_floor, folder.highest_modseq + MODSEQ_MARGIN)
        try:
            await update(uid_validity=uid_validity, highest_modseq=min(floor, MODSEQ_FLOOR_MAX))
        except (errors.FeatureNotEnabledError, errors.BadFieldError):  # the latter: a 0.4.0 node
            if uid_validity is not None:
                await update(uid_validity=uid_validity)
            if _MODSEQ_NOT_RAISED not in self._account.report.notes:
                self._account.report.notes.append(_MODSEQ_NOT_RAISED)
            return
        if folder.highest_modseq >= MODSEQ_FLOOR_MAX:
            self._account.report.notes.append(
                f"the MODSEQ of {_name(folder)!r} is too high to continue above it: "
                "mail clients must rebuild their cache of this mailbox"
            )

    async def skip_to(self, place: Place, uid: int) -> None:
        """The next message there gets this UID, unless that is too late."""
        if place.keeps_uids and uid > place.uid_next:
            now = await self._client.update_mailbox(self._account.name, place.id, uid_next=uid)
            place.uid_next = now.uid_next

    async def finish_uids(self) -> None:
        """UIDs of mail that was expunged in the source are not given again."""
        for place in self._places.values():
            await self.skip_to(place, place.folder.uid_next)
            if place.other_uids:
                what = f"the UIDs of {place.other_uids} messages in {_name(place.folder)}"
                self._account.report.skipped.append(f"{what}: other mail came there first")

    async def remove_left(self) -> None:
        """Empty mailboxes that an import made for folders that were renamed or deleted since."""
        above = {path[:end] for path in self._places for end in range(1, len(path))}
        left = {each.id for path, each in self._there.items() if path not in above}
        left -= {each.id for each in self._places.values()}
        for mailbox_id in self._account.state.made_mailboxes():
            if mailbox_id in left:
                with contextlib.suppress(
                    errors.MailboxNotEmptyError,
                    errors.MailboxHasChildrenError,
                    errors.MailboxNotFoundError,
                ):
                    await self._client.delete_mailbox(self._account.name, mailbox_id)


def _name(folder: Folder) -> str:
    return "/".join(folder.path)


def _fitting(path: tuple[str, ...]) -> tuple[str, ...]:
    """What the store takes as a path. Levels that are too deep become one name."""
    if not path or path[0].upper() == INBOX:
        path = (INBOX, *path[1:])
    last = min(len(path), MAILBOX_DEPTH_MAX) - 1
    return tuple(map(_fitting_name, (*path[:last], ".".join(path[last:]))))


def _fitting_name(name: str) -> str:
    """Without control characters, and not too long. Two that are cut stay two."""
    raw = (_CONTROL.sub("_", name) or "_").encode("utf-8", "replace")
    if len(raw) <= MAILBOX_NAME_MAX_BYTES:
        return raw.decode()
    end = f"~{hashlib.sha256(raw).hexdigest()[:8]}"
    return raw[: MAILBOX_NAME_MAX_BYTES - len(end)].decode("utf-8", "ignore") + end
