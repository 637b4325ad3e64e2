"""Lists the folders and messages of both servers for a comparison."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from mailraft.client import AsyncClient, Consistency, IntegrityError, MailboxRole
from mailraft.client.paths import split_paths
from mailraft.common.concurrency import wait_shielded
from mailraft.common.errors import CorpusError
from mailraft.migrate.comparison.differences import DifferenceKind
from mailraft.migrate.comparison.digests import ContentDigests
from mailraft.migrate.comparison.tables import ComparisonTables, ListedMessage
from mailraft.migrate.folders import INBOX
from mailraft.migrate.imports.mailboxes import choose_path
from mailraft.migrate.sources.source import (
    ImportSource,
    SkippedItem,
    SourceFolder,
    SourceMessage,
)
from mailraft.v1.mailbox_pb2 import Mailbox
from mailraft.v1.message_pb2 import Message
from mailraft.wire import errors

PAGE_SIZE: Final = 1000
BODIES_PER_READ: Final = 100  # Each of them has at most 256 KiB.


@dataclass(slots=True)
class FolderPair:
    """The folder of the old server and the mailbox that have one path. Either may be absent."""

    number: int
    path: tuple[str, ...]
    old: SourceFolder | None = None
    new: Mailbox | None = None

    @property
    def name(self) -> str:
        """The path as one string."""
        return "/".join(self.path)


class ComparedListings:
    """What both servers have for one account. Whatever cannot be read becomes a difference."""

    def __init__(self, client: AsyncClient, account: str, digests: ContentDigests) -> None:
        self._client = client
        self._account = account
        self._digests = digests
        self._interrupted = threading.Event()
        self.tables = ComparisonTables()
        self.folders: dict[tuple[str, ...], FolderPair] = {}
        self.old_messages = 0
        self.ignored_items = 0
        self.ignored_example = ""

    async def read(self, source: ImportSource) -> None:
        """List both servers. The old one comes last, so that its latest deliveries are seen."""
        mailboxes = await self._client.list_mailboxes(
            self._account, consistency=Consistency.LINEARIZABLE
        )
        paths = split_paths(mailboxes)
        for mailbox in mailboxes:
            is_inbox = mailbox.role == int(MailboxRole.INBOX)
            folder = self._add_folder((INBOX,) if is_inbox else paths[mailbox.id])
            folder.new = mailbox
            await self._read_mailbox(folder, mailbox.id)
        reading = asyncio.ensure_future(asyncio.to_thread(self._read_source, source))
        try:
            await wait_shielded(reading)
        except asyncio.CancelledError:  # The source must stay open until the thread ends.
            self._interrupted.set()
            await asyncio.gather(reading, return_exceptions=True)
            raise

    def _add_folder(self, path: tuple[str, ...]) -> FolderPair:
        return self.folders.setdefault(path, FolderPair(len(self.folders), path))

    async def _read_mailbox(self, folder: FolderPair, mailbox_id: str) -> None:
        batch = []
        async for message in self._client.iter_messages(
            self._account, mailbox_id, page_size=PAGE_SIZE, consistency=Consistency.LINEARIZABLE
        ):
            batch.append(message)
            if len(batch) == BODIES_PER_READ:
                await self._add_new_messages(folder, mailbox_id, batch)
                batch.clear()
        await self._add_new_messages(folder, mailbox_id, batch)

    async def _add_new_messages(
        self, folder: FolderPair, mailbox_id: str, messages: Sequence[Message]
    ) -> None:
        keys = {each.id: repr((self._account, each.id)) for each in messages}
        digests = {each: self._digests.get(key) for each, key in keys.items()}
        unread = [each for each, digest in digests.items() if not digest]
        bodies = await self._client.fetch_small_bodies(self._account, unread)
        for message in messages:
            membership = next(each for each in message.memberships if each.mailbox_id == mailbox_id)
            uid = membership.uid
            digest = digests[message.id]
            if not digest:
                raw = bodies.get(message.id) or await self._fetch_body(folder, uid, message.id)
                if raw is None:
                    continue
                digest = self._digests.add(keys[message.id], raw)
            flags = _format_flags(message.keywords, deleted=membership.deleted)
            received_s = message.internal_time_ms // 1000
            listed = ListedMessage(folder.number, uid, uid, digest, flags, received_s, message.id)
            self.tables.add_message("new", listed)

    async def _fetch_body(self, folder: FolderPair, uid: int, message_id: str) -> bytes | None:
        """Return the bytes of a stored message, or None if it is damaged or has been expunged."""
        try:
            return await self._client.fetch_body(self._account, message_id)
        except errors.MessageNotFoundError:
            return None
        except (errors.DataLossError, IntegrityError) as error:
            detail = f"mailraft cannot read {message_id}: {error}"
            self.tables.add_difference(DifferenceKind.UNREADABLE, folder.name, detail, uid)
            return None

    # ---- The following methods run in a thread, because a source may block. ----------------------

    def _read_source(self, source: ImportSource) -> None:
        folder = None
        for item in source:
            if self._interrupted.is_set():
                return
            if isinstance(item, SourceFolder):
                folder = self._add_old_folder(item)
            elif isinstance(item, SourceMessage):
                if folder is None or folder.old is not item.folder:
                    folder = self._add_old_folder(item.folder)
                self._add_old_message(folder, item)
            elif isinstance(item, SkippedItem):
                self._add_skipped_item(item)

    def _add_old_folder(self, old: SourceFolder) -> FolderPair:
        folder = self._add_folder(choose_path(old))
        # A stray message file has the path of its Maildir, but does not know the UIDVALIDITY.
        if folder.old is None or old.uid_validity:
            folder.old = old
        return folder

    def _add_skipped_item(self, item: SkippedItem) -> None:
        if item.lost or item.key:  # An item with a key is a message that has just arrived.
            self.tables.add_difference(DifferenceKind.UNREADABLE, item.name, item.reason)
        else:
            self.ignored_items += 1
            self.ignored_example = f"{item.name}: {item.reason}"

    def _add_old_message(self, folder: FolderPair, message: SourceMessage) -> None:
        self.old_messages += 1
        try:
            digest = self._read_digest(message)
        except CorpusError as error:
            self.tables.add_difference(DifferenceKind.UNREADABLE, message.name, error.message)
            return
        shares_uids = folder.new and folder.new.uid_validity == message.folder.uid_validity
        listed = ListedMessage(
            folder=folder.number,
            uid=message.uid,
            comparable_uid=message.uid if shares_uids else 0,
            digest=digest,
            flags=_format_flags(message.keywords, deleted=message.deleted),
            received_s=None if message.received_ms is None else message.received_ms // 1000,
            name=message.name.encode(errors="replace").decode(),
        )
        self.tables.add_message("old", listed)

    def _read_digest(self, message: SourceMessage) -> str:
        version = (message.folder.uid_validity, message.size_bytes, message.received_ms)
        identity = (message.content_id,) if message.content_id else (message.key, version)
        key = repr((self._account, identity))
        if digest := self._digests.get(key, is_remote=message.is_remote):
            return digest
        raw = message.read()
        if raw is None:  # It may now be in a folder that has already been listed.
            raise CorpusError("it was moved or deleted during the comparison")
        return self._digests.add(key, raw, is_remote=message.is_remote)


def _format_flags(keywords: Iterable[str], *, deleted: bool) -> str:
    flags = {each.lower() for each in keywords}
    if deleted:
        flags.add("\\Deleted")
    return " ".join(sorted(flags))
