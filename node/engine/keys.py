"""Builds and parses all keys of a node's store.

The module is pure, so any package of the node may import it. Integers are big-endian, so byte order
equals numeric order. There are four column families:

- `meta` holds the node's identity, the group records and the hard states.
- `log` holds log entries without bodies, keyed by (group, index).
- `body` holds encoded message bodies, keyed by (group, generation, index, ordinal).
- `state` holds the state machine's rows, keyed by (group, generation) and a relative key.

A StateMachine sees only relative keys. They start with the hash slot of their account, so that a
split can delete the accounts of many slots at once. Shard-wide rows sort after all slots.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Iterable

META, LOG, BODY, STATE = "meta", "log", "body", "state"
COLUMN_FAMILIES = (META, LOG, BODY, STATE)

U16, U32, U64 = struct.Struct(">H"), struct.Struct(">I"), struct.Struct(">Q")

# ---- meta ----------------------------------------------------------------------------------------

NODE = b"node"
ERASURE_RECORD = b"erasure"
ARCHIVE_POSITIONS = b"archive"
MISSING_BODIES = b"missing"


def group_record(group: int) -> bytes:
    return b"group" + U32.pack(group)


def hard_state(group: int) -> bytes:
    return b"hard" + U32.pack(group)


def removed_group(group: int) -> bytes:
    """Return the key that stores the highest generation used by a group's removed replica.

    A generation number identifies one copy of a replica's state.
    """
    return b"gone" + U32.pack(group)


_DROPPED = struct.Struct(">4sIII")


def dropped_generations(group: int, first: int, end: int) -> bytes:
    """Return the key that marks a half-open range of deleted generations as still on the disk."""
    return _DROPPED.pack(b"drop", group, first, end)


def parse_dropped_generations(key: bytes) -> tuple[int, int, int]:
    _, group, first, end = _DROPPED.unpack(key)
    return group, first, end


DROPPED_GENERATIONS = (b"drop", b"droq")  # The half-open range of all dropped_generations() keys.


def fork_record(group: int) -> bytes:
    """Return the key that describes the fork of a group's replica."""
    return b"fork" + U32.pack(group)


FORK_RECORDS = (b"fork", b"forl")  # The half-open range of all fork_record() keys.
REMOVED_GROUPS = (b"gone", b"gonf")  # The half-open range of all removed_group() keys.
GROUP_RECORDS = (b"group", b"grouq")  # The half-open range of all group_record() keys.


def parse_group(key: bytes) -> int:
    """Return the group number in a group_record() or removed_group() key."""
    return int(U32.unpack(key[-4:])[0])


# ---- log and bodies ------------------------------------------------------------------------------

INDEX_END = 2**64 - 1  # Greater than the index of any entry.

_LOG = struct.Struct(">IQ")
_BODY = struct.Struct(">IIQI")
_POSITION = struct.Struct(">QI")


def log_entry(group: int, index: int) -> bytes:
    return _LOG.pack(group, index)


def log_index(key: bytes) -> int:
    return int(_LOG.unpack(key)[1])


def body(group: int, generation: int, index: int, ordinal: int = 0) -> bytes:
    return _BODY.pack(group, generation, index, ordinal)


def body_position(key: bytes) -> tuple[int, int]:
    _, _, index, ordinal = _BODY.unpack(key)
    return index, ordinal


def relative_body_position(key: bytes) -> tuple[int, int]:
    """Return the index and ordinal in a body key that lacks its group and generation prefix.

    Snapshots carry body keys in this form.
    """
    index, ordinal = _POSITION.unpack(key)
    return index, ordinal


# ---- state: physical prefix ----------------------------------------------------------------------

_STATE = struct.Struct(">II")
STATE_PREFIX_BYTES = _STATE.size


def state_prefix(group: int, generation: int) -> bytes:
    return _STATE.pack(group, generation)


def parse_state_prefix(key: bytes) -> tuple[int, int]:
    """Return the group and the generation in the key of a state row or of a body."""
    group, generation = _STATE.unpack_from(key)
    return group, generation


# ---- state: relative keys ------------------------------------------------------------------------
# Account rows are keyed as: slot u16 | length u8 | account id | family u8 | ...
# Shard rows are keyed as: 0xFFFF | family u8 | ...

