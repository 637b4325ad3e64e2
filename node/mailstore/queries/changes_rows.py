"""Maintains the rows that record the changes of a mailbox for QRESYNC.

A `touched` row maps (mailbox, MODSEQ, UID) to a 64-bit message number. Every message in the mailbox
has one, under MembershipRecord.modseq, the MODSEQ of its last change in this mailbox (arrival,
keywords or Deleted flag). A later change moves the row. The rows above a MODSEQ therefore list each
message that changed since then exactly once, and the rows above 0 list the entire mailbox.

A `vanished` row has the key (mailbox, MODSEQ, UID). Every UID that left the mailbox has one, under
the MODSEQ of its removal. UIDs are never reused, so a UID has at most one such row. Its value is
empty, except that a move of a thread from several mailboxes stores the message number, which
rights/visible_changes.py could not deduce.

ListMailboxChanges scans both kinds of rows from (mailbox, since + 1) and merges them by MODSEQ (RFC
7162 section 3.2.5). All rows of one command share a MODSEQ, so a page that ends between two MODSEQs
never splits a command.

Trimming removes the vanished rows and the change records up to AccountRecord.trimmed_modseq, and
keeps the touched rows. A `since` below trimmed_modseq raises STATE_TOO_OLD.

The rows of a deleted mailbox are removed together with its last message. The mailbox record is
removed first, so no reader can reach them in the meantime.

Two related structures are maintained elsewhere. A `thread_member` row with the key (thread,
message) exists for every message that is in a mailbox, in delivery order. For the change feed,
ObjectChange.thread is set when a message is created or destroyed; undeletion can create a destroyed
id again.
"""

from __future__ import annotations

from mailraft.node.engine import keys
from mailraft.node.mailstore.transaction import Transaction


def record_changed(
    txn: Transaction,
    prefix: bytes,
    mailbox: int,
    uid: int,
    message: int,
    previous_modseq: int,
    modseq: int,
) -> None:
    """Record that a message changed in a mailbox at `modseq`.

    `previous_modseq` is the MODSEQ of the message's previous change there, or 0 if it has just
    arrived.
    """
    if previous_modseq == modseq:
        return
    if previous_modseq:
        txn.delete(keys.modseq_index(prefix, mailbox, previous_modseq, uid))
    txn.put(keys.modseq_index(prefix, mailbox, modseq, uid), keys.U64.pack(message))


def record_vanished(
    txn: Transaction, prefix: bytes, mailbox: int, uid: int, previous_modseq: int, modseq: int
) -> None:
    """Record that a UID, last changed at `previous_modseq`, left a mailbox at `modseq`."""
    txn.delete(keys.modseq_index(prefix, mailbox, previous_modseq, uid))
    txn.put(keys.vanished_record(prefix, mailbox, modseq, uid), b"")


def identify_vanished(
    txn: Transaction, prefix: bytes, mailbox: int, uid: int, message: int, modseq: int
) -> None:
    """Add the message number to the row of a UID that left a mailbox at `modseq`."""
    txn.put(keys.vanished_record(prefix, mailbox, modseq, uid), keys.U64.pack(message))


def trim(txn: Transaction, prefix: bytes, mailbox: int, modseq: int) -> None:
    """Delete a mailbox's records of vanished UIDs up to and including `modseq`."""
    txn.delete_range(
        keys.vanished_record(prefix, mailbox), keys.vanished_record(prefix, mailbox, modseq + 1)
    )


def delete_all(txn: Transaction, prefix: bytes, mailbox: int) -> None:
    """Delete all rows that record the changes of a deleted mailbox."""
    for family in (keys.modseq_index, keys.vanished_record):
        txn.delete_range(family(prefix, mailbox), family(prefix, mailbox + 1))
