"""Copies and moves messages from the selected mailbox to a mailbox of another account.

No write spans two accounts, so an original is expunged only after its copy has been committed.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

from mailraft.accounts.queue.entries import QueueEntry
from mailraft.accounts.retry import write_once
from mailraft.client import (
    ChangeCause,
    Consistency,
    DeleteDocument,
    MailraftError,
    NewMessage,
    errors,
)
from mailraft.gateway.common.spool import Spool, SpoolBudget, SpooledMessage, SpoolFullError
from mailraft.gateway.imap.mailbox.appends import write_messages
from mailraft.gateway.imap.mailbox.context import AccountContext
from mailraft.gateway.imap.mailbox.selected import SelectedMailbox
from mailraft.gateway.imap.sharing.pending_moves import MailboxAddress, PendingMove, build_ref
from mailraft.gateway.mailboxes import flags, uids
from mailraft.gateway.mailboxes.content import MessageContent
from mailraft.gateway.mailboxes.imap_errors import NoError
from mailraft.v1 import common_pb2, mailbox_pb2, message_pb2

# One write has at most this many messages, and this many bytes unless it has only one message.
STEP_MESSAGES_MAX: Final = 64
STEP_MAX_BYTES: Final = 1024 * 1024
_ATTEMPTS_MAX: Final = 3
_EPOCH: Final = datetime.fromtimestamp(0, UTC)


class _Original(NamedTuple):
    uid: int
    message: message_pb2.Message
    content: SpooledMessage
    sha256: str


class CrossAccountTransfer:
    """Transfers messages between two accounts, and records the UIDs of the copies in `new_uids`."""

    def __init__(
        self,
        selected: SelectedMailbox,
        owner: AccountContext,
        target: mailbox_pb2.Mailbox,
        spools: SpoolBudget,
        new_uids: dict[int, int],
    ) -> None:
        self._selected, self._owner, self._mailbox = selected, owner, target
        self._spools, self._new_uids, self._uid_next = spools, new_uids, target.uid_next
        self._source = MailboxAddress(
            selected.account, selected.owner.incarnation, selected.mailbox_id, selected.uid_validity
        )
        self._target = MailboxAddress(
            owner.account, owner.incarnation, target.id, target.uid_validity
        )

    async def copy(self, batch: common_pb2.UidSet) -> None:
        """Copy the messages of the set that still exist."""
        for step in _split_into_steps(await self._read_messages(batch)):
            self._new_uids.update(await self._write_copies(step, None))

    async def move(self, batch: common_pb2.UidSet) -> None:
        """Move the messages of the set that still exist.

        A failure never removes a copy: another session may have found it and expunged the original.
        """
        for step in _split_into_steps(await self._read_messages(batch)):
            if not (copies := await self._ensure_copies(step)):
                continue
            originals = self._source.select(*uids.to_flat(uids.from_numbers(copies)))
            try:
                await write_once(
                    self._selected.mail.expunge_messages, self._selected.account, originals
                )
            except errors.PermissionDeniedError, errors.MailboxNotFoundError:
                await self._remove_entries(copies)  # A later grant must not resume this command.
                raise
            self._new_uids.update(sorted(copies.items()))
            await self._remove_entries(copies)

    async def _read_messages(self, batch: common_pb2.UidSet) -> dict[int, message_pb2.Message]:
        selected = self._selected
        messages = selected.mail.iter_selected_messages(
            selected.account, batch, consistency=Consistency.LEASE
        )
        return {selected.get_membership(each).uid: each async for each in messages}

    def _get_entry_name(self, uid: int) -> str:
        return build_ref(self._source, uid, self._target).name

    async def _ensure_copies(self, step: Mapping[int, message_pb2.Message]) -> dict[int, int]:
        """Find the copies of an interrupted MOVE, write the others, and return all their UIDs."""
        owner, uids_by_name = self._owner, {self._get_entry_name(uid): uid for uid in step}
        for _ in range(_ATTEMPTS_MAX):
            entries = await owner.unrestricted.get_documents(
                owner.account, list(uids_by_name), consistency=Consistency.LEASE
            )
            copies: dict[int, int] = {}
            for name, document in entries.items():
                uid = uids_by_name[name]
                if copy_uid := await self._find_copy(document.content, step[uid], copies):
                    copies[uid] = copy_uid
            # The queue may have completed a move, and removed its entry, since the first read.
            remaining = uids.to_flat(uids.from_numbers(step.keys() - copies.keys()))
            missing = (
                await self._read_messages(self._source.select(*remaining)) if remaining else {}
            )
            etags = {uids_by_name[name]: document.etag for name, document in entries.items()}
            with suppress(errors.EtagMismatchError):
                return copies | await self._write_copies(missing, etags)
        raise NoError("Another connection is moving these messages; try again", "INUSE")

    async def _find_copy(
        self, entry: bytes, original: message_pb2.Message, copies: Mapping[int, int]
    ) -> int:
        try:
            move = PendingMove.from_entry(QueueEntry.decode(entry))
        except ValueError:
            return 0
        selected = self._selected
        if move.target != self._target or not await move.has_content(
            selected.mail, selected.account, original
        ):
            return 0
        return await move.find_copy(self._owner.unrestricted, copies.values())

    async def _write_copies(
        self, step: Mapping[int, message_pb2.Message], entry_etags: Mapping[int, str] | None
    ) -> dict[int, int]:
        """Append copies atomically, and return their UIDs by the UIDs of the originals.

        For a MOVE, `entry_etags` has the etags of the queue entries that the new ones replace.
        """
        owner, spellings = self._owner, self._selected.owner.spellings
        rights = owner.get_rights(self._mailbox)
        with self._spools.open(owner.principal.account_id) as spool:
            try:
                originals = await self._download(step, spool)
            except SpoolFullError as error:
                raise NoError(
                    f"Temporary failure, try again later: {error}", "UNAVAILABLE"
                ) from None
            if not originals:
                return {}
            names = flags.to_flag_names({name for each in step.values() for name in each.keywords})
            await spellings.load(names)
            await owner.spellings.register(
                flags.select_permitted(spellings.restore_case(names), rights)
            )
            messages = [
                NewMessage(
                    keywords=flags.select_permitted(each.message.keywords, rights),
                    internal_time=_to_datetime(each.message.internal_time_ms),
                )
                for each in originals
            ]
            entries = [
                self._describe_move(each, position).build_entry(entry_etags.get(each.uid))
                for position, each in enumerate(originals)
                if entry_etags is not None
            ]
            contents = [each.content for each in originals]
            appended = await write_messages(
                owner,
                self._spools,
                self._mailbox.id,
                messages,
                contents,
                documents=entries,
                cause=ChangeCause.COPIED if entry_etags is None else ChangeCause.MOVED,
            )
        new_uids = [each.memberships[0].uid for each in appended]
        self._uid_next = new_uids[-1] + 1
        return {each.uid: uid for each, uid in zip(originals, new_uids, strict=True)}

    def _describe_move(self, original: _Original, position: int) -> PendingMove:
        return PendingMove(
            self._source,
            original.uid,
            self._target,
            self._uid_next + position,
            len(original.content),
            original.sha256,
            self._owner.principal.account_id,
            self._owner.principal.incarnation,
        )

    async def _download(
        self, step: Mapping[int, message_pb2.Message], spool: Spool
    ) -> Sequence[_Original]:
        """Copy the stored bytes of the messages to the spool, leaving out expunged ones."""
        mail, account = self._selected.mail, self._selected.account
        bodies = await mail.fetch_small_bodies(account, [each.id for each in step.values()])
        originals = []
        for uid, message in step.items():
            content = MessageContent(mail, account, message, stored=bodies.pop(message.id, None))
            start, digest = len(spool), hashlib.sha256()
            try:
                async for chunk in content.iter_stored_chunks(0, message.size_bytes):
                    digest.update(chunk)
                    await spool.write(chunk)
            except errors.MessageNotFoundError:
                continue
            except errors.DataLossError as error:
                raise NoError(f"The message with UID {uid} cannot be read", "CORRUPTION") from error
            spooled = SpooledMessage([spool.get_extent_from(start)])
            originals.append(_Original(uid, message, spooled, digest.hexdigest()))
        if skipped := step.keys() - {each.uid for each in originals}:
            # A message also looks expunged after a revocation. A read by UID then raises an error.
            remaining = self._source.select(*uids.to_flat(uids.from_numbers(skipped)))
            if await self._read_messages(remaining):
                raise NoError("The rights to the mailbox have changed; try again", "UNAVAILABLE")
        return originals

    async def _remove_entries(self, copies: Mapping[int, int]) -> None:
        changes = [DeleteDocument(self._get_entry_name(uid)) for uid in copies]
        with suppress(MailraftError):  # The queue removes the entries that remain.
            await self._owner.unrestricted.write_documents(self._owner.account, changes)


def _split_into_steps(
    messages: Mapping[int, message_pb2.Message],
) -> Iterator[dict[int, message_pb2.Message]]:
    step: dict[int, message_pb2.Message] = {}
    total_bytes = 0
    for uid, message in messages.items():
        total_bytes += message.size_bytes
        if step and (len(step) == STEP_MESSAGES_MAX or total_bytes > STEP_MAX_BYTES):
            yield step
            step, total_bytes = {}, message.size_bytes
        step[uid] = message
    if step:
        yield step


def _to_datetime(time_ms: int) -> datetime | None:
    with suppress(OverflowError):  # The API accepts times outside the years 1 to 9999.
        return _EPOCH + timedelta(milliseconds=time_ms)
    return None
