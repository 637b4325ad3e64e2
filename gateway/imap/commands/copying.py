"""The commands COPY and MOVE (RFC 9051 sections 6.4.7 and 6.4.8, RFC 4315, RFC 6851)."""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from mailraft.accounts.retry import is_definite_failure, write_once
from mailraft.client import MailboxRole, MailraftError, errors
from mailraft.client.paths import SEPARATOR
from mailraft.gateway.imap.grammar import commands as c
from mailraft.gateway.imap.mailbox.context import AccountContext
from mailraft.gateway.imap.sharing.transfer import CrossAccountTransfer
from mailraft.gateway.mailboxes import uids
from mailraft.gateway.mailboxes.imap_errors import NoError
from mailraft.v1 import common_pb2, mailbox_pb2
from mailraft.wire import limits

if TYPE_CHECKING:
    from mailraft.gateway.imap.connection import Handler, ImapConnection

log = logging.getLogger(__name__)


@dataclass(slots=True)
class _MessageTransfer:
    """The progress of one COPY or MOVE command.

    `owner` is the account of the target mailbox. `new_uids` maps each source UID to its UID in that
    mailbox, in source order.
    """

    connection: ImapConnection
    owner: AccountContext
    target: mailbox_pb2.Mailbox
    new_uids: dict[int, int] = field(default_factory=dict)

    def choose_writer(self) -> _MessageTransfer | CrossAccountTransfer:
        """Return the object that copies or moves the batches of this command."""
        selected, spools = self.connection.require_selected(), self.connection.shared.spools
        if selected.owner.key == self.owner.key:
            return self
        return CrossAccountTransfer(selected, self.owner, self.target, spools, self.new_uids)

    def format_result(self, text: str) -> str:
        """Put the COPYUID response code for the messages transferred so far before a text.

        The source and target sets correspond by position, so they must not be sorted independently.
        """
        if "r" not in self.owner.get_rights(self.target):
            return text  # The UIDs would reveal a count (RFC 4315 section 3).
        sources = uids.format_set(uids.group_consecutive(self.new_uids))
        targets = uids.format_set(uids.group_consecutive(self.new_uids.values()))
        return f"[COPYUID {self.target.uid_validity} {sources} {targets}] {text}"

    async def copy(self, batch: common_pb2.UidSet, *, moving: bool = False) -> None:
        mail, account = self.owner.mail, self.owner.account
        # Many clients delete mail by copying it to the trash, which a full account must allow.
        exceed_quota = moving or int(self.target.role) == MailboxRole.TRASH
        reply = await write_once(
            mail.copy_messages,
            account,
            batch,
            self.target.id,
            duplicate=True,
            exceed_quota=exceed_quota,
        )
        self.new_uids.update(sorted((each.source_uid, each.uid) for each in reply.copied))

    async def move(self, batch: common_pb2.UidSet) -> None:
        mail, account = self.owner.mail, self.owner.account
        if batch.mailbox_id == self.target.id:
            # A move within one mailbox assigns new UIDs (RFC 6851 section 3.3).
            copies = _MessageTransfer(self.connection, self.owner, self.target)
            await copies.copy(batch, moving=True)
            if copies.new_uids:
                new_uids = self._to_target_uid_set(uids.from_numbers(copies.new_uids.values()))
                await expunge_originals(self.connection, self.owner, batch, self.owner, new_uids)
            self.new_uids |= copies.new_uids
            return
        try:
            reply = await write_once(
                mail.move_messages, account, batch, self.target.id, duplicate=True
            )
        except errors.FeatureNotEnabledError:
            reply = await write_once(mail.move_messages, account, batch, self.target.id)
        self.new_uids.update(sorted((each.source_uid, each.uid) for each in reply.moved))
        # Below feature level 4, a message that the target already held keeps its UID there. It
        # also keeps its \Deleted flag, with which the next EXPUNGE would destroy it.
        if already_present := uids.from_numbers(
            each.uid for each in reply.moved if each.uid < self.target.uid_next
        ):
            await write_once(
                mail.modify_keywords,
                account,
                self._to_target_uid_set(already_present),
                deleted=False,
            )

    async def roll_back(self) -> None:
        """Expunge the copies made so far, because a failed COPY must leave the target unchanged."""
        # The user needs no right to expunge for this.
        mail, account = self.owner.unrestricted, self.owner.account
        copies = uids.from_numbers(self.new_uids.values())
        try:
            for batch in uids.split_into_batches(copies, limits.MESSAGES_PER_COMMAND_MAX):
                await write_once(mail.expunge_messages, account, self._to_target_uid_set(batch))
        except errors.NotFoundError:
            pass  # The copies were deleted with their mailbox.
        except MailraftError as error:
            _log_leftovers(self.connection, "a failed COPY left copies in its target", error)

    def _to_target_uid_set(self, ranges: uids.Ranges) -> common_pb2.UidSet:
        return common_pb2.UidSet(
            mailbox_id=self.target.id,
            uid_validity=self.target.uid_validity,
            ranges=uids.to_flat(ranges),
        )


