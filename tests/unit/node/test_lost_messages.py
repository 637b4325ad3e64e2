"""The search for lost mail names each affected message, and reads little else."""

import pytest
from tests.unit.node.repair_model import (
    FIRST,
    FIRST_PART,
    LAST_PART,
    RECENT,
    SECOND,
    THIRD,
    UPLOAD,
    MailStore,
)

from engine_machines import GROUP
from mailraft.internal.v1 import audit_service_pb2 as pb
from mailraft.internal.v1 import record_pb2, split_pb2
from mailraft.node.common.interfaces import Delete, Put
from mailraft.node.engine import keys
from mailraft.node.repair import lost_messages
from mailraft.node.repair.lost_messages import SEEK_ROWS, LostMessageSearch, SearchStep
from mailraft.node.repair.peers import encode_position
from mailraft.v1 import message_pb2

ALICE = keys.account_prefix(1, b"alice")
BOB = keys.account_prefix(2, b"bob")
DELETED_MAILBOX = 9


def put(key, record):
    """Return the effect that stores a record."""
    return Put(key, record.SerializeToString())


def build_message(number, position, *mailboxes):
    """Return the record of a message."""
    return record_pb2.MessageRecord(
        message=number,
        body=encode_position(position),
        size_bytes=100,
        internal_time_ms=5_000,
        derived=message_pb2.Derived(envelope={"subject": "hello"}).SerializeToString(),
        memberships=[{"mailbox": each} for each in mailboxes],
    )


def build_reference(kind, account_id, position, **fields):
    """Return the description of a message with one lost body."""
    fields = {"parts": 1, "size_bytes": 100, **fields}
    if "message" in fields:
        fields |= {"internal_time_ms": 5_000, "subject": "hello"}
    bodies = [encode_position(position)]
    return pb.LostReference(kind=kind, account_id=account_id, bodies=bodies, **fields)


@pytest.fixture
def store():
    """Return a store in which alice has three messages, and bob an expunged one and an upload."""
    store = MailStore()
    store.change(
        Put(keys.account_record(ALICE), b""),
        put(keys.mailbox_record(ALICE, 1), record_pb2.MailboxRecord(name="Work")),
        put(keys.mailbox_record(ALICE, 2), record_pb2.MailboxRecord(name="2020", parent=1)),
        put(keys.message_record(ALICE, 1), build_message(1, FIRST, 2, DELETED_MAILBOX, 1)),
        put(keys.message_record(ALICE, 2), build_message(2, SECOND, 1)),
        put(keys.message_record(ALICE, 3), build_message(3, FIRST_PART)),
        *(Put(keys.blob_access(ALICE, *each), b"") for each in (FIRST, SECOND, FIRST_PART)),
    )
    expunged = record_pb2.ExpungedRecord(message=build_message(4, RECENT))
    upload = record_pb2.UploadRecord(size_bytes=100, parts=[{"index": UPLOAD[0]}, {"index": 20}])
    store.change(
        Put(keys.account_record(BOB), b""),
        put(keys.expunged_record(BOB, 4), expunged),
        Put(keys.blob_access(BOB, *RECENT), b""),
        put(keys.upload(BOB, b"request"), upload),
    )
    return store


def search(store, *lost):
    """Return the steps of a search."""
    return list(LostMessageSearch(store.view(GROUP).pin(), lost).steps())


def list_references(store, *lost):
    """Return the references that a search finds."""
    return [each for step in search(store, *lost) for each in step.references]


def test_each_reference_is_described_once(store):
    """The operator sees where a message was, and which of its parts are lost."""
    message = pb.LOST_REFERENCE_KIND_MESSAGE
    expected = [
        build_reference(message, "alice", FIRST, message=1, mailboxes=["Work/2020", "Work"]),
        build_reference(message, "alice", LAST_PART, message=3, parts=2),
        build_reference(pb.LOST_REFERENCE_KIND_EXPUNGED, "bob", RECENT, message=4),
        build_reference(pb.LOST_REFERENCE_KIND_UPLOAD, "bob", UPLOAD, parts=2),
        build_reference(pb.LOST_REFERENCE_KIND_UNREFERENCED, "", THIRD, size_bytes=0),
    ]
    lost = [FIRST, LAST_PART, RECENT, UPLOAD, THIRD]
    assert list_references(store, *lost) == expected
    for position, reference in zip(lost, expected, strict=True):
        assert list_references(store, position) == [reference]


def test_a_lost_first_part_belongs_to_a_message_with_several_parts(store):
    """Its record is the last one that the search for blobs reads."""
    [reference] = list_references(store, FIRST_PART)
    assert (reference.message, reference.parts) == (3, 2)


@pytest.mark.parametrize("reason", ["split", "deletion"])
def test_the_remains_of_an_account_are_ignored(store, reason):
    """They stay for a while, but are no mail of this shard."""
    if reason == "split":
        store.change(put(keys.SPLIT, split_pb2.SplitRecord(first_slot=2, last_slot=9)))
    else:
        store.change(Delete(keys.account_record(ALICE)))
    assert [each.account_id for each in list_references(store, FIRST, RECENT)] == ["bob", ""]


def test_a_search_reads_only_the_accounts_that_are_affected(store):
    """Its steps count each seek and each row, because the throttle depends on them."""
    assert search(store) == [SearchStep()]
    [unaffected] = search(store, THIRD)
    # It seeks the blobs, three times an account, and the access rows and uploads of two accounts.
    assert unaffected.rows == 8 * SEEK_ROWS + 3 + 2 + 1 + 1
    [affected] = search(store, SECOND)
    # It also seeks the messages and the expunged messages of alice, and one mailbox.
    assert affected.rows == 11 * SEEK_ROWS + 2 + 2 + 1 + 3 + 1 + 1


@pytest.mark.parametrize("limit", ["STEP_ROWS", "STEP_BYTES"])
def test_a_step_ends_at_either_limit(store, monkeypatch, limit):
    """The first step here reads only the first record."""
    key = keys.blob(*FIRST)
    first = SearchStep(SEEK_ROWS + 1, len(key) + len(store.view(GROUP).get(key)))
    [whole] = search(store, THIRD)
    value = first.rows if limit == "STEP_ROWS" else first.size_bytes
    monkeypatch.setattr(lost_messages, limit, value)
    steps = search(store, THIRD)
    assert steps[0] == first
    assert sum(each.rows for each in steps) == whole.rows
