"""Maps the folders of an import source to mailboxes, creating them and optionally keeping UIDs."""

from __future__ import annotations

import contextlib
import hashlib
import re
import time
from bisect import bisect_right
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial

from mailraft.accounts.expiring_roles import assign_inferred_role, is_guess
from mailraft.accounts.shares.private_mailboxes import create_private_mailbox
from mailraft.accounts.special_use import suggest_role
from mailraft.accounts.uid_gaps import choose_uid_after_gap, has_uid_gap
from mailraft.client import MailboxRole
from mailraft.client.paths import split_paths
from mailraft.migrate.folders import INBOX
from mailraft.migrate.imports.account import ImportAccount
from mailraft.migrate.imports.mode import ImportMode
from mailraft.migrate.sources.source import SourceFolder
from mailraft.v1 import mailbox_pb2
from mailraft.wire import errors
from mailraft.wire.limits import MAILBOX_DEPTH_MAX, MAILBOX_NAME_MAX_BYTES, MODSEQ_FLOOR_MAX

INBOX_ROLE = int(MailboxRole.INBOX)
# Files do not record the MODSEQ that their server had reached. Servers count changes, so the
# current time in microseconds is higher. It is also higher than a value set by an earlier import. A
# mailbox below this value, which is a time in 2005, has not been raised yet.
RAISED_MODSEQ_MIN = 2**50
# The old server may stay in use after the import.
MODSEQ_MARGIN = 2**32

_MODSEQ_NOT_RAISED = (
    "the cluster is below feature level 4, so MODSEQs start again and mail clients may miss "
    "changes: run `mailraft upgrade finalize` and repeat this import before they connect"
)
_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f]")


@dataclass(slots=True, eq=False)
class TargetMailbox:
    """The mailbox that receives the messages of one source folder during an import run."""

    folder: SourceFolder
    id: str
    uid_next: int  # The last known UIDNEXT of the mailbox.
    keeps_uids: bool = False
    had_gap: bool = False  # An earlier run has made the mailbox continue far above its export.
    # This maps the source UIDs that could not be kept to those in the account.
    changed_uids: dict[int, int] = field(default_factory=dict)

    def check_uid(self, expected_uid: int, uid: int) -> None:
        """Record a message whose UID in the account differs from its UID in the source."""
        if self.keeps_uids and expected_uid not in (0, uid):
            self.changed_uids[expected_uid] = uid

    def has_passed(self, uid: int) -> bool:
        """Return whether a UID of the source should be kept, but can no longer be assigned."""
        return self.keeps_uids and 0 < uid < self.uid_next