_SHARD = b"\xff\xff"
_BLOBS = _SHARD + b"\x02"
_REQUESTS = _SHARD + b"\x03"
_REQUEST_COUNTS = _SHARD + b"\x05"
SHARD_RECORD = _SHARD + b"\x01"  # The engine writes this row with every applied entry.

SHARD_ROWS = _SHARD  # All account rows sort before this key.
SHARD_CLOCK = _SHARD + b"\x04"  # The state machine's clock and its request count.
CLOCK_HISTORY = SHARD_CLOCK + b"\x01"  # The jumps and rewinds of that clock.
RECOVERY_TIME = SHARD_CLOCK + b"\x02"  # A ClockRecord with the time of the last forced recovery.
SPLIT = _SHARD + b"\x20"  # The slots that the shard owns, and the progress of a split.

_ACCOUNT, _MAILBOX, _NAME, _ROLE, _MESSAGE, _UID, _CHANGE, _ACCESS, _RECEIVED, _THREAD = range(
    1, 11
)
(
    _MODSEQ_INDEX,
    _VANISHED,
    _THREAD_MEMBER,
    _KEYWORD,
    _DELETED_MAILBOX,
    _EXPUNGED,
    _EXPUNGED_AT,
    _EXPIRES,
) = range(11, 19)
_UPLOAD, _PASSWORD = 19, 20
_DOCUMENT_SUMMARY, _DOCUMENT, _DOCUMENT_EXPIRY, _DOCUMENT_CONTENT = range(21, 25)
_LAST_LOGIN = 25
_MAILBOX_TOMBSTONE = 26
_GRANT_SUMMARY, _GRANTEE = 27, 28
_THREAD_RECORD = 29
_THREAD_TASK = 30
_TOMBSTONE = 255  # Sorts after every other row of its account.
_TIME_BIAS = 1 << 63  # Makes times before 1970 sort first.
# These formats encode a row family followed by the fields of its keys.
_AFTER_TOMBSTONE = bytes((_TOMBSTONE, 255))
_ACCOUNT_FAMILY = bytes((_ACCOUNT,))
_FAMILY_U32, _FAMILY_U64 = struct.Struct(">BI"), struct.Struct(">BQ")
_FAMILY_TWO_U64 = struct.Struct(">BQQ")
_UID_KEY, _ACCESS_KEY = struct.Struct(">BII"), struct.Struct(">BQI")
_MAILBOX_TIME = struct.Struct(">BIQI")  # mailbox, time or MODSEQ, UID


_FREQUENTLY_READ = frozenset({_ACCOUNT, _MAILBOX, _ROLE})

ACCOUNT_HEADER_BYTES = 3  # The slot and the length that precede the account id.


def account_prefix(slot: int, account: bytes) -> bytes:
    """Return the key prefix of all rows of an account. The account id has 1 to 255 bytes."""
    return U16.pack(slot) + bytes((len(account),)) + account


def parse_slot(key: bytes) -> int:
    """Return the slot of an account's row or key prefix."""
    return key[0] << 8 | key[1]


def parse_account(key: bytes) -> bytes:
    return key[3 : 3 + key[2]]


def skip_account(key: bytes) -> bytes:
    """Return a key that follows all rows of the same account, and precedes the next account."""
    return key[: 3 + key[2]] + _AFTER_TOMBSTONE


def account_record(prefix: bytes) -> bytes:
    return prefix + _ACCOUNT_FAMILY


def is_account_record(key: bytes) -> bool:
    """Return whether a key is that of an account record, which every account change rewrites."""
    return key[:2] != _SHARD and key[-1] == _ACCOUNT and len(key) == key[2] + 4


def is_message_record(key: bytes) -> bool:
    """Return whether a key is that of the record of a message in a mailbox."""
    return key[:2] != _SHARD and len(key) == key[2] + 12 and key[key[2] + 3] == _MESSAGE


def is_frequently_read(key: bytes) -> bool:
    """Return whether a key is that of an account record, a mailbox record or a mailbox role."""
    if key[:2] == _SHARD or len(key) <= ACCOUNT_HEADER_BYTES:
        return False
    family = key[2] + ACCOUNT_HEADER_BYTES
    return len(key) > family and key[family] in _FREQUENTLY_READ


def mailbox_record(prefix: bytes, mailbox: int = 0) -> bytes:
    return prefix + _FAMILY_U32.pack(_MAILBOX, mailbox)


