"""Compares the documents of the state machine with a model, in seeded random histories.

With the real limits, every entry is applied with and without the native core, and the two results
must be identical.
"""

from __future__ import annotations

import os
import random
from collections import Counter
from dataclasses import dataclass, field, replace

import pytest

import mailbox_driver as d
from apply_driver import ApplyDriver
from driver_commands import build_proposal
from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.common.interfaces import Proposal
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.maintenance import task_queue
from mailraft.node.mailstore.queries import changes, documents, queries
from mailraft.v1 import error_pb2
from native_comparison import lower_limit

PUT, UPDATE = command_pb2.DOCUMENT_OPERATION_PUT, command_pb2.DOCUMENT_OPERATION_UPDATE
DELETE, CHECK = command_pb2.DOCUMENT_OPERATION_DELETE, command_pb2.DOCUMENT_OPERATION_CHECK
ACCOUNTS = ("al", "al/a")
# The names are prefixes of each other, and map to their collections.
NAMES = {
    "a/b": "a",
    "a/bé": "a",
    "a/b/c": "a/b",
    "a/b/c/d": "a/b",
    "a/b/e": "a/b",
    "a/b/f": "a/b",
    "a/bb/c": "a/bb",
    "q/1": "q",
}
COLLECTIONS_MAX, DOCUMENTS_MAX, BYTES_MAX = 3, 3, 20
SEEDS, STEPS = int(os.environ.get("MAILRAFT_DOCUMENT_SEEDS", "3")), 200


@dataclass(frozen=True)
class ModelDocument:
    content: bytes
    modseq: int
    expire_ms: int
    due_ms: int


@dataclass
class ModelAccount:
    """The expected state of an account. Expired documents stay in `stored` until purged."""

    state: command_pb2.AccountState
    stored: dict[str, ModelDocument] = field(default_factory=dict)
    messages: int = 0
    # A copy of the names that is maintained only from the change feed.
    feed_names: set[str] = field(default_factory=set)
    feed_position: changes.ChangePosition = changes.ChangePosition(0)  # noqa: RUF009 - immutable

    def list_visible(self, now_ms: int) -> dict[str, ModelDocument]:
        return {
            name: each for name, each in self.stored.items() if not 0 < each.expire_ms <= now_ms
        }


class DocumentHistory:
    """Runs random operations on the state machine and on the model."""

    def __init__(self, seed: int) -> None:
        self.random, self.store = random.Random(seed), ApplyDriver()
        self.accounts = {name: self.create_account(name) for name in ACCOUNTS}
        self.outcomes: Counter[int] = Counter()
        self.old_etags = [command_pb2.AccountState()]

    def create_account(self, account_id: str) -> ModelAccount:
        self.store.run(d.CreateAccount(account_id))
        state = queries.get_account_state(self.store.view, account_id)
        return ModelAccount(state, feed_position=changes.ChangePosition(state.modseq))

    def step(self) -> None:
        account_id, choice = self.random.choice(ACCOUNTS), self.random.random()
        if choice < 0.7:
            self.write(account_id, with_message=choice < 0.15)
        elif choice < 0.78:
            self.store.run(d.Deliver(b"mail", (d.CallRecipient(account_id),)))
            self.accounts[account_id].messages += 1
        elif choice < 0.9:
            self.store.now_ms += self.random.choice((10_000, 50_000))
        elif choice < 0.98:
            self.purge()
        else:
            self.recreate(account_id)

    def purge(self) -> None:
        """Run maintenance in steps of one document, and accept only the loss of expired ones."""
        store = self.store
        while due := task_queue.list_due_commands(store.view, store.now_ms, 1):
            due[0].time_ms, due[0].step_messages = store.now_ms, 1
            store.propose(Proposal(due[0]))
            store.audit()
        for account_id, account in self.accounts.items():
            left = dict(documents.scan_names(store.view, account_id, store.now_ms))
            overdue_ms = store.now_ms - rules.DOCUMENT_PURGE_INTERVAL_MS
            assert account.list_visible(store.now_ms).keys() <= left.keys()
            assert left.keys() <= account.list_visible(overdue_ms).keys()
            account.stored = {name: account.stored[name] for name in left}

    def recreate(self, account_id: str) -> None:
        deletion = command_pb2.Command(time_ms=self.store.now_ms, step_messages=1)
        deletion.delete_account.account_id, deletion.delete_account.force = account_id, True
        self.store.propose(Proposal(deletion))
        del self.accounts[account_id]
        assert not list(documents.scan_documents(self.store.view, account_id, 0))
        self.compare()
        self.purge()
        self.accounts[account_id] = self.create_account(account_id)

    def choose_change(self, account: ModelAccount, name: str) -> command_pb2.DocumentChange:
        choose = self.random.choice
        change = command_pb2.DocumentChange(
            name=name, operation=choose((PUT, PUT, PUT, PUT, UPDATE, DELETE, CHECK))
        )
        if change.operation == PUT:
            change.content = self.random.randbytes(choose((0, 1, 3, 12)))
        for time_field in ("expire_ms", "due_ms"):
            if change.operation in (PUT, UPDATE) and choose((True, True, False)):
                offset_ms = choose((None, -1, 0, 10_000, 100_000))
                time_ms = 0 if offset_ms is None else self.store.now_ms + offset_ms
                setattr(change, time_field, time_ms)
        match choose(("none", "none", "none", "none", "current", "old", "absent")):
            case "current" if name in account.stored:
                change.if_object.CopyFrom(account.state)
                change.if_object.modseq = account.stored[name].modseq
            case "old":
                change.if_object.CopyFrom(choose(self.old_etags[-6:]))
            case "absent" if change.operation != UPDATE:
                change.if_absent = True
        return change

    def write(self, account_id: str, *, with_message: bool) -> None:
        account, store = self.accounts[account_id], self.store
        names = self.random.sample(sorted(NAMES), self.random.choice((0, 1, 1, 2, 3)))
        requested = [self.choose_change(account, name) for name in names]
        if with_message:
            append = d.Append(account_id, (d.MessageToAppend(b"mail"),))
            proposal = build_proposal(append, store.now_ms, lambda *_: 1)
            proposal.command.append.document_changes.extend(requested)
        else:
            action = command_pb2.WriteDocuments(account_id=account_id, document_changes=requested)
            proposal = Proposal(command_pb2.Command(time_ms=store.now_ms, write_documents=action))
        modseq = queries.get_account(store.view, account_id).modseq + 1
        reason, expected = predict_write(account, requested, store.now_ms, modseq)
        (reply,) = store.propose(proposal)
        assert reply.refusal.reason == reason, (requested, reply)
        self.outcomes[reason] += 1
        if not reason:
            is_changed = with_message or expected != account.stored
            assert reply.state.modseq == (modseq if is_changed else modseq - 1)
            account.stored = expected
            account.messages += with_message
            self.old_etags.append(reply.state)

    def compare(self) -> None:
        view, now_ms = self.store.view, self.store.now_ms
        self.store.audit()
        expected_due = []
        for account_id, account in self.accounts.items():
            visible = account.list_visible(now_ms)
            assert visible == {
                name: ModelDocument(
                    documents.read_content(view, account_id, name),
                    record.modseq,
                    record.expire_ms,
                    record.due_ms,
                )
                for name, record in documents.scan_documents(view, account_id, now_ms)
            }
            assert queries.get_account(view, account_id).used_messages == account.messages
            self.follow_feed(account_id, account)
            expected_due += [
                (each.due_ms, account_id, name)
                for name, each in visible.items()
                if 0 < each.due_ms <= now_ms and NAMES[name] != "a/bb"
            ]
        due = [
            (entry.record.due_ms, entry.account_id, entry.name)
            for _, entry in documents.scan_due(view, ("a", "a/b", "q"), now_ms, now_ms)
            if entry is not None
        ]
        assert sorted(due) == sorted(expected_due)
        assert due == sorted(due, key=lambda each: each[0])

    def follow_feed(self, account_id: str, account: ModelAccount) -> None:
        kind, more = record_pb2.OBJECT_KIND_DOCUMENT, True
        while more:
            page = changes.list_changes(
                self.store.view, account_id, account.feed_position, {kind}, 2
            )
            listed = page.kinds.get(kind, changes.ChangedObjects())
            assert account.feed_names.isdisjoint(listed.created)
            assert account.feed_names.issuperset(listed.updated + listed.destroyed)
            account.feed_names = account.feed_names - {*listed.destroyed} | {*listed.created}
            account.feed_position, more = page.position, page.more
        assert account.feed_names == account.stored.keys()