class MailboxMapper:
    def __init__(
        self,
        account: ImportAccount,
        only: mailbox_pb2.Mailbox | None,
        keep_uids: bool,
        *,
        uid_gap: bool = True,
    ) -> None:
        """Prepare the mapping. If `only` is given, all mail goes to that mailbox."""
        self._leaves_gap = uid_gap
        self._account, self._client, self._keep_uids = account, account.client, keep_uids
        self._only = TargetMailbox(SourceFolder(()), only.id, only.uid_next) if only else None
        self._existing: dict[tuple[str, ...], mailbox_pb2.Mailbox] = {}
        self._targets: dict[tuple[str, ...], TargetMailbox] = {}
        self._guessed_roles: dict[tuple[str, ...], MailboxRole] = {}
        # The whole run uses one value, because every jump makes the account's watchers
        # resynchronize.
        self._modseq_floor = time.time_ns() // 1000

    async def refresh(self) -> None:
        """Load the current list of the account's mailboxes."""
        mailboxes = await self._client.list_mailboxes(self._account.name)
        paths = split_paths(mailboxes)
        self._existing = {paths[each.id]: each for each in mailboxes}
        self._existing[INBOX,] = next(each for each in mailboxes if each.role == INBOX_ROLE)

    @property
    def keeps_uids(self) -> bool:
        """Whether this run or an earlier one was asked to preserve UIDs."""
        return self._keep_uids or self._account.state.keeps_uids()

    def list_candidates(self) -> list[mailbox_pb2.Mailbox]:
        """Return the mailboxes in which an earlier import may have left messages."""
        by_id = {each.id: each for each in self._existing.values()}
        return [each for each in by_id.values() if not self._only or each.id == self._only.id]

    def has_assigned_uids(self) -> bool:
        """Return whether any of the mailboxes of `list_candidates` has ever held a message."""
        return any(each.uid_next > 1 for each in self.list_candidates())

    def find_mailbox_id(self, folder: SourceFolder) -> str:
        """Return the ID of the mailbox for a source folder, or "" if there is none yet."""
        mailbox = self._only or self._existing.get(choose_path(folder))
        return mailbox.id if mailbox else ""

    def find_target(self, folder: SourceFolder) -> TargetMailbox | None:
        """Return the target mailbox of a source folder, or None if the folder is not yet opened."""
        return self._only or self._targets.get(folder.path)

    def list_targets(self) -> list[TargetMailbox]:
        """Return the mailboxes for the source folders that have been opened."""
        return list(self._targets.values())

    def list_target_ids(self) -> set[str]:
        """Return the ids of the mailboxes for the source folders that have been opened."""
        return {each.id for each in self._targets.values()}

    def map_exported_ids(self) -> dict[str, str]:
        """Return the ID of the mailbox for each opened folder of an export, by its ID there."""
        targets = self._targets.values()
        return {each.folder.exported_id: each.id for each in targets if each.folder.exported_id}

    def has_same_uid_validity(self, folder: SourceFolder) -> bool:
        """Return whether a source folder has the UIDVALIDITY of its mailbox in the account."""
        mailbox = self._existing.get(choose_path(folder))
        return mailbox is not None and mailbox.uid_validity == folder.uid_validity

    def can_keep_uid(self, folder: SourceFolder, uid: int) -> bool:
        """Return whether the mailbox of a source folder can still assign a UID of that folder."""
        if not self.keeps_uids or not self.has_same_uid_validity(folder):
            return False
        return uid >= self._existing[choose_path(folder)].uid_next

    def has_imported_uids(self, folder: SourceFolder) -> bool:
        """Return whether an import has given the UIDVALIDITY of a folder to its mailbox."""
        is_export = folder.is_role_uncertain  # An export got the value from the mailbox instead.
        if self._only or is_export or not self.has_same_uid_validity(folder):
            return False
        return self._existing[choose_path(folder)].highest_modseq > RAISED_MODSEQ_MIN

    def find_renamed(
        self, folder: SourceFolder, folders: Iterable[SourceFolder]
    ) -> mailbox_pb2.Mailbox | None:
        """Return a mailbox with the UIDVALIDITY of a folder that may take the folder's name."""
        new_path = choose_path(folder)
        if new_path in self._existing:
            return None
        candidates = {
            path: each
            for path, each in self._existing.items()
            if each.uid_validity == folder.uid_validity and each.role != INBOX_ROLE
        }
        if not candidates:
            return None
        by_path = {choose_path(each): each for each in folders}
        in_place = [path for path, each in by_path.items() if self.has_same_uid_validity(each)]
        for path, mailbox in candidates.items():
            is_needed = any(each[: len(path)] == path for each in (new_path, *in_place))
            if not is_needed and (path in by_path or self._account.mode.is_move):
                return mailbox
        return None

    async def rename(self, mailbox: mailbox_pb2.Mailbox, folder: SourceFolder) -> bool:
        """Give a mailbox the path of a source folder, and return whether that succeeded."""
        path = choose_path(folder)
        role = suggest_role(path) if folder.role is None else folder.role
        try:
            await self._client.update_mailbox(
                self._account.name,
                mailbox.id,
                name=path[-1],
                parent_id=await self._ensure_parent(path),
                # The mail of a former Trash must not expire under its new name.
                role=None if mailbox.role == int(role) else MailboxRole.NONE,
            )
        except errors.MailboxExistsError, errors.LimitReachedError:
            return False  # The messages are then moved one by one.
        self._account.report.notes.append(
            f"the mailbox {mailbox.name!r} was renamed to {'/'.join(path)!r}, as in the source"
        )
        await self.refresh()
        return True

    def was_removed(self, folder: SourceFolder) -> bool:
        """Return whether the mailbox of an imported folder has been deleted or renamed."""
        if self.find_target(folder) or choose_path(folder) in self._existing:
            return False
        # Each run records the subscription of every folder that it opens.
        return self._account.state.get_subscription(folder.path) is not None

    async def open(self, folder: SourceFolder) -> None:
        path = choose_path(folder)
        if "/".join(path).upper() != _format_path(folder).upper():
            self._account.report.notes.append(
                f"folder {_format_path(folder)!r} is imported as {'/'.join(path)!r}"
            )
        role = suggest_role(path) if folder.role is None else folder.role
        if folder.role is None or folder.is_role_uncertain:
            role = self._defer_guess(path, role)
        if self.was_removed(folder):
            self._account.report.notes.append(
                f"the mailbox {'/'.join(path)!r} had been deleted or renamed, and was created again"
            )
        mailbox = self._existing.get(path) or await self._create(path, role, folder.subscribed)
        await self._update_subscription(folder, mailbox)
        keeps_uids = self.keeps_uids and await self._adopt_uid_validity(folder, mailbox)
        target = TargetMailbox(folder, mailbox.id, mailbox.uid_next, keeps_uids)
        target.had_gap = bool(folder.exported_id) and has_uid_gap(folder.uid_next, mailbox.uid_next)
        self._targets[folder.path] = target

    def _defer_guess(self, path: tuple[str, ...], role: MailboxRole) -> MailboxRole:
        """Return the role for a new mailbox. A guess waits, because the real Trash may follow."""
        if path in self._existing or not is_guess(path, role):
            return role
        self._guessed_roles[path] = role
        return MailboxRole.NONE

    async def assign_guessed_roles(self) -> None:
        """Give the roles Trash and Junk, if they are unused, to mailboxes with other names."""
        account = self._account
        for path in sorted(self._guessed_roles, key=len):
            role = self._guessed_roles[path]
            with contextlib.suppress(errors.MailboxRoleExistsError, errors.MailboxNotFoundError):
                await assign_inferred_role(
                    self._client, account.name, self._existing[path], path, role
                )
                account.report.notes.append(
                    f"{'/'.join(path)!r} is taken for the {role.name.title()}, but its mail "
                    "does not expire; see: mailraft mailbox set-expiry"
                )

    async def _update_subscription(
        self, folder: SourceFolder, mailbox: mailbox_pb2.Mailbox
    ) -> None:
        """Apply a subscription that has changed in the source. A move applies every one."""
        account, subscribed = self._account, folder.subscribed
        previous = account.state.get_subscription(folder.path)
        has_changed = previous not in (None, subscribed)
        # Servers rarely list the INBOX among the subscriptions, so its absence means nothing.
        is_known = subscribed or mailbox.role != INBOX_ROLE
        is_wanted = is_known if account.mode.is_move else has_changed
        if mailbox.subscribed != subscribed and is_wanted:
            await self._client.update_mailbox(account.name, mailbox.id, subscribed=subscribed)
            if not has_changed:
                account.report.notes.append(
                    f"the subscription of {_format_path(folder)!r} was reset to that of the source"
                )
        if previous != subscribed:
            account.state.save_subscription(folder.path, subscribed=subscribed)

    async def _ensure_parent(self, path: tuple[str, ...]) -> str:
        """Create the missing parents of a path, and return the ID of the last one, or ""."""
        parent_path = path[:-1]
        if not parent_path:
            return ""
        role = self._defer_guess(parent_path, suggest_role(parent_path))
        parent = self._existing.get(parent_path) or await self._create(parent_path, role, True)
        return parent.id

    async def _create(
        self, path: tuple[str, ...], role: MailboxRole, subscribed: bool
    ) -> mailbox_pb2.Mailbox:
        """Create a mailbox and any missing parents.

        If another mailbox already has the requested role, the new mailbox gets no role.
        """
        parent = await self._ensure_parent(path)
        try:
            self._existing[path] = await create_private_mailbox(
                self._client,
                self._account.name,
                path[-1],
                parent_id=parent,
                role=role,
                subscribed=subscribed,
            )
            self._account.state.record_mailbox(self._existing[path].id)
        except errors.MailboxRoleExistsError:
            return await self._create(path, MailboxRole.NONE, subscribed)
        except errors.MailboxExistsError:  # Another client has just created it.
            await self.refresh()
        return self._existing[path]

    async def _adopt_uid_validity(self, folder: SourceFolder, mailbox: mailbox_pb2.Mailbox) -> bool:
        """Give a mailbox the UIDVALIDITY of its source folder, and return whether that succeeded.

        If it did not, the reason is added to the report.
        """
        report = self._account.report
        if not folder.uid_validity:
            report.record_ignored(_format_path(folder), "--keep-uids for folders without UIDs")
            return False
        try:
            await self._continue_above_source(folder, mailbox)
        except errors.MailboxNotEmptyError:
            reason = "the mailbox has already held mail under a different UIDVALIDITY"
            problem = f"the UIDs of {_format_path(folder)}: {reason}"
            if not self._account.mode.is_migration:
                report.skipped.append(problem)
            elif self._account.mode.trusts_source:  # No mail is lost, and there is no remedy.
                report.notes.append(f"{problem}, so mail clients will download it again")
            return False
        self._account.state.keep_uids()
        return True

    async def _continue_above_source(
        self, folder: SourceFolder, mailbox: mailbox_pb2.Mailbox
    ) -> None:
        """Set the source folder's UIDVALIDITY and a MODSEQ above the source's in one command.

        A client keeps its cached MODSEQ as long as the UIDVALIDITY is unchanged (RFC 7162 section
        3.1.2.1). It would miss every change until the mailbox had reached that value again.
        """
        update = partial(self._client.update_mailbox, self._account.name, mailbox.id)
        uid_validity = None if mailbox.uid_validity == folder.uid_validity else folder.uid_validity
        is_above = mailbox.highest_modseq > max(RAISED_MODSEQ_MIN, folder.highest_modseq)
        if uid_validity is None and is_above:
            return
        floor = max(self._modseq_floor, folder.highest_modseq + MODSEQ_MARGIN)
        try:
            await update(uid_validity=uid_validity, highest_modseq=min(floor, MODSEQ_FLOOR_MAX))
        except errors.FeatureNotEnabledError, errors.BadFieldError:  # 0.4.0 raises the latter.
            if uid_validity is not None:
                await update(uid_validity=uid_validity)
            if _MODSEQ_NOT_RAISED not in self._account.report.notes:
                self._account.report.notes.append(_MODSEQ_NOT_RAISED)
            return
        if folder.highest_modseq >= MODSEQ_FLOOR_MAX:
            self._account.report.notes.append(
                f"the MODSEQ of {_format_path(folder)!r} is too high to continue above it: "
                "mail clients must rebuild their cache of this mailbox"
            )

    async def skip_to(self, target: TargetMailbox, uid: int) -> None:
        """Raise the UIDNEXT of a mailbox to `uid`, if UIDs are kept and it is still lower."""
        if target.keeps_uids and uid > target.uid_next:
            updated = await self._client.update_mailbox(self._account.name, target.id, uid_next=uid)
            target.uid_next = updated.uid_next

    async def finish_uids(self) -> None:
        """Raise each UIDNEXT to that of the source, or far above that of an export.

        This prevents reuse of the UIDs of messages that were expunged in the source, or that
        arrived after the export.
        """
        for target in self._targets.values():
            uid_next = target.folder.uid_next
            if self._needs_gap(target):
                # The index of an export by 0.3.0 has no UIDNEXT.
                uid_next = choose_uid_after_gap(max(uid_next, target.uid_next))
            await self.skip_to(target, uid_next)

    def _needs_gap(self, target: TargetMailbox) -> bool:
        """Return whether a mailbox has yet to skip the UIDs that its export does not know."""
        # A migration ends with an import of the source's last state.
        if not target.folder.exported_id or self._account.mode.is_migration:
            return False
        return self._leaves_gap and not has_uid_gap(target.folder.uid_next, target.uid_next)

    async def report_changed_uids(self) -> None:
        """Report the UIDs that could not be kept, as skipped if a client may confuse messages."""
        report = self._account.report
        for target in self._targets.values():
            if not target.changed_uids:
                continue
            subject = f"{len(target.changed_uids)} messages in {_format_path(target.folder)}"
            if await self._has_ambiguous_uids(target):
                report.skipped.append(
                    f"the UIDs of {subject}: other messages had already taken them"
                )
            else:
                report.notes.append(f"{subject} have new UIDs, so mail clients see them as new")

    async def _has_ambiguous_uids(self, target: TargetMailbox) -> bool:
        """Return whether a mail client may know a UID of the mailbox as another message."""
        mode = self._account.mode
        if mode is ImportMode.AFTER_MOVE:  # No client has seen a late delivery on the old server.
            return False
        # The UIDs in a gap have not been assigned here.
        if mode is ImportMode.ORDINARY and not target.had_gap:
            return True
        if min(target.changed_uids.values()) < target.folder.uid_next:
            return True
        ranges = await self._client.list_uids(self._account.name, target.id)
        for uid in target.changed_uids:
            index = bisect_right(ranges, uid, key=lambda each: each[0])
            if index and uid <= ranges[index - 1][1]:
                return True
        return False

    async def remove_obsolete(self) -> None:
        """Delete empty mailboxes that an import created for folders that no longer exist."""
        parent_paths = {path[:end] for path in self._targets for end in range(1, len(path))}
        obsolete = {each.id for path, each in self._existing.items() if path not in parent_paths}
        obsolete -= {each.id for each in self._targets.values()}
        paths = {each.id: path for path, each in self._existing.items()}
        for mailbox_id in self._account.state.list_created_mailboxes():
            if mailbox_id in obsolete:
                with contextlib.suppress(
                    errors.MailboxNotEmptyError,
                    errors.MailboxHasChildrenError,
                    errors.MailboxNotFoundError,
                ):
                    await self._client.delete_mailbox(self._account.name, mailbox_id)
                    self._report_deletion(self._existing[paths[mailbox_id]], paths[mailbox_id])

    def _report_deletion(self, mailbox: mailbox_pb2.Mailbox, path: tuple[str, ...]) -> None:
        """Report a deleted mailbox if no folder has had its name, which the user may have given."""
        if not mailbox.total_messages and self._account.state.get_subscription(path) is None:
            self._account.report.notes.append(
                f"the empty mailbox {'/'.join(path)!r} was deleted, because the source lacks it"
            )


def _format_path(folder: SourceFolder) -> str:
    return "/".join(folder.path)


def choose_path(folder: SourceFolder) -> tuple[str, ...]:
    return (INBOX,) if folder.role is MailboxRole.INBOX else _sanitize_path(folder.path)


def _sanitize_path(path: tuple[str, ...]) -> tuple[str, ...]:
    """Return a mailbox path that the store accepts. Levels beyond its limit are joined by dots."""
    if not path or path[0].upper() == INBOX:
        path = (INBOX, *path[1:])
    last = min(len(path), MAILBOX_DEPTH_MAX) - 1
    return tuple(map(_sanitize_name, (*path[:last], ".".join(path[last:]))))


def _sanitize_name(name: str) -> str:
    """Return a mailbox name without control characters and within the length limit.

    A truncated name ends with a hash, so that different names stay different.
    """
    raw = (_CONTROL.sub("_", name) or "_").encode("utf-8", "replace")
    if len(raw) <= MAILBOX_NAME_MAX_BYTES:
        return raw.decode()
    end = f"~{hashlib.sha256(raw).hexdigest()[:8]}"
    return raw[: MAILBOX_NAME_MAX_BYTES - len(end)].decode("utf-8", "ignore") + end