def mailbox_name(prefix: bytes, parent: int, name: bytes = b"") -> bytes:
    """Return the key that maps a parent and a name to a mailbox number.

    Sibling names are unique.
    """
    return prefix + _FAMILY_U32.pack(_NAME, parent) + name


def mailbox_role(prefix: bytes, role: int) -> bytes:
    """Return the key that maps a role to the number of the one mailbox that has it."""
    return prefix + _FAMILY_U32.pack(_ROLE, role)


def message_record(prefix: bytes, message: int = 0) -> bytes:
    return prefix + _FAMILY_U64.pack(_MESSAGE, message)


def message_records(prefix: bytes, targets: Iterable[bytes]) -> list[bytes]:
    """Return the message record key for each encoded message number read from an index row."""
    head = prefix + bytes((_MESSAGE,))
    return [head + target for target in targets]


def uid(prefix: bytes, mailbox: int, number: int = 0) -> bytes:
    """Return the key of the UID index, which maps a mailbox's UIDs to message numbers."""
    return prefix + _UID_KEY.pack(_UID, mailbox, number)


def parse_uid(key: bytes) -> int:
    return int.from_bytes(key[-4:])


def parse_uids(rows: Iterable[tuple[bytes, bytes]]) -> tuple[int, ...]:
    """Return the UID of each row of the UID index or the received-time index."""
    encoded = [key[-4:] for key, _ in rows]
    return struct.unpack(f">{len(encoded)}I", b"".join(encoded))


def received_index(prefix: bytes, mailbox: int, time_ms: int, uid_number: int = 0) -> bytes:
    """Return the key of the index that orders a mailbox by received time and then by UID.

    The value is the message number.
    """
    return prefix + _MAILBOX_TIME.pack(_RECEIVED, mailbox, time_ms + _TIME_BIAS, uid_number)


def received_mailbox(prefix: bytes, mailbox: int) -> bytes:
    """Return the prefix of all received-time index keys of a mailbox."""
    return prefix + _FAMILY_U32.pack(_RECEIVED, mailbox)


def parse_received(key: bytes) -> tuple[int, int]:
    """Return the received time and the UID in a key of the received-time index."""
    _, _, time_ms, uid_number = _MAILBOX_TIME.unpack(key[-_MAILBOX_TIME.size :])
    return time_ms - _TIME_BIAS, uid_number


def uid_mailbox(prefix: bytes, mailbox: int) -> bytes:
    """Return the prefix of all UID index keys of a mailbox."""
    return prefix + _FAMILY_U32.pack(_UID, mailbox)


def thread_key(prefix: bytes, digest: int) -> bytes:
    """Return the key of an account's threading record for one hashed Message-ID."""
    return prefix + _FAMILY_U64.pack(_THREAD, digest)


def change(prefix: bytes, modseq: int = 0) -> bytes:
    return prefix + _FAMILY_U64.pack(_CHANGE, modseq)


def modseq_index(prefix: bytes, mailbox: int, modseq: int = 0, uid_number: int = 0) -> bytes:
    """Return the key of the index that orders a mailbox's messages by their last MODSEQ.

    The value is the message number.
    """
    return prefix + _MAILBOX_TIME.pack(_MODSEQ_INDEX, mailbox, modseq, uid_number)


def vanished_record(prefix: bytes, mailbox: int, modseq: int = 0, uid_number: int = 0) -> bytes:
    """Return the key that records the removal of a UID from a mailbox at a MODSEQ.

    The value is empty.
    """
    return prefix + _MAILBOX_TIME.pack(_VANISHED, mailbox, modseq, uid_number)


def parse_mailbox_change(key: bytes) -> tuple[int, int]:
    """Return the MODSEQ and the UID in a touched() or vanished() key."""
    _, _, modseq, uid_number = _MAILBOX_TIME.unpack(key[-_MAILBOX_TIME.size :])
    return modseq, uid_number


def thread_member(prefix: bytes, thread: int, message: int = 0) -> bytes:
    """Return the key that lists a message as a member of a thread while it is in a mailbox.

    The value is empty.
    """
    return prefix + _FAMILY_TWO_U64.pack(_THREAD_MEMBER, thread, message)


def thread_record(prefix: bytes, thread: int) -> bytes:
    """Return the key of the record of a thread that has taken part in a merge."""
    return prefix + _FAMILY_U64.pack(_THREAD_RECORD, thread)


def thread_task(prefix: bytes, thread: int) -> bytes:
    """Return the key that queues a thread for a maintenance step. The value is empty."""
    return prefix + _FAMILY_U64.pack(_THREAD_TASK, thread)


