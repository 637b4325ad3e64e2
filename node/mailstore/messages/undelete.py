"""The UndeleteMessages command, which restores expunged messages with new UIDs."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules, shard_clock
from mailraft.node.mailstore.accounts.account_change import (
    AccountChange,
    account_key_prefix,
    account_not_found_error,
    open_account,
)
from mailraft.node.mailstore.clock.jumps import ClockJumps
from mailraft.node.mailstore.errors import bad_field_error, check_reply_size, limit_reached_error
from mailraft.node.mailstore.messages import expunge, messages, threads
from mailraft.node.mailstore.rights.commands import has_grants
from mailraft.node.mailstore.transaction import CommandContext, Transaction
from mailraft.v1 import common_pb2

_SCANNED_ROWS_MAX = (
    2_000  # The maximum number of expunged rows, expired or not, that one command scans.
)
POSITION_BYTES = 16  # A position in the index of expunged rows is a MODSEQ and a message number.


def undelete(context: CommandContext, command: command_pb2.UndeleteMessages) -> command_pb2.Reply:
    """Restore the requested expunged messages that are still recoverable.

    The messages keep their ids. If they do not all fit in the quota, none is restored, unless the
    command ignores the quota.
    """
    account = open_account(context, command)
    target = [account.edit_target_mailbox(command.target)] if command.HasField("target") else []
    rows, outcome = find(context.txn, account.prefix, context.now_ms, command)
    inbox: list[record_pb2.MailboxRecord] = []
    restored = []
    for row in rows:
        message = record_pb2.MessageRecord()
        message.CopyFrom(row.message)
        del message.memberships[:]
        mailboxes = target or _find_original_mailboxes(account, row)
        if not mailboxes:
            mailboxes = inbox = inbox or [_edit_private_inbox(account)]
        threads.rejoin(account, message)
        messages.insert(
            account, message, mailboxes, quota_factor=None if command.ignore_quota else 1
        )
        expunge.delete_expunged_rows(account, row)
        restored.append(message)
    # The records are copied last, because a later message may merge the thread of an earlier one.
    outcome.messages.extend(map(strip_for_reply, restored))
    state = account.close()
    check_reply_size(outcome)
    return command_pb2.Reply(format=rules.FORMAT, undeleted=outcome, state=state)


def preview(
    view: View, account_id: str, now_ms: int, command: command_pb2.UndeleteMessages
) -> command_pb2.UndeleteOutcome:
    """Return the messages that an undelete command would restore, without changing anything.

    Each message is listed with the memberships that it had when it was expunged.
    """
    prefix = account_key_prefix(account_id)
    if view.get(keys.account_record(prefix)) is None:
        raise account_not_found_error()
    rows, outcome = find(Transaction(view), prefix, now_ms, command)
    outcome.messages.extend(strip_for_reply(row.message) for row in rows)
    return outcome


def list_expunged_since(
    view: View, account_id: str, now_ms: int, selector: command_pb2.ExpungedSince, end: bytes = b""
) -> tuple[list[int], bytes]:
    """Return one page of the recoverable messages that were expunged since a given time.

    The result is a list of message numbers, newest first, and the `end` argument for the next page,
    which is empty after the last page.
    """
    txn = Transaction(view)
    now_ms = shard_clock.advance(txn, now_ms)
    recoverable: list[record_pb2.ExpungedRecord] = []
    end = _scan_expunged_since(
        txn, account_key_prefix(account_id), now_ms, selector, recoverable, end
    )
    return [row.message.message for row in recoverable], end


def scan_expunged(
    view: View, prefix: bytes, mailbox: int, before: bytes = b""
) -> Iterator[tuple[bytes, record_pb2.ExpungedRecord]]:
    """Yield the positions and rows of a mailbox's expunged messages, expired or not, newest first.

    Mailbox 0 stands for all mailboxes. The scan starts below the position `before`, if given.
    """
    index_prefix = keys.expunged_modseq_index(prefix, mailbox)[:-POSITION_BYTES]
    end = index_prefix + before if before else keys.prefix_end(index_prefix)
    for key, _ in view.scan(index_prefix, end, reverse=True):
        stored = view.get(keys.expunged_record(prefix, keys.parse_message_number(key)))
        assert stored is not None, "an index row refers to a missing expunged message"
        yield key[-POSITION_BYTES:], record_pb2.ExpungedRecord.FromString(stored)


def find(
    txn: Transaction, prefix: bytes, now_ms: int, command: command_pb2.UndeleteMessages
) -> tuple[Sequence[record_pb2.ExpungedRecord], command_pb2.UndeleteOutcome]:
    """Return the unexpired rows of the expunged messages that an undelete command selects.

    The second result is an outcome that lists the missing messages and shows whether more remain.
    """
    outcome = command_pb2.UndeleteOutcome()
    recoverable: list[record_pb2.ExpungedRecord] = []
    if command.HasField("since"):
        if command.messages:
            raise bad_field_error("selector: select either by id or by time, not both")
        # Only leaders before 0.3.0 propose a selection by time. It can repeatedly find nothing and
        # still report more, until the expired rows are purged. Current leaders resolve the time to
        # message numbers with list_expunged_since().
        outcome.more = bool(_scan_expunged_since(txn, prefix, now_ms, command.since, recoverable))
        return recoverable, outcome
    if len(command.messages) > rules.MESSAGES_PER_COMMAND_MAX:
        raise limit_reached_error("messages", rules.MESSAGES_PER_COMMAND_MAX)
    jumps = ClockJumps.read(txn, now_ms)
    for number in dict.fromkeys(command.messages):
        row = expunge.read_expunged_row(txn, prefix, number)
        if row is None or not expunge.is_recoverable(row, jumps):
            outcome.not_found.append(number)
        else:
            recoverable.append(row)
    return recoverable, outcome


def strip_for_reply(message: record_pb2.MessageRecord) -> record_pb2.MessageRecord:
    """Return a copy of a message record without the fields that replies omit."""
    copy = record_pb2.MessageRecord()
    copy.CopyFrom(message)
    copy.derived = b""
    del copy.thread_keys[:]
    return copy


def _scan_expunged_since(
    txn: Transaction,
    prefix: bytes,
    now_ms: int,
    selector: command_pb2.ExpungedSince,
    rows_out: list[record_pb2.ExpungedRecord],
    end: bytes = b"",
) -> bytes:
    """Append recoverable expunged rows with keys below `end` to `rows_out`, newest first.

    Returns the `end` for the next call, or empty bytes if the scan is complete.
    """
    start = keys.expunged_modseq_index(prefix, selector.mailbox)
    rows = txn.scan(start, end or keys.prefix_end(start[:-16]), reverse=True)
    jumps = ClockJumps.read(txn, now_ms)
    for scanned, (key, _) in enumerate(rows):
        row = expunge.read_expunged_row(txn, prefix, keys.parse_message_number(key))
        assert row is not None, "an expunged_modseq_index row refers to a missing expunged message"
        if row.expunged_ms < selector.from_ms:
            return b""
        if len(rows_out) >= rules.MESSAGES_PER_COMMAND_MAX or scanned >= _SCANNED_ROWS_MAX:
            return key + b"\0"  # The next call must include this row.
        if expunge.is_recoverable(row, jumps):
            rows_out.append(row)
    return b""


def _find_original_mailboxes(
    account: AccountChange, row: record_pb2.ExpungedRecord
) -> list[record_pb2.MailboxRecord]:
    """Return the former mailboxes of an expunged message that still exist."""
    former = [account.edit_mailbox(membership.mailbox) for membership in row.message.memberships]
    return [mailbox for mailbox in former if mailbox is not None]


def _edit_private_inbox(account: AccountChange) -> record_pb2.MailboxRecord:
    """Return the INBOX for the mail of a deleted mailbox, unless that could expose the mail."""
    inbox = account.edit_mailbox_by_role(common_pb2.MAILBOX_ROLE_INBOX)
    if has_grants(account, inbox.mailbox):
        raise bad_field_error(
            "target: is required, because a message's mailbox was deleted and the INBOX is shared"
        )
    return inbox
