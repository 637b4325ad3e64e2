"""Finds the differences between an account and its mailbox on the old server."""

from __future__ import annotations

import asyncio
import datetime as dt
import sqlite3
from typing import NamedTuple

from mailraft.accounts.scripts.store import AccountScripts
from mailraft.client import AsyncClient
from mailraft.common.temporary_files import TemporarySpace, is_out_of_space
from mailraft.migrate.comparison.differences import DifferenceKind
from mailraft.migrate.comparison.digests import ContentDigests
from mailraft.migrate.comparison.listing import ComparedListings, FolderPair
from mailraft.migrate.comparison.scripts import compare_scripts
from mailraft.migrate.comparison.tables import ComparisonTables, ListedMessage
from mailraft.migrate.folders import INBOX
from mailraft.migrate.imports.script_mailboxes import MailboxNameAdapter
from mailraft.migrate.sources.sieve_scripts import SourceScripts
from mailraft.migrate.sources.source import ImportSource, SourceFolder
from mailraft.v1.mailbox_pb2 import Mailbox


class AccountComparison(NamedTuple):
    """The result of a comparison. `messages` counts those of the old server."""

    messages: int
    tables: ComparisonTables
    unchecked: list[str]


async def compare_account(
    client: AsyncClient,
    account: str,
    source: ImportSource,
    scripts: SourceScripts | None,
    digests: ContentDigests,
) -> AccountComparison:
    """Compare an account with a source. `scripts` is None if the source cannot show its scripts."""
    try:
        listing = ComparedListings(client, account, digests)
        await listing.read(source)
        await asyncio.to_thread(_MailComparer(listing).run)
        if scripts is not None:
            store = AccountScripts(client, account)
            pairs = listing.folders.values()
            new_ids = {each.old.exported_id: each.new.id for each in pairs if each.old and each.new}
            new_ids.pop("", None)  # Only an export has IDs.
            adapter = _build_adapter(listing)
            async for difference in compare_scripts(scripts, store, adapter, new_ids):
                listing.tables.add_difference(*difference)
    except sqlite3.OperationalError as error:
        space = TemporarySpace.choose_for_sqlite()
        content = "the temporary files of the comparison"
        if is_out_of_space(error):
            raise space.build_full_error(content) from None
        raise space.build_error(content, str(error)) from None
    unchecked = _list_unchecked(listing, scripts)
    return AccountComparison(listing.old_messages, listing.tables, unchecked)


def _build_adapter(listing: ComparedListings) -> MailboxNameAdapter:
    existing = [each for each in listing.folders.values() if each.new]
    imported = {each.path for each in existing if each.old}
    return MailboxNameAdapter((each.path for each in existing), imported)


def _list_unchecked(listing: ComparedListings, scripts: SourceScripts | None) -> list[str]:
    unchecked = []
    if scripts is None:
        unchecked.append("Sieve scripts, which IMAP does not show; use --sieve")
    elif scripts.active is None:
        unchecked.append("the active Sieve script, because the source does not name it")
    folders = listing.folders.values()
    if without_uids := sum(not each.old.uid_validity for each in folders if each.old):
        unchecked.append(f"the UIDs of {without_uids} folders, for which the source has none")
    if listing.ignored_items:
        unchecked.append(
            f"{listing.ignored_items} items that an import ignores, such as "
            f"{listing.ignored_example}"
        )
    return unchecked