def thread_tasks(prefix: bytes) -> tuple[bytes, bytes]:
    """Return the half-open range of all thread_task() keys of an account."""
    return prefix + bytes((_THREAD_TASK,)), prefix + bytes((_THREAD_TASK + 1,))


def parse_thread(key: bytes) -> int:
    """Return the thread in a thread_record() or thread_task() key."""
    return int.from_bytes(key[-U64.size :])


def keywords(prefix: bytes) -> tuple[bytes, bytes]:
    """Return the half-open range of all keyword() keys of an account."""
    return prefix + bytes((_KEYWORD,)), prefix + bytes((_KEYWORD + 1,))


def keyword(prefix: bytes, mailbox: int, name: bytes = b"") -> bytes:
    """Return the key that counts the messages in a mailbox that have a keyword."""
    return prefix + _FAMILY_U32.pack(_KEYWORD, mailbox) + name


def deleted_mailbox_record(prefix: bytes, mailbox: int = 0) -> bytes:
    """Return the key that holds a deleted mailbox's record until all its messages are removed."""
    return prefix + _FAMILY_U32.pack(_DELETED_MAILBOX, mailbox)


def mailbox_tombstone(prefix: bytes, mailbox: int = 0) -> bytes:
    """Return the key that describes a deleted mailbox until its undelete window ends."""
    return prefix + _FAMILY_U32.pack(_MAILBOX_TOMBSTONE, mailbox)


def expunged_record(prefix: bytes, message: int = 0) -> bytes:
    """Return the key of the record of an expunged message that can still be undeleted."""
    return prefix + _FAMILY_U64.pack(_EXPUNGED, message)


def expunged_modseq_index(prefix: bytes, mailbox: int, modseq: int = 0, message: int = 0) -> bytes:
    """Return the key of the index that orders expunged messages by the MODSEQ of their removal.

    There is one index per mailbox, and mailbox 0 indexes the whole account. The value is empty.
    """
    head = prefix + _FAMILY_U32.pack(_EXPUNGED_AT, mailbox)
    return head + U64.pack(modseq) + U64.pack(message)


def expiry_index(prefix: bytes, time_ms: int = 0, message: int = 0) -> bytes:
    """Return the key of the index that orders expunged messages by their undelete deadline.

    The value is empty.
    """
    return prefix + _FAMILY_TWO_U64.pack(_EXPIRES, time_ms, message)


def parse_message_number(key: bytes) -> int:
    """Return the message number in a key of a thread member, expunged message or expiry index."""
    return int(U64.unpack(key[-8:])[0])


def tombstone(prefix: bytes) -> bytes:
    """Return the key of the tombstone that remains after an account is deleted."""
    return prefix + bytes((_TOMBSTONE,))


def is_tombstone(key: bytes) -> bool:
    """Return whether the key of one of an account's rows is that of its tombstone."""
    return key[ACCOUNT_HEADER_BYTES + key[2]] == _TOMBSTONE


def account_rows(prefix: bytes) -> tuple[bytes, bytes]:
    """Return the half-open key range of all rows of an account except its tombstone."""
    return prefix, tombstone(prefix)


def blob_access(prefix: bytes, index: int, ordinal: int) -> bytes:
    return prefix + _ACCESS_KEY.pack(_ACCESS, index, ordinal)


def upload(prefix: bytes, request_id: bytes = b"") -> bytes:
    """Return the key of an upload that is in progress, or whose blob no message refers to yet."""
    return prefix + bytes((_UPLOAD,)) + request_id


def password(prefix: bytes, name: bytes = b"") -> bytes:
    return prefix + bytes((_PASSWORD,)) + name


def last_login(prefix: bytes) -> bytes:
    """Return the key of the time of an account's last login."""
    return prefix + bytes((_LAST_LOGIN,))


def grant_summary(prefix: bytes) -> bytes:
    """Return the key of the totals of an account's grants."""
    return prefix + bytes((_GRANT_SUMMARY,))


def grantee(prefix: bytes, grantee_id: bytes = b"") -> bytes:
    """Return the key of all rights that one grantee has in an account."""
    return prefix + bytes((_GRANTEE,)) + grantee_id


def document_summary(prefix: bytes) -> bytes:
    """Return the key of the totals of an account's documents."""
    return prefix + bytes((_DOCUMENT_SUMMARY,))


