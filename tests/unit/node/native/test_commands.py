"""Tests that the native core changes the state exactly as the Python implementation does.

tests/conftest.py runs every log entry through both implementations and compares the results.
"""

import random
from collections import Counter
from contextlib import suppress

import pytest
from google.protobuf.message import DecodeError

import fuzzing
from apply_driver import ApplyDriver
from driver_commands import build_proposal
from mailbox_driver import (
    DAY_MS,
    START_MS,
    CallRecipient,
    CreateAccount,
    CreateMailbox,
    Deliver,
    SetQuota,
    request_id,
)
from mailraft.internal.v1 import command_pb2 as pb
from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import Entry, EntryKind, Proposal, Put
from mailraft.node.engine import keys
from mailraft.node.mailstore import native_run, rules
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.errors import UnknownFormatError
from mailraft.node.mailstore.machine import MailStateMachine
from mailraft.node.native.library import core
from mailraft.wire import feature_levels
from mailraft.wire.submissions import RENAMES_DOCUMENT
from native_comparison import NATIVE_ACTIONS, needs_core

pytestmark = [needs_core, pytest.mark.timeout(120 + fuzzing.get_input_count() // 10)]

ACCOUNTS = ("ann", "bob", "çé")
DOCUMENTS = ("a/1", "a/2", "a b/1", "queue/smtp/1", "queue/smtp/1/0", RENAMES_DOCUMENT)
UNUSUAL_NAMES = ("", "a", "/a", "a/", "a//b", "a/\x7f", "a/é", "a/" + "n" * 500, "c" * 129 + "/1")


class RandomShard:
    """A shard with three accounts of three mailboxes each, and a generator of random commands."""

    def __init__(self, rng):
        self.rng, self.now_ms, self.requests, self.index = rng, START_MS, 1_000, 100
        mail = ApplyDriver()
        for name in ACCOUNTS:
            mail.run(CreateAccount(name), CreateMailbox(name, "A"), CreateMailbox(name, "B"))
        mail.run(SetQuota("bob", quota_messages=rng.choice((9, 99)), quota_bytes=1_000_000))
        self.view = mail.view
        if rng.random() < 0.5:
            clock = record_pb2.ClockRecord.FromString(self.view.get(keys.SHARD_CLOCK))
            clock.next_feed_sequence = 1
            self.view.apply([Put(keys.SHARD_CLOCK, clock.SerializeToString())])

    def pick_mostly(self, common, *rare):
        return self.rng.choice(rare) if self.rng.randrange(60) == 0 else common

    def pick_some(self, values, limit):
        return self.rng.sample(values, self.rng.randrange(limit + 1))

    def keywords(self):
        common = sorted(self.pick_some(["$flagged", "$seen", "a", "b", "c"], 2))
        return self.pick_mostly(
            common, ["B", "a"], ["a", "a"], ["b a d"], [f"k{n:03}" for n in range(128)]
        )

    def target(self):
        common = self.rng.choice(({"mailbox": 1}, {"mailbox": 2}, {"mailbox": 3}, {"role": 1}))
        return self.pick_mostly(common, {"mailbox": 9}, {"role": 4}, {})

    def placement(self):
        targets = [self.target() for _ in range(self.rng.randrange(3))]
        return {"targets": targets, "keywords": self.keywords()}

    def mail(self, ordinal):
        size = self.pick_mostly(self.rng.choice((0, 128, 70_000)), 1 << 40, (1 << 40) + 1)
        body = {"ordinal": ordinal, "size_bytes": size, "stored_bytes": 9, "sha256": b"s" * 32}
        return {
            "body": body,
            "internal_time_ms": self.rng.choice((0, 0, START_MS, -1, -(2**63), 2**63 - 1)),
            "derived": self.rng.choice((b"", b"d" * 300)),
            "thread_keys": self.pick_mostly(self.pick_some(range(250, 270), 3), [1, 1], range(33)),
        }

    def uids(self, account, mailbox, ranges):
        stored = self.view.get(keys.mailbox_record(account_key_prefix(account), mailbox)) or b""
        validity = record_pb2.MailboxRecord.FromString(stored).uid_validity
        return {"uids": {"mailbox": mailbox, "uid_validity": validity, "ranges": ranges}}

    def incarnation(self, account):
        stored = self.view.get(keys.account_record(account_key_prefix(account))) or b""
        record = record_pb2.AccountRecord.FromString(stored)
        return {"restore_epoch": record.restore_epoch, "creation_index": record.creation_index}

    def precondition(self, account):
        """Return no incarnation precondition, a true one, or rarely a false one."""
        true = self.incarnation(account)
        false = ({}, true | {"restore_epoch": 7}, true | {"creation_index": 7})
        return self.pick_mostly(self.rng.choice((None, true)), *false)

    def document_precondition(self, account, name):
        """Return the precondition that holds for a stored or absent document, or a false one."""
        stored = self.view.get(keys.document(account_key_prefix(account), name))
        modseq = record_pb2.DocumentRecord.FromString(stored or b"").modseq
        etag = self.incarnation(account) | {"modseq": modseq}
        true = {"if_object": etag} if stored else {"if_absent": True}
        false = [{"if_object": etag | {field: 7}} for field in etag]
        return self.pick_mostly(self.rng.choice(({}, true)), {"if_absent": True}, *false)

    def document_time(self):
        times = (None, None, 0, self.now_ms + 3, self.now_ms + 90_000, self.now_ms + 9 * DAY_MS)
        return self.pick_mostly(self.rng.choice(times), -1, 1, rules.TIME_MAX_MS, 2**63 - 1)

    def document_change(self, account, name):
        put, delete = pb.DOCUMENT_OPERATION_PUT, pb.DOCUMENT_OPERATION_DELETE
        operations = [put, put, delete]
        if self.view.get(keys.document(account_key_prefix(account), name)):
            operations += [pb.DOCUMENT_OPERATION_UPDATE, pb.DOCUMENT_OPERATION_CHECK]
        return {
            "name": self.pick_mostly(name, DOCUMENTS[0], *UNUSUAL_NAMES),
            "operation": self.pick_mostly(self.rng.choice(operations), *range(6)),
            "content": self.rng.choice((b"", b"text", b"t" * 300)),
            "expire_ms": self.document_time(),
            "due_ms": self.document_time(),
            "submission_changes": self.rng.choice((b"", b"", b"events")),
            "with_rename_history": self.rng.random() < 0.5,
            **self.document_precondition(account, name),
        }

    def document_changes(self, account):
        return [self.document_change(account, name) for name in self.pick_some(DOCUMENTS, 3)]

    def action(self):
        rng, name = self.rng, self.pick_mostly(self.rng.choice(ACCOUNTS), "nobody")
        kind = self.pick_mostly(
            rng.choice(sorted(NATIVE_ACTIONS)), "expunge_messages", "copy_messages"
        )
        if kind == "deliver":
            names = [name, *self.pick_some([each for each in ACCOUNTS if each != name], 2)]
            to = [
                {"account_id": each, "incarnation": self.precondition(each), **self.placement()}
                for each in self.pick_mostly(names, names * 2)
            ]
            return kind, {"recipients": to, **self.mail(0)}
        if kind == "append":
            items = [self.mail(n) | self.placement() for n in range(rng.randrange(1, 4))]
            items[0].update(deleted=rng.random() < 0.3, uid=self.pick_mostly(0, 1, 50, 2**32 - 2))
            action = {"account_id": name, "items": items, "cause": rng.choice((0, 5))}
            if rng.random() < 0.5:
                action.update(document_changes=self.document_changes(name), is_submission=True)
            return kind, action
        if kind == "write_documents":
            return kind, {"account_id": name, "document_changes": self.document_changes(name)}
        by_uid, mailbox = rng.random() < 0.5, rng.randrange(1, 4)
        ranges = sorted(rng.sample([*range(1, 12), 2**32 - 1], rng.choice((2, 4))))
        chosen = (
            self.uids(name, mailbox, ranges)
            if by_uid
            else {"messages": self.pick_some(range(20), 4)}
        )
        action = {"account_id": name, "messages": chosen}
        if kind == "move_messages":
            action.update(source=mailbox, target=self.target())
        elif kind == "modify_keywords":
            change = {"add": self.keywords(), "remove": self.keywords()}
            action.update(rng.choice((change, {"replace": True, "keywords": self.keywords()})))
            action["deleted"] = rng.choice((None, True, False)) if by_uid else None
            action["unchanged_since"] = rng.choice((None, None, 0, rng.randrange(40)))
        return kind, action

    def proposal(self, kind, action):
        self.requests += 1
        command = pb.Command(time_ms=self.now_ms, fingerprint=b"f", **{kind: action})
        command.request_id = request_id(self.requests, self.now_ms)
        command.record_marks = self.requests % 4 != 0
        if "document_changes" in action:
            command.collections_level = feature_levels.LEVEL
        return Proposal(command, (b"",) * (len(command.append.items) + (kind == "deliver")))

    def any_proposal(self):
        self.now_ms += self.pick_mostly(self.rng.randrange(-1, 2), DAY_MS)
        kind, action = self.action()
        proposal = self.proposal(kind, action)
        precondition = self.precondition(action.get("account_id", ACCOUNTS[0]))
        if precondition is not None and (kind != "deliver" or self.pick_mostly(False, True)):
            proposal.command.incarnation.CopyFrom(pb.Incarnation(**precondition))
        old, future = (request_id(1, self.now_ms + days * DAY_MS) for days in (-8, 1))
        proposal.command.request_id = self.pick_mostly(
            proposal.command.request_id, b"", old, future
        )
        if self.rng.randrange(8) == 0:
            action = getattr(proposal.command, proposal.command.WhichOneof("action"))
            fuzzing.mutate_message(self.rng, action)
        return proposal

    def entry(self, *proposals):
        self.index += 1
        return Entry(self.index, 1, EntryKind.COMMAND, MailStateMachine().encode(proposals)[0])

    def apply(self, entry):
        """Apply an entry, and return how many of its leading commands the native core ran."""
        result = native_run.NativeRun(self.view, entry).start()
        self.view.apply(MailStateMachine().apply(self.view, entry).effects)
        return len(result.replies) if result else 0


@pytest.mark.slow
def test_histories():
    """Both implementations agree on random histories of fast-path and fallback commands."""
    rng, native = random.Random(fuzzing.get_seed()), Counter()
    for _ in range(fuzzing.get_input_count() // 100):
        shard = RandomShard(rng)
        for _ in range(30):
            proposals = [shard.any_proposal() for _ in range(rng.choice((1, 1, 3, 8)))]
            count = shard.apply(shard.entry(*shard.pick_mostly(proposals, proposals * 2)))
            native.update(each.command.WhichOneof("action") for each in proposals[:count])
    print(f"commands that the native core ran: {dict(native)}")
    assert all(native[each] > fuzzing.get_input_count() // 50 for each in NATIVE_ACTIONS)


def make_populated_shard():
    """Return a shard that contains messages, and a list of entries not yet applied to it."""
    shard = RandomShard(random.Random(fuzzing.get_seed()))
    for _ in range(60):
        shard.apply(shard.entry(shard.any_proposal()))
    return shard, [shard.entry(shard.proposal(*shard.action())) for _ in range(60)]


def test_damaged_entries():
    """The native core does not apply a corrupt entry that Python cannot decode."""
    shard, entries = make_populated_shard()

    def feed(payload):
        native_run.NativeRun(shard.view, entry := Entry(999, 1, EntryKind.COMMAND, payload)).start()
        with suppress(DecodeError, UnknownFormatError):
            commands = pb.CommandBatch.FromString(payload).commands
            if any(each.body_count > 9 or each.body_base > 99 for each in commands):
                return  # Only the proposer sets these fields, and Python would look up every body.
        with suppress(DecodeError, UnknownFormatError):
            MailStateMachine().apply(shard.view, entry)

    fuzzing.run("entries", [each.payload for each in entries], feed)


def test_damaged_rows():
    """Corrupt stored rows make the native core neither crash nor report a failure."""
    shard, entries = make_populated_shard()
    rows = list(shard.view.scan(b"", b"\xff\xff\xff"))
    ran = 0
    for _ in range(fuzzing.get_input_count() // 4):
        chosen = shard.rng.sample(rows, len(rows) // 20)
        shard.view.apply(
            [Put(key, fuzzing.mutate_bytes(shard.rng, [value])) for key, value in chosen]
        )
        result = native_run.NativeRun(shard.view, shard.rng.choice(entries)).start()
        ran += bool(result and result.whole)
        shard.view.apply([Put(*row) for row in chosen])
    assert 0 < ran < fuzzing.get_input_count() // 4


def test_a_uid_selection_is_limited_to_one_thousand_messages():
    """The native core stops a UID selection after 1,000 messages, as Python does."""
    shard, limit = RandomShard(random.Random(1)), rules.MESSAGES_PER_COMMAND_MAX
    items = [{"body": {"ordinal": n, "sha256": bytes(32)}} for n in range(limit // 2 + 1)]
    everything = {"messages": shard.uids("ann", 1, [1, 2**32 - 1])}
    for kind, action in (
        *[("append", {"items": items})] * 2,
        ("modify_keywords", {**everything, "add": ["$seen"]}),
        *[("move_messages", {**everything, "target": {"mailbox": 2}})] * 2,
    ):
        assert shard.apply(shard.entry(shard.proposal(kind, {"account_id": "ann", **action})))


def test_only_the_unsupported_command_falls_back_to_python(monkeypatch):
    """The commands before and after an unsupported command still run in the native core."""
    shard, ran, run = RandomShard(random.Random(1)), [], native_run._apply
    monkeypatch.setattr(
        native_run, "_apply", lambda *arguments: ran.append(run(*arguments)) or ran[-1]
    )
    body = {"sha256": bytes(32)}
    proposals = [
        shard.proposal("deliver", {"body": body, "recipients": [{"account_id": name}]})
        for name in ("ann", "nobody", "ann", "bob")
    ]
    MailStateMachine().apply(shard.view, shard.entry(*proposals))
    assert [len(each.replies) for each in ran] == [1, 2]


def test_a_move_with_keywords_falls_back_to_python():
    """The native core must not apply the move alone, without the fields that it does not know."""
    shard = RandomShard(random.Random(1))
    append = {"account_id": "ann", "items": [{"body": {"sha256": bytes(32)}}]}
    update = {
        "account_id": "ann",
        "messages": {"messages": [1]},
        "add": [{"mailbox": 2}],
        "remove": [1],
        "add_keywords": ["$seen"],
    }
    assert shard.apply(shard.entry(shard.proposal("append", append))) == 1
    assert shard.apply(shard.entry(shard.proposal("update_memberships", update))) == 0


def test_rows_are_not_read_again_after_a_fallback(monkeypatch):
    """A fallback costs no reads for the commands that follow it."""
    shard = RandomShard(random.Random(1))
    body = {"sha256": bytes(32)}
    proposals = [
        shard.proposal("deliver", {"body": body, "recipients": [{"account_id": name}]})
        for name in ("ann", "nobody", "bob") * 6 + ("ann",)
    ]
    requested = []
    apply = native_run.core.apply

    def record(payload, rows):
        result = apply(payload, rows)
        if rows.first:
            requested.append(len(result.wanted_keys) + len(result.wanted_hot_keys))
        return result

    monkeypatch.setattr(native_run.core, "apply", record)
    MailStateMachine().apply(shard.view, shard.entry(*proposals))
    assert requested == [0] * 6


@pytest.mark.parametrize("wrong", [{}, {"restore_epoch": 7}, {"creation_index": 7}])
def test_incarnation_preconditions(wrong):
    """The native core runs the commands of gateways, unless they name another incarnation."""
    shard = RandomShard(random.Random(1))
    incarnation, body = shard.incarnation("ann") | wrong, {"sha256": bytes(32)}
    to = [{"account_id": "bob"}, {"account_id": "ann", "incarnation": incarnation}]
    proposals = [shard.proposal("deliver", {"body": body, "recipients": to})]
    for kind, action in (
        ("append", {"items": [{"body": body}]}),
        ("modify_keywords", {"messages": {"messages": [1]}, "add": ["$seen"]}),
        ("move_messages", {"messages": {"messages": [1]}, "source": 1, "target": {"mailbox": 2}}),
    ):
        proposals.append(shard.proposal(kind, {"account_id": "ann", **action}))
        proposals[-1].command.incarnation.CopyFrom(pb.Incarnation(**incarnation))
    assert [shard.apply(shard.entry(each)) for each in proposals] == [0 if wrong else 1] * 4


def put_documents(shard, *names, content=b""):
    """Put documents with one command, and return whether the native core has run it."""
    put = {"operation": pb.DOCUMENT_OPERATION_PUT, "content": content}
    action = {"account_id": "ann", "document_changes": [{"name": each, **put} for each in names]}
    return bool(shard.apply(shard.entry(shard.proposal("write_documents", action))))


def test_the_limits_of_a_change_of_documents():
    """The native core runs a command that reaches a limit, and leaves a larger one to Python."""
    shard = RandomShard(random.Random(1))
    names = [f"a/{number}" for number in range(rules.DOCUMENTS_PER_CALL_MAX + 1)]
    largest = bytes(rules.DOCUMENT_MAX_BYTES)
    assert put_documents(shard, *names[1:])
    assert not put_documents(shard, *names)
    assert put_documents(shard, *names[:3], content=largest)
    assert not put_documents(shard, *names[:4], content=largest)
    assert not put_documents(shard, names[0], content=largest + b"x")
    assert put_documents(shard, "c" * rules.COLLECTION_NAME_MAX_BYTES + "/1")
    assert not put_documents(shard, "c" * rules.COLLECTION_NAME_MAX_BYTES + "c/1")
    assert put_documents(shard, *(f"{n}/1" for n in range(rules.COLLECTIONS_PER_ACCOUNT_MAX - 2)))
    assert not put_documents(shard, "further/1")


@pytest.mark.parametrize(
    ("total", "limit"),
    [("documents", rules.DOCUMENTS_PER_COLLECTION_MAX), ("size_bytes", rules.COLLECTION_MAX_BYTES)],
)
def test_a_full_collection(total, limit):
    """The native core stores the last document that fits in a collection, and no more."""
    shard = RandomShard(random.Random(1))
    totals = {"name": "a", "documents": 1} | {total: limit - 1}
    summary = record_pb2.DocumentSummaryRecord(format=rules.FORMAT, collections=[totals])
    key = keys.document_summary(account_key_prefix("ann"))
    shard.view.apply([Put(key, summary.SerializeToString())])
    assert put_documents(shard, "a/1", content=b"x")
    assert not put_documents(shard, "a/2", content=b"x")


def test_many_submissions_in_one_entry():
    """The native core requests the rename histories of all accounts at once, for the feed."""
    mail = ApplyDriver()
    names = [f"user{number}" for number in range(native_run.CALLS_MAX)]
    mail.run(*map(CreateAccount, names))
    mail.propose(Proposal(pb.Command(start_feed={"feed_id": 1})))
    change = {
        "name": "a/1",
        "operation": pb.DOCUMENT_OPERATION_PUT,
        "submission_changes": b"events",
        "with_rename_history": True,
    }
    before = mail.view.pin()
    actions = [{"account_id": name, "document_changes": [change]} for name in names]
    mail.propose(*(Proposal(pb.Command(write_documents=each)) for each in actions))
    assert native_run.NativeRun(before, mail.entries[-1]).start().whole


def test_native_ids_and_state_tokens_match_python():
    """The native core formats ids and state tokens exactly as Python does, for any numbers."""
    stored = {"message": 5, "memberships": [{"mailbox": 2}, {"mailbox": 32}], "body": {"index": 9}}
    seed = pb.DeliverReply(recipients=[{"message": stored, "state": {"modseq": 7}}])

    def feed(reply):
        assert len(core.build_results(reply.SerializeToString()).results) == len(reply.recipients)

    fuzzing.run_messages("results", [seed], feed)


def test_while_a_mailbox_is_being_cleared():
    """Commands fall back to Python while the account has a deleted mailbox being emptied."""
    shard = RandomShard(random.Random(1))
    into = {"targets": [{"mailbox": 2}]}
    items = [{"body": {"ordinal": n, "sha256": bytes(32)}, **into} for n in range(501)]
    for kind, action in (
        *[("append", {"items": items})] * 2,
        ("delete_mailbox", {"mailbox": 2, "force": True}),
        ("modify_keywords", {"messages": {"messages": [1_002]}}),
    ):
        ran = shard.apply(shard.entry(shard.proposal(kind, {"account_id": "ann", **action})))
        assert ran == (kind == "append")


def test_the_first_change_after_all_were_trimmed():
    """A change that must queue a new trim task gives the same state in both implementations."""
    mail = ApplyDriver()
    mail.set_clock(START_MS - 40 * DAY_MS)
    mail.run(CreateAccount("ann"))
    mail.set_clock(START_MS)
    mail.run_maintenance()
    mail.run(Deliver(b"mail", (CallRecipient("ann"),)))
    mail.set_clock(START_MS + 40 * DAY_MS)
    assert mail.run_maintenance()


def test_a_full_request_table():
    """The native core accepts the last request that fits in the request table, and no more."""
    mail = ApplyDriver()
    mail.run(CreateAccount("ann"))
    clock = record_pb2.ClockRecord.FromString(mail.view.get(keys.SHARD_CLOCK))
    clock.request_count = rules.REQUESTS_PER_SHARD_MAX - 1
    for view in mail.views:
        view.apply([Put(keys.SHARD_CLOCK, clock.SerializeToString())])
    mail.run(
        *(Deliver(b"mail", (CallRecipient("ann"),), request=request_id(n)) for n in (901, 902))
    )
    assert mail.account("ann").used_messages == 1


def test_a_reset_of_the_request_count_between_deliveries():
    """Both implementations count the same requests if a reset shares their log entry."""
    mail = ApplyDriver()
    mail.run(CreateAccount("ann"))
    calls = [Deliver(b"mail", (CallRecipient("ann"),), request=request_id(n)) for n in (901, 902)]
    first, second = (build_proposal(each, mail.now_ms, mail._uid_validity) for each in calls)
    mail.propose(first, Proposal(pb.Command(reset_request_count={}), ()), second, first)
    assert mail.account("ann").used_messages == 2
    assert record_pb2.ClockRecord.FromString(mail.view.get(keys.SHARD_CLOCK)).request_count == 1