class _MailComparer:
    """Records the differences between the listed folders and messages."""

    def __init__(self, listing: ComparedListings) -> None:
        self._tables = listing.tables
        self._add = listing.tables.add_difference
        self._folders = {each.number: each for each in listing.folders.values()}
        self._is_complete = not listing.tables.count_differences({DifferenceKind.UNREADABLE})

    def run(self) -> None:
        self._compare_folders()
        for old, new in self._tables.pair_messages():
            self._compare_message(old, new)
        for old in self._tables.iter_unpaired("old"):
            detail = f"mailraft lacks {old.name}, received at {_format_time(old.received_s)}"
            self._add_for_message(DifferenceKind.MISSING_MESSAGE, old, detail)
        for new in self._tables.iter_unpaired("new"):
            self._add_surplus_message(new)

    def _compare_folders(self) -> None:
        old_paths = [each.path for each in self._folders.values() if each.old]
        parents = {path[:end] for path in old_paths for end in range(1, len(path))}
        for each in self._folders.values():
            if each.new is None:
                self._add(DifferenceKind.MISSING_FOLDER, each.name, "only the old server has it")
            elif each.old is not None:
                self._compare_folder(each.name, each.old, each.new)
            # mailraft itself creates the parents of a mailbox, and the special-use mailboxes.
            elif each.path not in parents and not each.new.role:
                detail = "it was not found on the old server"
                self._add(DifferenceKind.EXTRA_FOLDER, each.name, detail)

    def _compare_folder(self, name: str, old: SourceFolder, new: Mailbox) -> None:
        if old.uid_validity not in (0, new.uid_validity):
            detail = _contrast("UIDVALIDITY", old.uid_validity, new.uid_validity)
            self._add(DifferenceKind.NEW_UID, name, detail)
        elif old.uid_validity and new.uid_next < old.uid_next:
            detail = _contrast("UIDNEXT", old.uid_next, new.uid_next)
            self._add(DifferenceKind.UID_CONFLICT, name, detail)
        # Mail clients show the INBOX without a subscription, so servers rarely record one.
        if old.subscribed != new.subscribed and name != INBOX:
            server = "on the old server" if old.subscribed else "in mailraft"
            self._add(DifferenceKind.SUBSCRIPTION, name, f"it is subscribed only {server}")

    def _compare_message(self, old: ListedMessage, new: ListedMessage) -> None:
        if old.folder != new.folder:
            detail = f"mailraft has {new.name} in {self._folders[new.folder].name}, UID {new.uid}"
            self._add_for_message(DifferenceKind.MOVED_MESSAGE, old, detail)
        elif old.comparable_uid not in (0, new.uid):
            # A mail client may have cached another message under a UID of the old server.
            is_reused = _was_assigned_by_old_server(self._folders[new.folder], new.uid)
            kind = DifferenceKind.UID_CONFLICT if is_reused else DifferenceKind.NEW_UID
            self._add_for_message(kind, old, _contrast("UID", old.uid, new.uid))
        if old.flags != new.flags:
            detail = _contrast("flags", f"({old.flags})", f"({new.flags})", new.name)
            self._add_for_message(DifferenceKind.FLAGS, old, detail)
        if old.received_s not in (None, new.received_s):
            old_time = _format_time(old.received_s)
            detail = _contrast("date", old_time, _format_time(new.received_s), new.name)
            self._add_for_message(DifferenceKind.DATE, old, detail)

    def _add_surplus_message(self, new: ListedMessage) -> None:
        if self._tables.has_old_copy(new):
            detail = f"{new.name} is a further copy of a message in this folder"
            self._add_for_message(DifferenceKind.DUPLICATE_MESSAGE, new, detail)
        elif self._is_complete and _was_assigned_by_old_server(self._folders[new.folder], new.uid):
            detail = f"the old server has assigned this UID, but does not have {new.name}"
            self._add_for_message(DifferenceKind.STALE_MESSAGE, new, detail)
        else:
            detail = f"{new.name} was not found on the old server"
            self._add_for_message(DifferenceKind.EXTRA_MESSAGE, new, detail)

    def _add_for_message(self, kind: DifferenceKind, message: ListedMessage, detail: str) -> None:
        self._add(kind, self._folders[message.folder].name, detail, message.uid)


def _was_assigned_by_old_server(folder: FolderPair, uid: int) -> bool:
    if folder.old is None or folder.new is None:
        return False
    return folder.old.uid_validity == folder.new.uid_validity and uid < folder.old.uid_next


def _contrast(attribute: str, old: object, new: object, subject: str = "it") -> str:
    return f"{subject} has the {attribute} {old} on the old server, and {new} in mailraft"


def _format_time(time_s: int | None) -> str:
    if time_s is None:
        return "an unknown time"
    try:
        return f"{dt.datetime.fromtimestamp(time_s, dt.UTC):%Y-%m-%dT%H:%M:%SZ}"
    except OverflowError, ValueError, OSError:
        return f"Unix time {time_s}"