def document(prefix: bytes, name: str = "") -> bytes:
    """Return the key of a document's record."""
    return prefix + bytes((_DOCUMENT,)) + name.encode()


def document_content(prefix: bytes, name: str) -> bytes:
    """Return the key whose value is the content of a document."""
    return prefix + bytes((_DOCUMENT_CONTENT,)) + name.encode()


def document_expiry(prefix: bytes, expire_ms: int, name: str) -> bytes:
    """Return the key of the index that orders an account's documents by their expiry time.

    The value is empty.
    """
    return prefix + _FAMILY_U64.pack(_DOCUMENT_EXPIRY, expire_ms) + name.encode()


def document_expiries(prefix: bytes) -> tuple[bytes, bytes]:
    """Return the half-open range of all document_expiry() keys of an account."""
    return prefix + bytes((_DOCUMENT_EXPIRY,)), prefix + bytes((_DOCUMENT_EXPIRY + 1,))


def parse_document_expiry(key: bytes) -> tuple[int, str]:
    """Return the expiry time and the name in a document_expiry() key."""
    offset = ACCOUNT_HEADER_BYTES + key[2]
    _, expire_ms = _FAMILY_U64.unpack_from(key, offset)
    return expire_ms, key[offset + _FAMILY_U64.size :].decode()


def blob(index: int, ordinal: int) -> bytes:
    return _BLOBS + _POSITION.pack(index, ordinal)


BLOBS = (_BLOBS, _REQUESTS)  # The half-open range of all blob() keys.


def is_blob(key: bytes) -> bool:
    return key[:3] == _BLOBS


def parse_blob(key: bytes) -> tuple[int, int]:
    """Parse a blob's key into its log index and its position among that entry's bodies."""
    return relative_body_position(key[-_POSITION.size :])


def request(bucket: int, request_id: bytes, account: bytes) -> bytes:
    """Return the key that stores the response to a request_id, for idempotent retries.

    `bucket` is the hour of the request, so that one range deletion expires a whole bucket.
    """
    return _REQUESTS + U32.pack(bucket) + request_id + account


def request_bucket(bucket: int) -> bytes:
    return _REQUESTS + U32.pack(bucket)


def request_count(bucket: int) -> bytes:
    """Return the key that counts the request deduplication rows in a bucket."""
    return _REQUEST_COUNTS + U32.pack(bucket)


_TASK = struct.Struct(">QB")
_TASKS = _SHARD + b"\x06"


def maintenance_task(
    due_ms: int, kind: int = 0, account_prefix_: bytes = b"", number: int = 0
) -> bytes:
    """Return the key of a maintenance task that the leader proposes once `due_ms` has passed.

    The value is empty.
    """
    tail = account_prefix_ + U32.pack(number) if account_prefix_ else b""
    return _TASKS + _TASK.pack(due_ms, kind) + tail


def parse_maintenance_task(key: bytes) -> tuple[int, int, bytes, int]:
    """Return the scheduled time, kind, account id and number in a maintenance task key."""
    offset = len(_TASKS)
    due_ms, kind = _TASK.unpack_from(key, offset)
    account_header = key[offset + _TASK.size : -4]
    return due_ms, kind, parse_account(account_header), int(U32.unpack(key[-4:])[0])


def free_body(due_ms: int, index: int = 0, ordinal: int = 0) -> bytes:
    """Return the key that schedules an unreferenced body for deletion at `due_ms`.

    The value is empty.
    """
    return _SHARD + b"\x07" + U64.pack(due_ms) + U64.pack(index) + U32.pack(ordinal)


def parse_free_body(key: bytes) -> tuple[int, int, int]:
    """Parse a key that schedules a message body for deletion.

    Return the scheduled time, the body's log index, and its position among that entry's bodies.
    """
    due_ms, index, ordinal = _FREE_BODY.unpack(key[-_FREE_BODY.size :])
    return due_ms, index, ordinal


_FREE_BODY = struct.Struct(">QQI")
_DEAD_BODY = struct.Struct(">QI")


def dead_body(index: int, ordinal: int = 0) -> bytes:
    """Return the key that marks a deleted body whose log entry has not been compacted yet.

    The engine writes these rows, and their value is empty.
    """
    return _SHARD + b"\x08" + _DEAD_BODY.pack(index, ordinal)


