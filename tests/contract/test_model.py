"""Compares the store with a simple in-memory model under random batches of calls."""

from __future__ import annotations

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from apply_driver import ApplyDriver
from mail_model import SEEN, MailModel, ModelAccount
from mailbox_driver import (
    DAY_MS,
    START_MS,
    Append,
    BeginUpload,
    Call,
    CallRecipient,
    Copy,
    CreateAccount,
    CreateMailbox,
    DeleteAccount,
    DeleteMailbox,
    Deliver,
    DeliveryOutcomes,
    Driver,
    DropUpload,
    Expunge,
    MessageToAppend,
    ModifyKeywords,
    Move,
    ObservedAccount,
    ObservedMailbox,
    Outcome,
    RejectedCall,
    Selector,
    SetQuota,
    Success,
    Undelete,
    UpdateMailbox,
    UpdateMemberships,
    Upload,
    UploadPart,
    request_id,
)
from upload_model import PART_MIN_BYTES

# Existing objects are drawn more often, so that most calls succeed.
ACCOUNTS = st.sampled_from(["ann"] * 8 + ["bob", "nobody"])
MAILBOX = st.sampled_from(["1", "2", "3"] * 3 + ["4", "9"])
MAILBOXES = st.lists(MAILBOX, max_size=3).map(tuple)
KEYWORDS = st.lists(st.sampled_from(["$Seen", "$seen", "Work"] * 3 + ["b a d"]), max_size=2).map(
    tuple
)
VALID_KEYWORDS = st.lists(st.sampled_from(["$seen", "work", "$flagged"]), max_size=2).map(tuple)
RAW = st.binary(max_size=12)
REQUESTS = st.integers(0, 40).map(lambda n: request_id(n) if n > 30 else b"")
IDS = st.lists(st.integers(1, 9).map(str), min_size=1, max_size=4, unique=True).map(tuple)
UIDS = st.sampled_from([((1, 1),), ((2, 4),), ((1, 2), (4, 4_294_967_295)), ((1, 4_294_967_295),)])
SELECTOR = st.one_of(st.builds(Selector, ids=IDS), st.builds(Selector, mailbox=MAILBOX, uids=UIDS))
SINCE = st.one_of(st.none(), st.integers(0, 9))
ITEMS = st.lists(
    st.builds(MessageToAppend, raw=RAW, mailboxes=MAILBOXES, keywords=KEYWORDS),
    min_size=1,
    max_size=3,
).map(tuple)
LARGE = bytes(PART_MIN_BYTES) + b"tail"  # Just large enough to need two parts.
UPLOADED = st.sampled_from([LARGE, LARGE, b"up", b"other"])
UPLOADS = st.integers(41, 44).map(request_id)
PARTS = st.sampled_from(
    [
        (0, LARGE[:PART_MIN_BYTES]),
        (PART_MIN_BYTES, LARGE[PART_MIN_BYTES:]),
        (0, b"up"),
        (0, b"other"),
        (1, b"x"),
    ]
)
_UPLOAD_CALLS = BeginUpload | UploadPart | DropUpload | Upload
WINDOW_MS = 7 * DAY_MS
BATCH_SIZE_MAX = 4