def predict_write(
    account: ModelAccount, requested: list[command_pb2.DocumentChange], now_ms: int, modseq: int
) -> tuple[int, dict[str, ModelDocument]]:
    """Return the error reason of a write, or 0 and the documents that it leaves."""
    visible, result = account.list_visible(now_ms), dict(account.stored)
    for change in requested:
        old = visible.get(change.name)
        if change.if_absent:
            holds = old is None
        elif change.HasField("if_object"):
            etag = change.if_object.creation_index, change.if_object.modseq
            holds = old is not None and etag == (account.state.creation_index, old.modseq)
        else:
            holds = old is not None or change.operation in (PUT, DELETE)
        if not holds:
            return error_pb2.ERROR_REASON_ETAG_MISMATCH, {}
        if change.operation == PUT:
            result[change.name] = ModelDocument(
                change.content, modseq, change.expire_ms, change.due_ms
            )
        elif change.operation == UPDATE:
            times = {
                name: getattr(change, name)
                for name in ("expire_ms", "due_ms")
                if change.HasField(name)
            }
            result[change.name] = replace(old, modseq=modseq, **times)
        elif change.operation == DELETE:
            result.pop(change.name, None)
    counts, sizes = Counter(NAMES[name] for name in result), Counter[str]()
    for name, document in result.items():
        sizes[NAMES[name]] += len(document.content)
    if (
        len(counts) > rules.COLLECTIONS_PER_ACCOUNT_MAX
        or any(count > rules.DOCUMENTS_PER_COLLECTION_MAX for count in counts.values())
        or any(size > rules.COLLECTION_MAX_BYTES for size in sizes.values())
    ):
        return error_pb2.ERROR_REASON_LIMIT_REACHED, {}
    return 0, result


@pytest.mark.slow
@pytest.mark.parametrize("has_low_limits", [True, False])
def test_documents_match_the_model(has_low_limits: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """Results, contents, etags, limits, expiry, the due index and the feed match a model."""
    if has_low_limits:
        lower_limit(monkeypatch, "COLLECTIONS_PER_ACCOUNT_MAX", COLLECTIONS_MAX)
        lower_limit(monkeypatch, "DOCUMENTS_PER_COLLECTION_MAX", DOCUMENTS_MAX)
        lower_limit(monkeypatch, "COLLECTION_MAX_BYTES", BYTES_MAX)
    outcomes: Counter[int] = Counter()
    for seed in range(SEEDS):
        print(f"seed {seed}")
        history = DocumentHistory(seed)
        for _ in range(STEPS):
            history.step()
            history.compare()
        outcomes += history.outcomes
    expected = 3 if has_low_limits else 2
    assert len(outcomes) == expected, "each outcome must occur: success, a precondition, a limit"