def parse_dead_body(key: bytes) -> tuple[int, int]:
    """Return the log index and the ordinal in a dead_body() key, with or without its prefix."""
    index, ordinal = _DEAD_BODY.unpack(key[-_DEAD_BODY.size :])
    return index, ordinal


def alias(slot: int, name: bytes = b"") -> bytes:
    """Return the key that stores the target of an alias.

    An alias is stored in the slot that an account with the same name would have.
    """
    return _SHARD + b"\x09" + U16.pack(slot) + name


def alias_name(key: bytes) -> str:
    """Return the alias name in an alias() key."""
    return key[len(_SHARD) + 1 + U16.size :].decode()


ALIASES = (_SHARD + b"\x09", _SHARD + b"\x0a")  # The half-open range of all alias() keys.
# The progress of recomputing the data that is derived from stored messages.
DERIVATION = _SHARD + b"\x0a"


def due_documents(collection: str) -> bytes:
    """Return the prefix of the index that orders a collection by due time, across all accounts.

    A key of the index is this prefix followed by a due_position(). The value is empty.
    """
    encoded = collection.encode()
    return _SHARD + b"\x0b" + bytes((len(encoded),)) + encoded


def due_position(due_ms: int, prefix: bytes = b"", name: str = "") -> bytes:
    """Return the position of a document in the due index of its collection."""
    return U64.pack(due_ms) + prefix + name.encode()


def parse_due_position(position: bytes) -> tuple[str, str]:
    """Return the account id and the document name in a due_position()."""
    account = parse_account(position[U64.size :])
    return account.decode(), position[U64.size + ACCOUNT_HEADER_BYTES + len(account) :].decode()


NAME_POINTERS_RECORD = _SHARD + b"\x14"


def name_pointers(slot: int) -> bytes:
    """Return the prefix of the name pointers in a slot."""
    return _SHARD + b"\x15" + U16.pack(slot)


def name_pointer(slot: int, folded: str, name: str = "") -> bytes:
    """Return the key that lists a name as a spelling of a folded name.

    The value is empty, or the time at which the pointer was found to lead nowhere.
    """
    encoded = folded.encode()
    return name_pointers(slot) + U16.pack(len(encoded)) + encoded + name.encode()


NAME_POINTERS = (_SHARD + b"\x15", _SHARD + b"\x16")  # The half-open range of all name pointers.


def parse_name_pointer(key: bytes) -> tuple[int, str, str]:
    """Return the slot, the folded name and the name in a name_pointer() key."""
    offset = len(NAME_POINTERS[0])
    slot, size = struct.unpack_from(">HH", key, offset)
    names = key[offset + 2 * U16.size :]
    return slot, names[:size].decode(), names[size:].decode()


FEED_HEAD = _SHARD + b"\x16"


def feed_record(sequence: int) -> bytes:
    """Return the key of a change in the shard's feed."""
    return _SHARD + b"\x17" + U64.pack(sequence)


def parse_feed_sequence(key: bytes) -> int:
    return int.from_bytes(key[-U64.size :])


def divergence_points(prefix: bytes) -> bytes:
    """Return the prefix of the divergence points of an account, or of all accounts in a slot."""
    return _SHARD + b"\x18" + prefix


def divergence_point(prefix: bytes, history: int) -> bytes:
    """Return the key that records how much of an account survived one forced recovery."""
    return divergence_points(prefix) + U32.pack(history)


# ---- state: deleted accounts ---------------------------------------------------------------------

TOMBSTONE_ARCHIVE_RECORD = _SHARD + b"\x19"
# The half-open range of all recent_deletion() keys. A backup must read them before the aliases.
RECENT_DELETIONS = (_SHARD + b"\x00", _SHARD + b"\x01")
NAME_DIGEST_BYTES = 16
_ARCHIVED_TOMBSTONE, _ARCHIVED_SPELLINGS = b"\x01", b"\x02"


def archive(slot: int) -> bytes:
    """Return the prefix of the rows that a slot keeps permanently about deleted accounts."""
    return _SHARD + b"\x1a" + U16.pack(slot)


def archived_tombstone(prefix: bytes) -> bytes:
    """Return the key of an account's tombstone in the archive, which has a hash for the name."""
    return archive(parse_slot(prefix)) + _ARCHIVED_TOMBSTONE + _hash_name(parse_account(prefix))


