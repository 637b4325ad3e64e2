"""The mail of a kept copy is listed as its replica would have it after its whole log."""

import hashlib
from contextlib import closing, contextmanager
from dataclasses import replace
from types import SimpleNamespace

import pytest
from tests.unit.node.test_copies import THREE, VOTERS, fill

from backed_up_shard import CLUSTER, GROUP, START_MS, BackedUpShard, delivery
from mailraft.internal.v1 import command_pb2, split_pb2
from mailraft.internal.v1 import recovery_service_pb2 as pb
from mailraft.internal.v1.command_pb2 import Command
from mailraft.node.common.interfaces import (
    ApplyWrite,
    Delete,
    DeleteRange,
    Entry,
    EntryKind,
    Proposal,
    Put,
    RestoreBody,
)
from mailraft.node.engine import keys
from mailraft.node.engine.files.kept_store import KeptStore
from mailraft.node.engine.records import encode_configuration
from mailraft.node.engine.store import NodeStore
from mailraft.node.mailstore.divergence_points import iter_accounts
from mailraft.node.mailstore.machine import MailStateMachine
from mailraft.node.repair import copied_mail
from mailraft.node.repair.replayed_replica import ReplayedReplica
from mailraft.wire import bodies, documents, reserved_attributes
from mailraft.wire.slots import compute_slot


@pytest.fixture
def shard(tmp_path):
    """Yield a shard without accounts."""
    with closing(BackedUpShard(tmp_path / "shard")) as opened:
        yield opened


def list_accounts(view):
    """Return the accounts of all responses."""
    return [account for each in copied_mail.list_mail(view) for account in each.accounts]


def change_rows(shard, *effects):
    """Change rows as a further log entry would."""
    shard.engine.write([ApplyWrite(GROUP, shard.index + 1, 1, effects)])


def put_document(shard, name):
    """Write one of alice's documents."""
    change = {"name": name, "operation": command_pb2.DOCUMENT_OPERATION_PUT, "content": b"x"}
    action = command_pb2.WriteDocuments(account_id="alice", document_changes=[change])
    shard.execute(Command(time_ms=START_MS, write_documents=action))


def test_an_account_is_listed_with_what_identifies_its_mail(shard):
    """A queued mail is known by its first chunk, because each attempt changes its entry."""
    creation = {"key": reserved_attributes.CREATION, "value": "a token"}
    action = command_pb2.CreateAccount(account_id="alice", attributes=[creation])
    shard.execute(Command(time_ms=START_MS, create_account=action))
    shard.deliver("alice", b"mail", 5)
    for name in ("1/0", "1", "2"):
        put_document(shard, f"{documents.QUEUED_MAIL.prefix}{name}")
    [account] = list_accounts(shard.engine.view(GROUP))
    message = pb.CopiedMessage(
        message=1,
        sha256=hashlib.sha256(b"mail").digest(),
        created_modseq=2,
        modseq=2,
        internal_time_ms=START_MS + 5,
    )
    assert account == pb.CopiedAccount(
        account_id="alice",
        created_ms=START_MS,
        creation="a token",
        messages=[message],
        queued_modseqs=[3, 5],
    )


def test_a_message_is_listed_while_any_of_its_mailboxes_exists(shard):
    """The messages of a deleted mailbox are removed in later steps."""
    shard.create("alice")
    action = command_pb2.CreateMailbox(account_id="alice", name="Archive")
    shard.execute(Command(time_ms=START_MS, create_mailbox=action))
    for mailboxes in ([2], [1, 2]):
        command = delivery("alice", b"mail", 0)
        command.deliver.recipients[0].targets.extend(
            command_pb2.Target(mailbox=each) for each in mailboxes
        )
        shard.execute(command, raw=b"mail")
    [(prefix, _)] = iter_accounts(shard.engine.view(GROUP))
    change_rows(shard, Delete(keys.mailbox_record(prefix, 2)))
    [account] = list_accounts(shard.engine.view(GROUP))
    assert [each.message for each in account.messages] == [2]