class MailMachine(RuleBasedStateMachine):
    """A Hypothesis state machine that sends calls in batches and checks each against the model."""

    # The state machine rejects a predecessor's request ID, and a leader then proposes a substitute.
    replaces_request_ids = False

    def __init__(self) -> None:
        super().__init__()
        self.mail: Driver = self.make()
        self.model = MailModel()
        self.pending: list[Call] = []
        self.stored_replies: dict[tuple[bytes, str], tuple[object, Outcome]] = {}
        # This is the incarnation of the account in which each reply was stored.
        self.reply_incarnations: dict[tuple[bytes, str], int] = {}
        self.contents: dict[tuple[str, int, int], tuple[str, bytes]] = {}
        self.uid_next: dict[tuple[str, int], int] = {}
        self.uploaded: list[str] = []  # Every blob id that an upload has produced.
        self.mail.set_clock(START_MS)

    def make(self) -> Driver:
        """Create the driver for the store under test."""
        return ApplyDriver()

    @initialize(
        items=st.lists(
            st.builds(MessageToAppend, RAW, mailboxes=MAILBOXES, keywords=VALID_KEYWORDS),
            max_size=6,
        )
    )
    def begin(self, items: list[MessageToAppend]) -> None:
        """Create an initial account with some mailboxes and messages."""
        self.call(CreateAccount("ann"))
        self.call(CreateMailbox("ann", "A"))
        self.call(CreateMailbox("ann", "B", parent="2"))
        self.send(0)
        for item in items:
            self.call(Append("ann", (item,)))
        self.send(0)

    def call(self, call: Call) -> None:
        """Queue a call, and send the batch when it is full."""
        self.pending.append(call)
        if len(self.pending) >= BATCH_SIZE_MAX:
            self.send(0)

    # ---- Rules that queue calls ------------------------------------------------------------------

    @rule(account=ACCOUNTS, quota=st.sampled_from([0, 20, 60]), request=REQUESTS)
    def create(self, account: str, quota: int, request: bytes) -> None:
        if account != "nobody":
            self.call(CreateAccount(account, quota_bytes=quota, request=request))

    @rule(account=ACCOUNTS, force=st.booleans(), die_roll=st.integers(0, 5), request=REQUESTS)
    def delete(self, account: str, force: bool, die_roll: int, request: bytes) -> None:
        if not die_roll:
            self.call(DeleteAccount(account, force=force, request=request))

    @rule(
        account=ACCOUNTS,
        name=st.sampled_from(["A", "B", "INBOX"]),
        parent=st.sampled_from(["", "", "2", "9"]),
        request=REQUESTS,
    )
    def create_mailbox(self, account: str, name: str, parent: str, request: bytes) -> None:
        self.call(CreateMailbox(account, name, parent=parent, request=request))

    @rule(
        account=ACCOUNTS,
        box=MAILBOX,
        name=st.sampled_from([None, "A", "C"]),
        parent=st.sampled_from([None, "", "1", "2", "3"]),
        request=REQUESTS,
    )
    def update_mailbox(
        self, account: str, box: str, name: str | None, parent: str | None, request: bytes
    ) -> None:
        self.call(UpdateMailbox(account, box, name=name, parent=parent, request=request))

    @rule(account=ACCOUNTS, box=MAILBOX, force=st.booleans(), request=REQUESTS)
    def delete_mailbox(self, account: str, box: str, force: bool, request: bytes) -> None:
        self.call(DeleteMailbox(account, box, force=force, request=request))

    @rule(account=ACCOUNTS, quota=st.sampled_from([0, 10, 60]), request=REQUESTS)
    def set_quota(self, account: str, quota: int, request: bytes) -> None:
        self.call(SetQuota(account, quota_bytes=quota, request=request))

    @rule(
        raw=RAW,
        to=st.lists(
            st.builds(CallRecipient, ACCOUNTS, MAILBOXES, KEYWORDS), min_size=1, max_size=4
        ),
        request=REQUESTS,
    )
    def deliver(self, raw: bytes, to: list[CallRecipient], request: bytes) -> None:
        self.call(Deliver(raw, tuple(to), request))

    @rule(account=ACCOUNTS, items=ITEMS, request=REQUESTS)
    def append(self, account: str, items: tuple[MessageToAppend, ...], request: bytes) -> None:
        self.call(Append(account, items, request))

    @rule(
        call=st.builds(
            ModifyKeywords,
            ACCOUNTS,
            SELECTOR,
            add=VALID_KEYWORDS,
            unchanged_since=SINCE,
            request=REQUESTS,
        )
        | st.builds(ModifyKeywords, ACCOUNTS, SELECTOR, replace=VALID_KEYWORDS)
        | st.builds(ModifyKeywords, ACCOUNTS, SELECTOR, remove=VALID_KEYWORDS)
        | st.builds(
            ModifyKeywords,
            ACCOUNTS,
            st.builds(Selector, mailbox=MAILBOX, uids=UIDS),
            add=VALID_KEYWORDS,
            unchanged_since=SINCE,
            deleted=st.booleans(),
        )
    )
    def modify(self, call: ModifyKeywords) -> None:
        self.call(call)

    @rule(
        account=ACCOUNTS,
        which=SELECTOR,
        add=MAILBOXES,
        remove=MAILBOXES,
        deleted=st.lists(st.tuples(MAILBOX, st.booleans()), max_size=2).map(tuple),
        since=SINCE,
        request=REQUESTS,
    )
    def update_memberships(
        self,
        account: str,
        which: Selector,
        add: tuple[str, ...],
        remove: tuple[str, ...],
        deleted: tuple[tuple[str, bool], ...],
        since: int | None,
        request: bytes,
    ) -> None:
        self.call(UpdateMemberships(account, which, add, remove, deleted, since, request))

    @rule(account=ACCOUNTS, which=SELECTOR, source=MAILBOX, to=MAILBOX, request=REQUESTS)
    def move(self, account: str, which: Selector, source: str, to: str, request: bytes) -> None:
        source = "" if which.mailbox else source
        self.call(Move(account, which, to, source=source, request=request))

    @rule(account=ACCOUNTS, which=SELECTOR, to=MAILBOX, duplicate=st.booleans(), request=REQUESTS)
    def copy(self, account: str, which: Selector, to: str, duplicate: bool, request: bytes) -> None:
        self.call(Copy(account, which, to, duplicate=duplicate, request=request))

    @rule(account=ACCOUNTS, which=SELECTOR, marked=st.booleans(), request=REQUESTS)
    def expunge(self, account: str, which: Selector, marked: bool, request: bytes) -> None:
        only_deleted = marked and bool(which.mailbox)
        self.call(Expunge(account, which, only_deleted=only_deleted, request=request))

    @rule(account=ACCOUNTS, ids=IDS, to=st.sampled_from(["", "", "2"]), request=REQUESTS)
    def undelete(self, account: str, ids: tuple[str, ...], to: str, request: bytes) -> None:
        self.call(Undelete(account, ids, target=to, request=request))

    @rule(account=ACCOUNTS, box=st.sampled_from(["", "1", "2"]), hours=st.integers(0, 50))
    def undelete_since(self, account: str, box: str, hours: int) -> None:
        since_ms = START_MS + hours * DAY_MS // 24
        self.call(Undelete(account, mailbox=box, since_ms=since_ms))

    @rule(account=ACCOUNTS, raw=UPLOADED, request=UPLOADS, complete=st.booleans())
    def upload(self, account: str, raw: bytes, request: bytes, complete: bool) -> None:
        self.call(BeginUpload(account, raw, request))
        if complete:
            for offset in range(0, len(raw), PART_MIN_BYTES):
                data = raw[offset : offset + PART_MIN_BYTES]
                self.call(UploadPart(account, offset, data, request))

    @rule(account=ACCOUNTS, part=PARTS, request=UPLOADS)
    def upload_part(self, account: str, part: tuple[int, bytes], request: bytes) -> None:
        self.call(UploadPart(account, *part, request))

    @rule(account=ACCOUNTS, request=UPLOADS)
    def drop_upload(self, account: str, request: bytes) -> None:
        self.call(DropUpload(account, request))

    @rule(account=ACCOUNTS, which=st.integers(0, 9), boxes=MAILBOXES, request=REQUESTS)
    def append_uploaded(
        self, account: str, which: int, boxes: tuple[str, ...], request: bytes
    ) -> None:
        for blob in self.uploaded[-1 - which :][:1]:
            self.call(Append(account, (MessageToAppend(blob=blob, mailboxes=boxes),), request))

    @rule(again=st.integers(0, 30))
    def retry(self, again: int) -> None:
        if self.pending:
            self.call(self.pending[again % len(self.pending)])

    # ---- Executing the calls ---------------------------------------------------------------------

    @rule(hours=st.sampled_from([0, 0, 1, 60]))
    def send(self, hours: int) -> None:
        """Advance the clock by `hours`, run any due maintenance, then send and check the batch."""
        calls, self.pending = self.pending, []
        self.model.now_ms += hours * DAY_MS // 24
        self.mail.set_clock(self.model.now_ms)
        self.model.begin()
        if hours:
            self.mail.run_maintenance()
            self.model.purge_expired()
        if not calls:
            return
        for call, outcome in zip(calls, self.mail.run(*calls), strict=True):
            self.check(call, outcome)

    def check(self, call: Call, outcome: Outcome) -> None:
        if call.request and self.model.now_ms > START_MS + WINDOW_MS:
            assert outcome == RejectedCall("REQUEST_ID_TOO_OLD")
            return
        if not isinstance(call, Deliver):
            self.check_one(call.account, call.request, call, outcome, call)
            return
        assert isinstance(outcome, DeliveryOutcomes)
        for one, result in zip(call.to, outcome.results, strict=True):
            self.check_one(one.account, call.request, (call.raw, one), result, call, one)

    def list_reuse_errors(self, _: Call) -> list[Outcome]:
        """Return the rejections that a call may get if another call has used its request id."""
        return [RejectedCall("REQUEST_ID_REUSED")]

    def get_incarnation(self, account: str) -> int:
        """Return the incarnation of an account in the model, or 0 if it does not exist."""
        found = self.model.accounts.get(account)
        return found.incarnation if found else 0

    def was_used_by_predecessor(self, request: bytes, account: str, call: Call) -> bool:
        """Return whether a call has a request ID that the recreated account has not inherited."""
        current = self.get_incarnation(account)
        if not request or not current or isinstance(call, CreateAccount | DeleteAccount):
            return False
        return self.reply_incarnations.get((request, account), current) != current

    def check_one(
        self,
        account: str,
        request: bytes,
        content: object,
        outcome: Outcome,
        call: Call,
        to: CallRecipient | None = None,
    ) -> None:
        # Uploads are idempotent through their own state, not through stored replies.
        if isinstance(call, _UPLOAD_CALLS):
            request = b""
        if self.was_used_by_predecessor(request, account, call):
            if not self.replaces_request_ids:
                assert outcome == RejectedCall("REQUEST_ID_REUSED"), call
                return
            request += self.get_incarnation(account).to_bytes(8)
        known = self.stored_replies.get((request, account)) if request else None
        if known is not None:
            assert outcome in ([known[1]] if known[0] == content else self.list_reuse_errors(call))
            return
        model_result = self.model.run(call, to)
        if isinstance(model_result, str):
            assert outcome == RejectedCall(model_result), call
            return
        assert isinstance(outcome, Success), (call, outcome)
        for name, value in model_result.items():  # tidy: a plain dict
            found = getattr(outcome, name)
            if name == "mapped":
                found = tuple(
                    (each.message, each.source_uid, each.membership.uid) for each in found
                )
            if name == "missing":
                assert isinstance(value, tuple)
                assert set(found) == set(value), call
                continue
            assert found == value, (call, name)
        if account in self.model.accounts:
            assert outcome.state.modseq == self.model.accounts[account].modseq
        self.stored_replies[request, account] = (content, outcome)
        self.reply_incarnations[request, account] = self.get_incarnation(account)
        if isinstance(call, _UPLOAD_CALLS) and outcome.blob:
            self.model.accounts[account].uploads.record_blob(call.request, outcome.blob)
            self.uploaded.append(outcome.blob)

    # ---- Invariants ------------------------------------------------------------------------------

    @invariant()
    def store_matches_model(self) -> None:
        if self.pending:
            return
        for name, account in self.model.accounts.items():  # tidy: a plain dict
            seen = self.mail.account(name)
            assert isinstance(seen, ObservedAccount)
            assert seen.state.modseq == account.modseq
            used = (account.used_bytes(), len(account.messages))
            assert (seen.used_bytes, seen.used_messages) == used
            found = self.mail.mailboxes(name)
            assert {box.id: (box.name, box.parent) for box in found} == {
                box.id: (box.name, box.parent)
                for box in account.mailboxes.values()  # tidy: a plain dict
            }
            for box in found:
                self.check_mailbox(name, account, box)
            self.check_feed(name, account)
        for name in ("ann", "bob"):
            if name not in self.model.accounts:
                assert self.mail.account(name) == RejectedCall("ACCOUNT_NOT_FOUND")
        self.mail.audit()

    def check_mailbox(self, name: str, account: ModelAccount, box: ObservedMailbox) -> None:
        expected, messages = account.mailboxes[box.id], account.listed(box.id)
        assert (box.total, box.uid_next) == (len(messages), expected.uid_next)
        assert box.highest_modseq == expected.highest_modseq
        assert box.unseen == sum(SEEN not in mail.keywords for mail in messages)
        assert box.deleted == sum(mail.memberships[box.id].deleted for mail in messages)
        assert box.keywords == tuple(sorted({word for mail in messages for word in mail.keywords}))
        listed = self.mail.messages(name, box.id)
        assert [
            (m.id, m.uid, m.modseq, m.keywords, m.deleted, self.mail.fetch(name, m.blob))
            for m in listed
        ] == [
            (
                mail.id,
                mail.memberships[box.id].uid,
                mail.modseq,
                tuple(sorted(mail.keywords)),
                mail.memberships[box.id].deleted,
                mail.raw,
            )
            for mail in messages
        ]
        # Check invariants 1 to 3 against everything observed so far.
        before = self.uid_next.setdefault((name, box.uid_validity), box.uid_next)
        assert before <= box.uid_next
        self.uid_next[name, box.uid_validity] = box.uid_next
        for mail in messages:
            key = (name, box.uid_validity, mail.memberships[box.id].uid)
            content = (f"{box.id} {mail.id}", mail.raw)
            assert self.contents.setdefault(key, content) == content

    def check_feed(self, name: str, account: ModelAccount) -> None:
        """Check invariant 5: replaying the change feed yields exactly the existing objects."""
        existing: set[tuple[str, str]] = set()
        for change in self.mail.changes(name):
            for kind, change_kind, number in change.changes:
                if change_kind == "destroyed":
                    existing.remove((kind, number))
                elif change_kind == "created":
                    assert (kind, number) not in existing
                    existing.add((kind, number))
                else:
                    assert (kind, number) in existing
        assert existing == {
            ("account", "0"),
            *(("mailbox", number) for number in account.mailboxes),
            *(("message", number) for number in account.messages),
        }


# The 6,000 steps can exceed the default timeout on a busy machine.
TestMailModel = pytest.mark.slow(pytest.mark.timeout(240)(MailMachine.TestCase))
TestMailModel.settings = settings(max_examples=150, stateful_step_count=40, deadline=None)


def reuse_ids_in_a_recreated_account(machine: MailMachine) -> None:
    """Check a retry and a reused request ID against the model, which random runs rarely reach."""
    creation = CreateMailbox("ann", "A", request=request_id(31))
    deletion = DeleteAccount("ann", force=True, request=request_id(32))
    reuse = CreateMailbox("ann", "B", request=deletion.request)
    recreation = CreateAccount("ann")
    for call in (recreation, creation, deletion, recreation, creation, creation, reuse, deletion):
        machine.call(call)
        machine.send(0)
        machine.store_matches_model()


def test_the_state_machine_rejects_the_request_ids_of_a_predecessor() -> None:
    """The recreated account has only its INBOX."""
    machine = MailMachine()
    reuse_ids_in_a_recreated_account(machine)
    assert len(machine.mail.mailboxes("ann")) == 1