def is_archived_tombstone(key: bytes) -> bool:
    """Return whether a key of the archive is that of a tombstone. It ends with the name's hash."""
    return key[:-NAME_DIGEST_BYTES].endswith(_ARCHIVED_TOMBSTONE)


def archived_spellings(slot: int, folded: str) -> bytes:
    """Return the key of the spellings that the deleted accounts with a folded name have had."""
    return archive(slot) + _ARCHIVED_SPELLINGS + _hash_name(folded.encode())


def _hash_name(name: bytes) -> bytes:
    return hashlib.sha256(name).digest()[:NAME_DIGEST_BYTES]


def recent_deletion(time_ms: int, prefix: bytes = b"") -> bytes:
    """Return the key of the index that orders archived tombstones by time. The value is empty."""
    return RECENT_DELETIONS[0] + U64.pack(time_ms) + prefix


def parse_recent_deletion(key: bytes) -> tuple[int, bytes]:
    """Return the time and the account's key prefix in a recent_deletion() key."""
    offset = len(RECENT_DELETIONS[0])
    return U64.unpack_from(key, offset)[0], key[offset + U64.size :]


# ---- state: cold storage -------------------------------------------------------------------------

COLD_SHARD = _SHARD + b"\x0c"
# The half-open ranges of all cold_body(), pack() and pack_member() keys, and of all cold rows.
COLD_BODIES = (_SHARD + b"\x0d", _SHARD + b"\x0e")
PACKS = (_SHARD + b"\x0e", _SHARD + b"\x0f")
PACK_MEMBERS = (_SHARD + b"\x0f", _SHARD + b"\x10")
COLD_ROWS = (COLD_SHARD, PACK_MEMBERS[1])


def cold_body(index: int, ordinal: int) -> bytes:
    """Return the key that stores the location of a body in a pack."""
    return COLD_BODIES[0] + _POSITION.pack(index, ordinal)


def parse_cold_position(key: bytes) -> tuple[int, int]:
    """Return the log index and the ordinal in a cold_body() or pack_member() key."""
    return relative_body_position(key[-_POSITION.size :])


def pack(pack_id: bytes) -> bytes:
    return PACKS[0] + pack_id


def parse_pack(key: bytes) -> bytes:
    """Return the pack ID in a pack() or pack_member() key."""
    return key[len(PACKS[0]) :][:16]


def abandoned_pack(pack_id: bytes) -> bytes:
    """Return the key that records the death of a pack whose upload may still complete.

    The value is the directory of a pack that was registered after a split, and otherwise empty.
    """
    return COLD_SHARD + b"\x01" + pack_id


ABANDONED_PACKS = (abandoned_pack(b""), COLD_SHARD + b"\x02")


def pack_member(pack_id: bytes, index: int, ordinal: int) -> bytes:
    """Return the key that lists a cold body as located in a pack. The value is empty."""
    return PACK_MEMBERS[0] + pack_id + _POSITION.pack(index, ordinal)


def pack_members(pack_id: bytes) -> tuple[bytes, bytes]:
    """Return the half-open range of all pack_member() keys of a pack."""
    return pack_member(pack_id, 0, 0), pack_member(pack_id, INDEX_END, 0)


# ---- state of the meta group ---------------------------------------------------------------------
# These are shard-wide rows too. The meta group stores its clock and its requests under the same
# keys as a mail shard.

CLUSTER_HEAD = _SHARD + b"\x10"


def cluster_node(number: int = 0) -> bytes:
    return _SHARD + b"\x11" + U32.pack(number)


def cluster_shard(number: int = 0) -> bytes:
    return _SHARD + b"\x12" + U32.pack(number)


def cluster_job(number: int = 0) -> bytes:
    return _SHARD + b"\x13" + U64.pack(number)


CLUSTER_NODES = (cluster_node(), _SHARD + b"\x12")
CLUSTER_SHARDS = (cluster_shard(), _SHARD + b"\x13")
CLUSTER_JOBS = (cluster_job(), _SHARD + b"\x14")


DEAD_BODIES = (_SHARD + b"\x08", _SHARD + b"\x09")  # The half-open range of all dead_body() keys.


def prefix_end(prefix: bytes) -> bytes:
    """Return the smallest key that is greater than every key that starts with `prefix`."""
    trimmed = prefix.rstrip(b"\xff")
    if not trimmed:
        raise ValueError("no key sorts after a prefix that consists only of 0xff bytes")
    return trimmed[:-1] + bytes((trimmed[-1] + 1,))
