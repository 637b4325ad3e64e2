"""Recompute all counters and indexes of a shard and compare them with the stored ones.

There is no repair command for these values, so they must always be correct.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Container, Iterable

from cold_audit import audit_cold_storage
from document_audit import audit_documents
from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.maintenance import task_queue
from mailraft.node.mailstore.queries import queries

_Position = tuple[int, int]
_Members = dict[int, list[tuple[record_pb2.MessageRecord, record_pb2.MembershipRecord]]]


def audit(view: View, bodies: Iterable[_Position], renamed: Container[str] = ()) -> None:
    """Raise AssertionError at the first stored value that a full scan does not confirm.

    `bodies` must list the positions of all bodies that are stored locally. The accounts in
    `renamed` have kept their UIDs, and so skip those that were expunged before the rename.
    """
    references: Counter[_Position] = Counter()
    after = ""
    while True:
        page, after = queries.list_accounts(view, after, 2)
        for name, record in page:
            references += _AccountAudit(view, name, record, name in renamed).run()
        if not after:
            break
    references += _count_deleted_account_references(view)
    references += _count_part_references(view)
    _audit_bodies(view, references, set(bodies) | audit_cold_storage(view))
    _audit_requests(view)
    audit_documents(view)


def _audit_bodies(view: View, references: Counter[_Position], bodies: set[_Position]) -> None:
    """Check invariant 14: referenced bodies exist, and every stored body is referenced or free."""
    counted, waiting = {}, set()
    for key, value in view.scan(keys.blob(0, 0), keys.request_bucket(0)):
        blob = record_pb2.BlobRecord.FromString(value)
        index, ordinal = keys.U64.unpack(key[3:11])[0], keys.U32.unpack(key[11:])[0]
        counted[index, ordinal] = blob.references
        assert bool(blob.references) != bool(blob.free_ms)
        if blob.parts:
            assert (blob.parts[0].index, blob.parts[0].ordinal) == (index, ordinal)
            assert blob.size_bytes == sum(each.size_bytes for each in blob.parts)
            assert blob.stored_bytes == sum(each.stored_bytes for each in blob.parts)
        if blob.upload_id:
            assert not blob.references
            prefix = account_key_prefix(blob.upload_account_id)
            assert view.get(keys.upload(prefix, blob.upload_id)) is not None
        if blob.free_ms:
            waiting.add((blob.free_ms, index, ordinal))
    assert {membership: count for membership, count in counted.items() if count} == dict(references)
    rows = {keys.parse_free_body(key) for key, _ in _scan_prefix(view, keys.free_body(0)[:3])}
    assert waiting <= rows
    free = {(index, ordinal) for _, index, ordinal in rows}
    assert len(free) == len(rows), "a body is on the free list more than once"
    used = set(references)
    assert used <= bodies, f"referenced bodies are missing: {used - bodies}"
    assert not used & free, "a body is both referenced and on the free list"
    assert bodies == used | free, f"bodies are neither referenced nor free: {bodies - used - free}"


def _count_part_references(view: View) -> Counter[_Position]:
    """Count body references from unfinished uploads and from the later parts of split blobs."""
    references: Counter[_Position] = Counter()
    for key, value in view.scan(keys.account_prefix(0, b"")[:2], keys.SHARD_ROWS):
        if key[3 + key[2]] != keys.upload(b"")[0]:
            continue
        upload = record_pb2.UploadRecord.FromString(value)
        assert upload.received_bytes == sum(each.size_bytes for each in upload.parts)
        assert upload.received_bytes <= upload.size_bytes
        if upload.received_bytes < upload.size_bytes:
            references.update((each.index, each.ordinal) for each in upload.parts)
    for _, value in view.scan(keys.blob(0, 0), keys.request_bucket(0)):
        blob = record_pb2.BlobRecord.FromString(value)
        references.update((each.index, each.ordinal) for each in blob.parts[1:])
    return references


def _count_deleted_account_references(view: View) -> Counter[_Position]:
    """Count body references from deleted accounts that still have a cleanup task scheduled."""
    references: Counter[_Position] = Counter()
    for key, _ in _scan_prefix(view, keys.maintenance_task(0)[:3]):
        due_ms, kind, name, _ = keys.parse_maintenance_task(key)
        if kind != task_queue.CLEAR_ACCOUNT:
            continue
        prefix = account_key_prefix(name.decode())
        row = view.get(keys.tombstone(prefix))
        assert due_ms == task_queue.NOW
        assert row is not None
        if not record_pb2.AccountTombstone.FromString(row).clearing:
            continue
        for _, value in _scan_prefix(view, keys.message_record(prefix)[:-8]):
            message = record_pb2.MessageRecord.FromString(value)
            references[message.body.index, message.body.ordinal] += 1
        for _, value in _scan_prefix(view, keys.expunged_record(prefix)[:-8]):
            message = record_pb2.ExpungedRecord.FromString(value).message
            references[message.body.index, message.body.ordinal] += 1
    return references


class _AccountAudit:
    """The audit of a single account."""

    def __init__(
        self, view: View, name: str, account: record_pb2.AccountRecord, skips_uids: bool
    ) -> None:
        self.view, self.name, self.account = view, name, account
        self.skips_uids = skips_uids
        self.prefix = account_key_prefix(name)
        self.messages = [
            record_pb2.MessageRecord.FromString(value)
            for value in self.rows(keys.message_record(self.prefix)[:-8]).values()
        ]
        self.expunged = [
            record_pb2.ExpungedRecord.FromString(value)
            for value in self.rows(keys.expunged_record(self.prefix)[:-8]).values()
        ]
        self.deleted_mailboxes = {
            int.from_bytes(key[-4:])
            for key in self.rows(keys.deleted_mailbox_record(self.prefix)[:-4])
        }

    def run(self) -> Counter[_Position]:
        account, messages = self.account, self.messages
        assert account.used_bytes == sum(message.size_bytes for message in messages)
        assert account.used_messages == len(messages)
        assigned_numbers = [
            each.message for each in (*messages, *(row.message for row in self.expunged))
        ]
        assert account.next_message > max(assigned_numbers, default=0)
        self.check_mailboxes(self.members())
        self.check_threads()
        self.check_thread_records()
        self.check_changes()
        self.check_expunged()
        return self.check_access()

    def rows(self, prefix: bytes) -> dict[bytes, bytes]:
        return dict(_scan_prefix(self.view, prefix))

    def has_maintenance_task(self, due_ms: int, kind: task_queue.TaskKind, number: int = 0) -> bool:
        return self.view.get(keys.maintenance_task(due_ms, kind, self.prefix, number)) is not None

    def members(self) -> _Members:
        members: _Members = defaultdict(list)
        for message in self.messages:
            assert message.memberships, "a message belongs to no mailbox"
            assert list(message.keywords) == sorted(set(message.keywords))
            assert message.modseq <= self.account.modseq
            for membership in message.memberships:
                members[membership.mailbox].append((message, membership))
                assert membership.modseq <= message.modseq
        return members

    def check_mailboxes(self, members: _Members) -> None:
        mailboxes, rest = queries.list_mailboxes(self.view, self.name, 0, 1_000)
        assert rest == 0
        assert self.account.mailbox_count == len(mailboxes)
        for mailbox in mailboxes:
            self.check_mailbox(mailbox, members.pop(mailbox.mailbox, []))
            assert mailbox.highest_modseq <= self.account.modseq
            assert mailbox.uid_validity <= self.account.last_uid_validity
            assert mailbox.mailbox < self.account.next_mailbox
            if mailbox.retention_due_ms:
                due_ms = mailbox.retention_due_ms
                assert self.has_maintenance_task(
                    due_ms, task_queue.APPLY_RETENTION, mailbox.mailbox
                )
        names = {
            keys.mailbox_name(self.prefix, mailbox.parent, mailbox.name.encode()): mailbox.mailbox
            for mailbox in mailboxes
        }
        assert len(names) == len(mailboxes), "sibling mailboxes have the same name"
        assert self.numbers(keys.mailbox_name(self.prefix, 0)[:-4]) == names
        roles = {
            keys.mailbox_role(self.prefix, mailbox.role): mailbox.mailbox
            for mailbox in mailboxes
            if mailbox.role
        }
        assert self.numbers(keys.mailbox_role(self.prefix, 0)[:-4]) == roles
        assert self.account.doomed_mailboxes == len(self.deleted_mailboxes)
        assert members.keys() <= self.deleted_mailboxes, (
            "memberships refer to mailboxes that do not exist"
        )
        for number in self.deleted_mailboxes:
            assert self.has_maintenance_task(task_queue.NOW, task_queue.CLEAR_MAILBOX, number)
        alive = {mailbox.mailbox for mailbox in mailboxes} | self.deleted_mailboxes
        for family in (
            keys.uid,
            keys.received_mailbox,
            keys.modseq_index,
            keys.vanished_record,
            keys.keyword,
        ):
            head = len(self.prefix) + 1
            for key in self.rows(family(self.prefix, 0)[:head]):
                number = int.from_bytes(key[head : head + 4])
                assert number in alive, f"{family.__name__} rows remain for a deleted mailbox"

    def numbers(self, prefix: bytes) -> dict[bytes, int]:
        return {key: int.from_bytes(value) for key, value in self.rows(prefix).items()}

    def check_mailbox(
        self,
        mailbox: record_pb2.MailboxRecord,
        members: list[tuple[record_pb2.MessageRecord, record_pb2.MembershipRecord]],
    ) -> None:
        prefix, number = self.prefix, mailbox.mailbox
        assert mailbox.total_messages == len(members)
        assert mailbox.unseen_messages == sum("$seen" not in m.keywords for m, _ in members)
        assert mailbox.deleted_messages == sum(membership.deleted for _, membership in members)
        assert mailbox.size_bytes == sum(message.size_bytes for message, _ in members)
        assert mailbox.uid_next > max((membership.uid for _, membership in members), default=0)
        targets = [keys.U64.pack(message.message) for message, _ in members]
        memberships = [
            (
                keys.uid(prefix, number, membership.uid),
                keys.modseq_index(prefix, number, membership.modseq, membership.uid),
                keys.received_index(prefix, number, message.internal_time_ms, membership.uid),
            )
            for message, membership in members
        ]
        by_uid, by_change, by_time = (
            dict(zip((each[column] for each in memberships), targets, strict=True))
            for column in range(3)
        )
        assert len(by_uid) == len(members), "two messages have the same UID"
        assert self.rows(keys.uid_mailbox(prefix, number)) == by_uid
        assert self.rows(keys.received_mailbox(prefix, number)) == by_time
        assert self.rows(keys.modseq_index(prefix, number)[:-12]) == by_change
        self.check_vanished(mailbox, {membership.uid for _, membership in members})
        words = Counter(word for message, _ in members for word in message.keywords)
        counted = {
            key[len(keys.keyword(prefix, number)) :].decode(): record_pb2.KeywordRecord.FromString(
                value
            ).messages
            for key, value in self.rows(keys.keyword(prefix, number)).items()
        }
        assert counted == dict(words)

    def check_vanished(self, mailbox: record_pb2.MailboxRecord, present: set[int]) -> None:
        rows = self.rows(keys.vanished_record(self.prefix, mailbox.mailbox)[:-12])
        vanished_uids = [keys.parse_mailbox_change(key)[1] for key in rows]
        assert len(vanished_uids) == len(set(vanished_uids)), (
            "a UID is recorded as vanished more than once"
        )
        assert not present & set(vanished_uids), "a vanished UID is in use again"
        assert all(uid < mailbox.uid_next for uid in vanished_uids)
        if not self.account.trimmed_modseq and not self.skips_uids:
            assert present | set(vanished_uids) == set(range(1, mailbox.uid_next))

    def check_thread_records(self) -> None:
        """Check the lists and counts of merged threads, and that no record or merge is orphaned."""
        records = {
            keys.parse_thread(key): record_pb2.ThreadRecord.FromString(value)
            for key, value in self.rows(keys.thread_record(self.prefix, 0)[:-8]).items()
        }
        queued = set(map(keys.parse_thread, self.rows(keys.thread_tasks(self.prefix)[0])))
        assert not queued or self.has_maintenance_task(task_queue.NOW, task_queue.MERGE_THREADS)
        held = Counter(row.message.thread for row in self.expunged if row.holds_thread)
        assert queued | held.keys() <= records.keys()
        in_use = {each.thread for each in self.messages}
        for survivor in [thread for thread, each in records.items() if not each.merged_into]:
            record = records[survivor]
            references = held[survivor]
            thread = record.next_thread
            while thread != survivor:
                merged = records.pop(thread)
                assert thread <= self.account.highest_merged_thread
                assert merged.merged_into in records, "a thread is listed after its target"
                assert thread in queued or thread not in in_use, "a merge was abandoned"
                references += held[thread] + (thread in queued)
                thread = merged.next_thread
            assert record.references == references
            assert references or survivor in in_use or survivor in queued, "a record is unused"
            del records[survivor]
        assert not records, "a merged thread is in no list"

    def check_threads(self) -> None:
        members = {
            keys.thread_member(self.prefix, each.thread, each.message) for each in self.messages
        }
        assert set(self.rows(keys.thread_member(self.prefix, 0)[:-16])) == members
        named = Counter(
            key
            for each in (*self.messages, *(row.message for row in self.expunged))
            for key in each.thread_keys
        )
        counted = {
            keys.U64.unpack(key[-8:])[0]: record_pb2.ThreadKeyRecord.FromString(value).references
            for key, value in self.rows(keys.thread_key(self.prefix, 0)[:-8]).items()
        }
        assert counted == dict(named)

    def check_changes(self) -> None:
        modseqs = [keys.U64.unpack(key[-8:])[0] for key in self.rows(keys.change(self.prefix)[:-8])]
        held = range(self.account.trimmed_modseq + 1, self.account.modseq + 1)
        assert modseqs == list(held), "the change records do not match the retained MODSEQs"
        assert bool(self.account.trim_due_ms) == bool(modseqs)
        if modseqs:
            assert self.has_maintenance_task(self.account.trim_due_ms, task_queue.TRIM_CHANGES)

    def check_expunged(self) -> None:
        prefix = self.prefix
        assert self.account.kept_messages == len(self.expunged)
        assert self.account.kept_bytes == sum(row.message.size_bytes for row in self.expunged)
        alive = {message.message for message in self.messages}
        expires, at = set(), set()
        for row in self.expunged:
            number = row.message.message
            assert number not in alive, "a message is both live and expunged"
            expires.add(keys.expiry_index(prefix, row.expires_ms, number))
            mailboxes = {0, *(membership.mailbox for membership in row.message.memberships)}
            at |= {
                keys.expunged_modseq_index(prefix, mailbox, row.modseq, number)
                for mailbox in mailboxes
            }
            step = -(-row.expires_ms // rules.PURGE_INTERVAL_MS) * rules.PURGE_INTERVAL_MS
            assert self.has_maintenance_task(step, task_queue.FORGET_EXPUNGED)
        assert set(self.rows(keys.expiry_index(prefix)[:-16])) == expires
        assert set(self.rows(keys.expunged_modseq_index(prefix, 0)[:-20])) == at

    def check_access(self) -> Counter[_Position]:
        access: Counter[_Position] = Counter()
        for message in (*self.messages, *(row.message for row in self.expunged)):
            access[message.body.index, message.body.ordinal] += 1
        start = keys.blob_access(self.prefix, 0, 0)[:-12]
        counted = {
            (keys.U64.unpack(key[-12:-4])[0], keys.U32.unpack(key[-4:])[0]): (
                record_pb2.BlobAccessRecord.FromString(value).references
            )
            for key, value in self.rows(start).items()
        }
        uploaded = {membership for membership, references in counted.items() if not references}
        assert {membership: count for membership, count in counted.items() if count} == dict(access)
        for membership in uploaded:
            row = self.view.get(keys.blob(*membership))
            assert row is not None, "an account has access to an uploaded blob that does not exist"
            assert record_pb2.BlobRecord.FromString(row).upload_account_id == self.name
        for key, value in self.rows(keys.upload(self.prefix)).items():
            upload = record_pb2.UploadRecord.FromString(value)
            complete = upload.received_bytes == upload.size_bytes
            assert complete or self.has_maintenance_task(
                upload.expires_ms, task_queue.EXPIRE_UPLOADS
            ), key
        return access


def _audit_requests(view: View) -> None:
    row = view.get(keys.SHARD_CLOCK)
    if row is None:
        return
    clock = record_pb2.ClockRecord.FromString(row)
    buckets = Counter(key[3:7] for key, _ in view.scan(keys.request_bucket(0), keys.SHARD_CLOCK))
    assert clock.request_count == buckets.total()
    counts = {
        key[3:7]: record_pb2.RequestBucketRecord.FromString(value).request_count
        for key, value in _scan_prefix(view, keys.request_count(0)[:-4])
    }
    assert counts == dict(buckets)


def _scan_prefix(view: View, prefix: bytes) -> list[tuple[bytes, bytes]]:
    return list(view.scan(prefix, keys.prefix_end(prefix)))
