"""Summarizes what an old replica stores besides mail, for a comparison with the cluster.

A restore reads the summary from its source, and `unsafe drop-copies` gets it from the node that
keeps a copy, so both judge by the same facts. It contains no password hashes.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from itertools import chain, islice
from typing import Final

from mailraft.internal.v1 import record_pb2
from mailraft.internal.v1 import recovery_service_pb2 as pb
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore.accounts import tombstones
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.queries import logins, queries
from mailraft.node.mailstore.queries.documents import scan_documents
from mailraft.node.mailstore.rights.grants import scan_grantees
from mailraft.node.mailstore.splits import ownership
from mailraft.node.repair.account_history import iter_history
from mailraft.wire import documents

# An alias can have many long targets, so a part is limited by its size.
NAMES_PART_BYTES: Final = 256 * 1024
_NAMES_PER_STEP: Final = 16
_MAILBOXES_END: Final = 2**32 - 1


def read_settings(view: View, account_id: str, after_modseq: int = 0) -> pb.CopiedSettings:
    """Return the summary of an account, with the documents that have changed after a MODSEQ."""
    prefix = account_key_prefix(account_id)
    settings = pb.CopiedSettings(
        record=queries.get_account(view, account_id),
        predecessor_deleted_ms=queries.deletion_time_ms(view, account_id),
        disabled_modseq=logins.get_disabled_modseq(view, account_id),
        clock_ms=_read_clock_ms(view),
        grantees=[record for _, record in scan_grantees(view, prefix)],
    )
    for name, password in logins.list_passwords(view, account_id):
        settings.passwords.add(name=name, created_ms=password.created_ms, modseq=password.modseq)
    end = keys.mailbox_record(prefix, _MAILBOXES_END)
    for _, value in view.scan(keys.mailbox_record(prefix), end):
        settings.mailboxes.add().MergeFromString(value)
    for name, record in scan_documents(view, account_id, 0):
        if record.modseq > after_modseq:
            _add_document(settings, view, prefix, name, record)
    for part in iter_history(view, account_id, after_modseq):
        settings.history.MergeFrom(part)
    return settings


def _read_clock_ms(view: View) -> int:
    return record_pb2.ClockRecord.FromString(view.get(keys.SHARD_CLOCK) or b"").clock_ms


def _add_document(
    settings: pb.CopiedSettings,
    view: View,
    prefix: bytes,
    name: str,
    record: record_pb2.DocumentRecord,
) -> None:
    document = settings.documents.add(name=name, record=record)
    # The queue holds whole messages, and is compared by name.
    if name.startswith(documents.QUEUE.prefix):
        return
    content = view.get(keys.document_content(prefix, name)) or b""
    document.sha256 = hashlib.sha256(content).digest()
    if documents.get_kind(name) is documents.ACTIVE_SCRIPT:
        settings.active_script = content.decode(errors="replace")


def iter_names(view: View) -> Iterator[pb.CopiedNames]:
    """Yield the aliases and the deleted accounts of a shard, in parts that are to be merged."""
    slots = ownership.read_slots(view)
    part = pb.CopiedNames(
        first_slot=slots.start, end_slot=slots.stop, clock_ms=_read_clock_ms(view)
    )
    entries = _iter_entries(view, slots)
    while step := list(islice(entries, _NAMES_PER_STEP)):
        for each in step:
            part.MergeFrom(each)
        if part.ByteSize() >= NAMES_PART_BYTES:
            yield part
            part = pb.CopiedNames()
    yield part


def _iter_entries(view: View, slots: range) -> Iterator[pb.CopiedNames]:
    for _, name, record in logins.scan_aliases(view, b"", slots=slots):
        yield pb.CopiedNames(aliases=[pb.CopiedAlias(name=name, record=record)])
    unarchived = (name for name, _ in queries.scan_account_names(view, "", slots))
    for name in chain(unarchived, tombstones.scan_recent_names(view, slots)):
        deletion = read_deletion(view, name)
        # An empty entry counts towards the size of a step.
        yield pb.CopiedNames(deletions=[deletion] if deletion else [])


def read_deletion(view: View, account_id: str) -> pb.CopiedDeletion | None:
    """Return the last deletion of an account with a name, if there was one."""
    tombstone = tombstones.read(view, account_key_prefix(account_id))
    if tombstone is None:
        return None
    return pb.CopiedDeletion(account_id=account_id, tombstone=tombstone)