def test_the_accounts_that_a_split_has_moved_are_omitted(shard):
    """Their rows are outdated, and stay only until they are pruned."""
    shard.create("alice")
    shard.create("bob")
    slot = compute_slot("bob")
    record = split_pb2.SplitRecord(first_slot=slot, last_slot=slot)
    change_rows(shard, Put(keys.SPLIT, record.SerializeToString()))
    assert [each.account_id for each in list_accounts(shard.engine.view(GROUP))] == ["bob"]


def test_a_response_has_a_limited_number_of_accounts_and_messages(shard, monkeypatch):
    """A large account is continued in the next response."""
    monkeypatch.setattr(copied_mail, "MESSAGES_PER_RESPONSE_MAX", 2)
    monkeypatch.setattr(copied_mail, "ACCOUNTS_PER_READ_MAX", 3)
    first, *others = sorted("abcd", key=compute_slot)
    for name in (first, *others):
        shard.create(name)
    for _ in range(3):
        shard.deliver(first, b"mail")
    responses = [
        [(account.account_id, len(account.messages)) for account in each.accounts]
        for each in copied_mail.list_mail(shard.engine.view(GROUP))
    ]
    empty = [(name, 0) for name in others]
    assert responses == [[(first, 2)], [(first, 1), *empty[:2]], empty[2:]]


@contextmanager
def replay(directory, entries, applied=0):
    """Yield the replayed replica of a store that has applied only its first entries."""
    with closing(NodeStore.open(directory, cluster_id=CLUSTER, node=1)) as store:
        store.create_group(GROUP, VOTERS[0], THREE)
        fill(store, entries, applied)
    with (
        closing(KeptStore(directory / "db")) as kept,
        closing(ReplayedReplica(kept, GROUP)) as replayed,
    ):
        yield replayed


def test_each_kind_of_effect_overlays_the_stored_state(tmp_path, monkeypatch):
    """The replay ends at an entry that cannot be applied, and tells why."""
    effects = {
        2: [Put(key, b"stored") for key in (b"a", b"b", b"c1", b"d", b"e")],
        3: [Put(b"a", b"changed"), Put(b"c2", b"added"), Put(b"f", b"added"), Delete(b"b")],
        4: [DeleteRange(b"c", b"d"), RestoreBody(2, 0, 1)],
        6: [Put(b"e", b"too late")],
    }
    monkeypatch.setattr(
        MailStateMachine,
        "apply",
        lambda _, __, entry: SimpleNamespace(effects=effects[entry.index]),
    )
    entries = [Entry(index, 1, EntryKind.COMMAND) for index in range(2, 7)]
    carried = bodies.encode(b"first"), bodies.encode(b"second")
    entries[2] = replace(entries[2], bodies=carried)
    with replay(tmp_path, entries, applied=1) as replayed:
        rows = [(b"a", b"changed"), (b"d", b"stored"), (b"e", b"stored"), (b"f", b"added")]
        assert list(replayed.scan(b"a", b"z")) == rows
        assert list(replayed.scan(b"a", b"z", reverse=True)) == rows[::-1]
        assert replayed.get_many([b"a", b"b", b"c1", b"d"]) == [b"changed", None, None, b"stored"]
        assert (replayed.read_body(4, 0), replayed.read_body(2, 0)) == carried
        assert replayed.damage.startswith("log entry 5 cannot be applied")


def test_the_steps_of_a_split_are_not_replayed(tmp_path):
    """The store has no replica of the child. All other commands and entries are applied."""
    begin = split_pb2.SplitCommand(child=2, begin={"split_slot": 1})
    commands = [
        Command(time_ms=START_MS, split=begin),
        Command(time_ms=START_MS, create_account={"account_id": "alice"}),
    ]
    payload, _ = MailStateMachine().encode([Proposal(each, ()) for each in commands])
    members = encode_configuration(replace(THREE, version=2)).SerializeToString()
    entries = [
        Entry(2, 1, EntryKind.CONFIGURATION, members),
        Entry(3, 1, EntryKind.COMMAND, payload),
    ]
    with replay(tmp_path, entries) as replayed:
        assert replayed.damage == ""
        assert replayed.get(keys.SPLIT) is None
        assert [each.account_id for each in list_accounts(replayed)] == ["alice"]