async def expunge_originals(
    connection: ImapConnection,
    source: AccountContext,
    originals: common_pb2.UidSet,
    target: AccountContext,
    successors: common_pb2.UidSet,
) -> None:
    """Expunge messages that were replaced or moved, or remove their successors if that fails.

    A failed command must leave the mailboxes unchanged (RFC 8508 section 3.3, RFC 9051 section
    6.4.8). If the outcome of the expunge is unknown, the successors stay, so that nothing is lost.
    """
    try:
        await write_once(source.mail.expunge_messages, source.account, originals)
    except errors.MailboxNotFoundError:
        # The originals were deleted with their mailbox, unless it is merely hidden now.
        if source.is_shared:
            raise
    except MailraftError as failure:
        # If the source account is gone, the successors are all that is left.
        if not is_definite_failure(failure) or isinstance(failure, errors.AccountNotFoundError):
            raise
        try:
            await write_once(target.unrestricted.expunge_messages, target.account, successors)
        except MailraftError as error:
            _log_leftovers(connection, "a failed REPLACE or MOVE left duplicates", error)
        raise


def _log_leftovers(connection: ImapConnection, problem: str, error: MailraftError) -> None:
    # The login of the session names the account, as far as the setting log_addresses permits.
    session = connection.login.session
    log.warning("%s: %s", problem, error, extra={"session": session.id if session else ""})


async def _handle_copy_or_move(connection: ImapConnection, command: c.CopyCommand) -> str:
    selected = connection.require_writable("te") if command.move else connection.require_selected()
    ranges = selected.resolve_uids(command.numbers)
    owner, target = await connection.namespaces.find(command.mailbox, "i", "TRYCREATE")
    if "r" not in (rights := owner.get_rights(target)):
        # The UIDVALIDITY is hidden from the user, but is needed to find the copies after a failure.
        target = await owner.unrestricted.get_mailbox(owner.account, target.id)
        target.my_rights = rights
    transfer = _MessageTransfer(connection, owner, target)
    try:
        if (lessons := connection.shared.lessons) and owner.key == selected.owner.key:
            await lessons.record_transfer(
                owner.account,
                owner.incarnation,
                selected.split_for_writes(ranges),
                selected.mailbox_id,
                transfer.target,
                command.mailbox.removeprefix(owner.prefix).split(SEPARATOR),
            )
        if command.move:
            return await _move(transfer, ranges)
        return await _copy(transfer, ranges, command.numbers.by_uid)
    except errors.MailboxNotFoundError:
        await connection.namespaces.find(command.mailbox, "i", "TRYCREATE")
        raise  # The target exists, so it is the selected mailbox that was deleted.


async def _copy(transfer: _MessageTransfer, ranges: uids.Ranges, by_uid: bool) -> str:
    writer = transfer.choose_writer()
    try:
        for batch in transfer.connection.require_selected().split_for_writes(ranges):
            await writer.copy(batch)
        # UID COPY ignores UIDs that do not exist; COPY is all or nothing (RFC 2180 section 4.4).
        if not by_uid and len(transfer.new_uids) < uids.count(ranges):
            raise NoError("Some of the requested messages no longer exist", "EXPUNGEISSUED")
    except MailraftError, NoError:
        await transfer.roll_back()
        with suppress(MailraftError):  # The expunges let the client correct its command.
            await transfer.connection.send_updates(expunges=True)
        raise
    return transfer.format_result("Copy completed") if transfer.new_uids else "No messages to copy"


async def _move(transfer: _MessageTransfer, ranges: uids.Ranges) -> str:
    writer = transfer.choose_writer()
    try:
        for batch in transfer.connection.require_selected().split_for_writes(ranges):
            await writer.move(batch)
    finally:
        # If a batch fails, the earlier ones stay moved, and the client needs their new UIDs.
        if transfer.new_uids:
            transfer.connection.out.write_untagged("OK ", transfer.format_result("Moved"))
    return "Move completed" if transfer.new_uids else "No messages to move"


HANDLERS: dict[type, Handler] = {c.CopyCommand: _handle_copy_or_move}
