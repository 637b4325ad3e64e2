"""The commands that remove mail act exactly when they are due, in bounded steps, and report it.

The leader repeats a command by its reply, and the deletion log records the count in that reply.
"""

from __future__ import annotations

import hashlib
import math

import pytest

import mailbox_driver as d
from apply_driver import ApplyDriver
from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.common.interfaces import Proposal
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.errors import MailstoreError
from mailraft.node.mailstore.maintenance import task_queue
from mailraft.node.mailstore.messages import expunge, undelete
from mailraft.node.mailstore.queries import queries
from mailraft.node.mailstore.transaction import Transaction
from mailraft.node.runtime import expiry_scan
from mailraft.v1 import common_pb2, error_pb2
from mailraft.wire import bodies

HOUR_MS = 3_600_000
START_MS = d.START_MS // HOUR_MS * HOUR_MS + HOUR_MS  # Purges are due at full hours.
INBOX, BIN = "1", "2"
TRASH = common_pb2.MAILBOX_ROLE_TRASH
PREFIX = account_key_prefix("al")
BAD_FIELD = error_pb2.ERROR_REASON_BAD_FIELD
EXPIRE = {"account_id": "al", "role": TRASH, "after_ms": HOUR_MS}


class Shard(ApplyDriver):
    """A shard whose account has five messages of four bytes in its Trash."""

    def __init__(self) -> None:
        super().__init__()
        self.set_clock(START_MS)
        self.add_account("al", 5)

    def add_account(self, name: str, count: int) -> None:
        self.run(d.CreateAccount(name), d.CreateMailbox(name, "Bin", role=TRASH))
        self.run(d.Append(name, (d.MessageToAppend(b"mail", mailboxes=(BIN,)),) * count))

    def execute(self, *raw: bytes, **fields) -> command_pb2.Reply:
        """Apply a command whose steps cover two messages."""
        command = command_pb2.Command(time_ms=self.now_ms, step_messages=2, **fields)
        [reply] = self.propose(Proposal(command, tuple(map(bodies.encode, raw))))
        return reply

    def run_step(self, **fields) -> tuple[int, bool]:
        """Return the count of a step and whether more remains, and check the reported state."""
        reply = self.execute(**fields)
        assert reply.WhichOneof("outcome") == "chore", reply
        assert reply.format == rules.FORMAT
        if reply.chore.count and "collect_bodies" not in fields:
            assert reply.state == queries.get_account_state(self.view, "al")
        return reply.chore.count, reply.chore.more

    def list_tasks(self, kind: int) -> list[command_pb2.DoChore]:
        """Return the queued tasks of a kind, whether or not they are due."""
        commands = task_queue.list_due_commands(self.view, rules.LATEST_MS, 100)
        return [each.do_chore for each in commands if each.do_chore.kind == kind]

    def set_rule(self, **fields: int) -> command_pb2.DoChore | None:
        """Replace the retention rule of the Trash, and return its task if it has one."""
        self.run(d.UpdateMailbox("al", BIN, rule=d.MailboxRetention(**fields)))
        return next(iter(self.list_tasks(task_queue.APPLY_RETENTION)), None)

    def expunge(self, *numbers: int) -> None:
        self.run(d.Expunge("al", d.Selector(tuple(map(str, numbers)))))

    @property
    def record(self) -> record_pb2.AccountRecord:
        return queries.get_account(self.view, "al")


@pytest.fixture
def shard():
    """Yield a shard, and audit it afterwards."""
    result = Shard()
    yield result
    result.audit()


def test_messages_expire_in_steps_from_the_exact_age_on(shard):
    """A command for a missing account or role, or without an age, removes nothing."""
    shard.set_clock(START_MS + HOUR_MS - 1)
    assert shard.run_step(expire_messages=EXPIRE) == (0, False)
    assert not shard.execute(expire_messages=EXPIRE).HasField("state")
    shard.set_clock(START_MS + HOUR_MS)
    for change in ({"account_id": "bo"}, {"role": common_pb2.MAILBOX_ROLE_JUNK}, {"after_ms": 0}):
        assert shard.run_step(expire_messages=EXPIRE | change) == (0, False)
    steps = [shard.run_step(expire_messages=EXPIRE) for _ in range(3)]
    assert steps == [(2, True), (2, True), (1, False)]


def test_a_new_role_gives_old_messages_the_full_age(shard):
    """The age counts from the change of the role, if that is later than the arrival."""
    shard.set_clock(START_MS + 1)
    for role in (0, TRASH):
        update = {"account_id": "al", "mailbox": 2, "role": role, "record_role_change": True}
        shard.execute(update_mailbox=update)
    for age_ms, outcome in ((HOUR_MS, (0, False)), (HOUR_MS + 1, (2, True))):
        shard.set_clock(START_MS + age_ms)
        assert shard.run_step(expire_messages=EXPIRE) == outcome


def test_expiry_waits_for_a_thaw_and_for_free_quota(shard):
    """A step that must wait reports no more work, so that the leader does not repeat it at once."""
    shard.set_clock(START_MS + HOUR_MS)
    shard.execute(update_account={"account_id": "al", "freeze_ms": 10, "quota_bytes": 4})
    shard.set_clock(START_MS + HOUR_MS + 9)
    assert shard.run_step(expire_messages=EXPIRE) == (0, False)
    shard.set_clock(START_MS + HOUR_MS + 10)
    assert shard.run_step(expire_messages=EXPIRE) == (1, False)
    assert shard.record.kept_messages == 1


def test_a_rule_is_applied_in_steps_and_then_every_period(shard):
    """Its task runs only when it is due and queued, and it stays queued until it has finished."""
    task = shard.set_rule(expunge_after_ms=HOUR_MS)
    assert (task.due_ms, shard.run_step(do_chore=task)) == (START_MS, (0, False))
    [task] = shard.list_tasks(task_queue.APPLY_RETENTION)
    assert task.due_ms == START_MS + rules.RETENTION_PERIOD_MS
    shard.set_clock(task.due_ms - 1)
    assert shard.run_step(do_chore=task) == (0, False)
    assert shard.list_tasks(task_queue.APPLY_RETENTION) == [task]
    shard.set_clock(task.due_ms)
    steps = [shard.run_step(do_chore=task) for _ in range(3)]
    assert steps == [(2, True), (2, True), (1, False)]
    assert not shard.execute(do_chore=task).HasField("state")


@pytest.mark.parametrize(
    ("keep_recoverable", "messages_max", "remaining"), [(False, 0, 0), (True, 0, 4), (True, 2, 2)]
)
def test_only_the_age_of_a_rule_waits_for_quota(shard, keep_recoverable, messages_max, remaining):
    """A command of an earlier release has the result that a replica of that release reaches."""
    shard.run(d.SetQuota("al", quota_bytes=4))
    task = shard.set_rule(expunge_after_ms=HOUR_MS, messages_max=messages_max)
    task.keep_recoverable = keep_recoverable
    shard.set_clock(START_MS + HOUR_MS)
    while shard.run_step(do_chore=task)[1]:
        pass
    assert shard.record.used_messages == remaining


@pytest.mark.parametrize("rule", [{"expunge_after_ms": 1}, {"messages_max": 1}])
def test_a_removed_rule_leaves_no_task(shard, monkeypatch, rule):
    """The deletion of a mailbox removes its rule too, but keeps its undelete window."""
    assert shard.set_rule(undelete_window_ms=5) is None
    assert shard.set_rule(undelete_window_ms=5, **rule) is not None
    shard.execute(update_mailbox={"account_id": "al", "mailbox": 2, "set_retention": True})
    mailbox = queries.get_mailbox(shard.view, "al", 2)
    assert (mailbox.HasField("retention"), mailbox.retention_due_ms) == (False, 0)
    assert not shard.list_tasks(task_queue.APPLY_RETENTION)
    shard.set_rule(undelete_window_ms=5, **rule)
    monkeypatch.setattr(rules, "MESSAGES_PER_COMMAND_MAX", 2)
    shard.execute(delete_mailbox={"account_id": "al", "mailbox": 2, "force": True})
    stored = shard.view.get(keys.deleted_mailbox_record(PREFIX, 2))
    retention = record_pb2.MailboxRecord.FromString(stored).retention
    assert retention == record_pb2.RetentionRule(undelete_window_ms=5)
    assert not shard.list_tasks(task_queue.APPLY_RETENTION)
    [task] = shard.list_tasks(task_queue.CLEAR_MAILBOX)
    assert task_queue.next_clearing_command(shard.view, PREFIX).do_chore == task


@pytest.mark.parametrize("has_mailbox", [False, True])
def test_the_tasks_of_a_deleted_account_spare_its_successor(shard, monkeypatch, has_mailbox):
    """The rule of the earlier account applies neither to a missing mailbox nor to a new one."""
    stale = shard.set_rule(messages_max=1)
    with monkeypatch.context() as patch:
        patch.setattr(rules, "MESSAGES_PER_COMMAND_MAX", 2)
        shard.execute(delete_account={"account_id": "al", "force": True})
        task = task_queue.next_clearing_command(shard.view, PREFIX).do_chore
        while shard.run_step(do_chore=task)[1]:
            pass
    assert task_queue.next_clearing_command(shard.view, PREFIX) is None
    shard.set_clock(START_MS + 1)
    if has_mailbox:
        shard.add_account("al", 3)
        shard.set_rule(messages_max=1)
    else:
        shard.run(d.CreateAccount("al"), d.Append("al", (d.MessageToAppend(b"mail"),) * 3))
    assert stale in shard.list_tasks(task_queue.APPLY_RETENTION)
    assert shard.run_step(do_chore=stale) == (0, False)
    assert shard.record.used_messages == 3


@pytest.mark.parametrize("task", [{"kind": 0}, {"kind": 99}, {"kind": 1, "due_ms": -1}])
def test_an_invalid_task_is_rejected(shard, task):
    """Such a command must not stop the replicas that apply it."""
    assert shard.execute(do_chore={"account_id": "al", **task}).refusal.reason == BAD_FIELD


def test_the_queue_names_the_time_of_its_next_work():
    """The leader sleeps until that time, so neither a task nor a body may be due earlier."""
    shard = Shard()  # An audit would reject the foreign rows that the split leaves.
    assert task_queue.find_next_due_ms(ApplyDriver().view) == math.inf
    shard.set_rule(undelete_window_ms=0)
    shard.expunge(1)
    [trim] = shard.list_tasks(task_queue.TRIM_CHANGES)
    both = task_queue.list_due_commands(shard.view, trim.due_ms, 2)
    assert [each.WhichOneof("action") for each in both] == ["do_chore", "collect_bodies"]
    assert task_queue.list_due_commands(shard.view, trim.due_ms, 1) == both[:1]
    for due_ms in (START_MS + rules.BODY_GRACE_MS, trim.due_ms):
        assert task_queue.find_next_due_ms(shard.view) == due_ms
        assert not task_queue.list_due_commands(shard.view, due_ms - 1, 9)
        shard.set_clock(due_ms)
        assert shard.run_maintenance() == 1
    shard.execute(split={"child": 2, "commit": {"recorded_split_slot": 1}})
    shard.execute(split={"child": 2, "finish": True})
    assert task_queue.find_next_due_ms(shard.view) == task_queue.NOW
    assert [e.split.prune for e in task_queue.list_due_commands(shard.view, 0, 1)] == [True]
    assert not task_queue.list_due_commands(shard.view, 0, 0)


def test_changes_are_trimmed_in_steps_up_to_the_exact_age(shard, monkeypatch):
    """The task is then scheduled for the first change that remains."""
    [task] = shard.list_tasks(task_queue.TRIM_CHANGES)
    for number, time_ms in enumerate((0, 0, 1), 1):
        shard.set_clock(task.due_ms - rules.CHANGES_KEPT_MS + time_ms)
        shard.expunge(number)
    *old, recent = shard.changes("al")
    monkeypatch.setattr(rules, "MESSAGES_PER_COMMAND_MAX", len(old) - 1)
    shard.set_clock(task.due_ms)
    assert shard.run_step(do_chore=task) == (0, True)
    assert shard.changes("al") == [old[-1], recent]
    assert shard.run_step(do_chore=task) == (0, False)
    assert (shard.changes("al"), shard.record.trimmed_modseq) == ([recent], old[-1].modseq)
    vanished = shard.view.scan(keys.vanished_record(PREFIX, 2), keys.vanished_record(PREFIX, 3))
    assert [keys.parse_mailbox_change(key) for key, _ in vanished] == [(recent.modseq, 3)]
    [later] = shard.list_tasks(task_queue.TRIM_CHANGES)
    assert later.due_ms == shard.record.trim_due_ms == task.due_ms + 1 + rules.TRIM_INTERVAL_MS


def test_expunged_messages_are_purged_in_steps_when_their_window_ends(shard):
    """A message whose window ends a moment later has the next task, even if this one is late."""
    shard.set_rule(undelete_window_ms=HOUR_MS)
    shard.expunge(1, 2, 3)
    shard.set_clock(START_MS + 1)
    shard.expunge(4)
    first, second = shard.list_tasks(task_queue.FORGET_EXPUNGED)
    assert (first.due_ms, second.due_ms) == (START_MS + HOUR_MS, START_MS + 2 * HOUR_MS)
    shard.set_clock(first.due_ms + 1)
    for has_more, kept in ((True, 2), (False, 1)):
        assert shard.run_step(do_chore=first) == (0, has_more)
        assert shard.record.kept_messages == kept


def test_the_window_of_an_account_replaces_that_of_the_cluster(shard):
    """The row records the window, so that a later change of the setting does not shorten it."""
    shard.execute(update_account={"account_id": "al", "undelete_window_ms": 10})
    shard.expunge(1)
    row = expunge.read_expunged_row(Transaction(shard.view), PREFIX, 1)
    assert (row.format, row.expunged_ms, row.expires_ms) == (rules.FORMAT, START_MS, START_MS + 10)


def test_a_jump_of_the_clock_postpones_a_purge_by_its_length(shard):
    """The message keeps its original window, so a second attempt does not extend it again."""
    shard.execute(adjust_clock={})
    shard.set_rule(undelete_window_ms=HOUR_MS)
    shard.expunge(1)
    for hours, kept in ((10, 1), (10.5, 1), (11, 0)):
        shard.set_clock(START_MS + int(hours * HOUR_MS))
        shard.execute(adjust_clock={})
        shard.run_maintenance()
        assert shard.record.kept_messages == kept


@pytest.mark.parametrize("source", ["cluster", "account", "mailbox", "deleted mailbox"])
def test_an_early_purge_uses_the_current_window(shard, source):
    """A mailbox that has left no tombstone may have had its own window, which stays in force."""
    shard.expunge(1, 2)
    cluster_ms = 10 if source in {"cluster", "deleted mailbox"} else 1
    if source == "account":
        shard.execute(update_account={"account_id": "al", "undelete_window_ms": 10})
    elif source == "mailbox":
        shard.set_rule(undelete_window_ms=10)
    elif source == "deleted mailbox":
        shard.execute(delete_mailbox={"account_id": "al", "mailbox": 2, "force": True})
    window_ms = rules.UNDELETE_WINDOW_DEFAULT_MS if source == "deleted mailbox" else 10
    for account, age_ms, count in (
        ("al", window_ms - 1, 0),
        ("bo", window_ms, 0),
        ("al", window_ms, 2),
    ):
        shard.set_clock(START_MS + age_ms)
        purge = {"account_id": account, "messages": [1, 2, 9]}
        assert shard.run_step(purge_expunged=purge, undelete_window_ms=cluster_ms) == (count, False)
    assert shard.record.kept_messages == (3 if source == "deleted mailbox" else 0)


@pytest.mark.parametrize("short_grace", [False, True])
def test_bodies_are_collected_in_steps_after_their_grace(shard, monkeypatch, short_grace):
    """A reader that has just looked a body up can rely on the whole period."""
    shard.set_rule(undelete_window_ms=0)
    shard.expunge(1, 2, 3)
    shard.run(d.Append("nobody", (d.MessageToAppend(b"a body without a record"),)))
    monkeypatch.setattr(rules, "MESSAGES_PER_COMMAND_MAX", 2)
    grace_ms = rules.BODY_SHORT_GRACE_MS if short_grace else rules.BODY_GRACE_MS
    for age_ms, outcome in (
        (grace_ms - 1, (0, False)),
        (grace_ms, (2, True)),
        (grace_ms, (2, False)),
    ):
        shard.set_clock(START_MS + age_ms)
        assert shard.run_step(collect_bodies={"short_grace": short_grace}) == outcome
    assert shard.body_count() == 2


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"ordinal": 1}, BAD_FIELD),
        ({"sha256": bytes(31)}, BAD_FIELD),
        ({"size_bytes": rules.BODY_MAX_BYTES + 1}, error_pb2.ERROR_REASON_MESSAGE_TOO_LARGE),
        ({"stored_bytes": rules.BODY_MAX_BYTES + 1}, error_pb2.ERROR_REASON_MESSAGE_TOO_LARGE),
        ({"size_bytes": rules.BODY_MAX_BYTES}, 0),
    ],
)
def test_a_message_must_describe_a_body_of_its_command(shard, fields, reason):
    """A message that refers to a missing body could never be read."""
    body = {"size_bytes": 4, "stored_bytes": 4, "sha256": bytes(32)} | fields
    reply = shard.execute(b"mail", deliver={"body": body, "recipients": [{"account_id": "al"}]})
    assert reply.refusal.reason == reason


@pytest.mark.parametrize("parts", [[b"only"], [bytes(rules.UPLOAD_PART_MIN_BYTES), b"last"]])
def test_every_part_of_an_upload_has_its_size_and_hash(shard, parts):
    """The repair of a body accepts a copy only if it matches this record."""
    raw = b"".join(parts)
    request = d.request_id(1, START_MS)
    shard.run(d.BeginUpload("al", raw, request))
    records = []
    for number, part in enumerate(parts):
        shard.run(d.UploadPart("al", len(b"".join(parts[:number])), part, request))
        records.append(keys.blob(shard.entries[-1].index, 0))
    first, *later = (record_pb2.BlobRecord.FromString(shard.view.get(key)) for key in records)
    assert len(first.parts) == (len(parts) if later else 0)
    for record, content in zip([first, *later], [raw, *parts[1:]], strict=True):
        assert (record.size_bytes, record.sha256) == (
            len(content),
            hashlib.sha256(content).digest(),
        )
    for record, content in zip(later, parts[1:], strict=True):
        assert record.stored_bytes == len(bodies.encode(content))


def test_an_undelete_is_limited_to_one_command(shard, monkeypatch):
    """A selection by time reports that more remains, and a longer list of ids is rejected."""
    shard.expunge(1, 2, 3, 4, 5)
    monkeypatch.setattr(rules, "MESSAGES_PER_COMMAND_MAX", 2)

    def run(**selection):
        return shard.execute(undelete_messages={"account_id": "al", **selection})

    assert run(messages=[1], since={}).refusal.reason == BAD_FIELD
    assert run(messages=[1, 2, 3]).refusal.reason == error_pb2.ERROR_REASON_LIMIT_REACHED
    for selection, numbers, has_more in (
        ({"messages": [1, 1]}, [1], False),
        ({"since": {}}, [5, 4], True),
        ({"since": {}}, [3, 2], False),
    ):
        outcome = run(**selection).undeleted
        assert ([each.message for each in outcome.messages], outcome.more) == (numbers, has_more)


def test_a_page_of_expunged_messages_scans_a_limited_number_of_rows(shard, monkeypatch):
    """The next page begins with the first row that was left out. A preview needs the account."""
    shard.expunge(1, 2, 3)
    monkeypatch.setattr(undelete, "_SCANNED_ROWS_MAX", 2)
    since = command_pb2.ExpungedSince(from_ms=START_MS)
    numbers, end = undelete.list_expunged_since(shard.view, "al", START_MS, since)
    assert numbers == [3, 2]
    assert undelete.list_expunged_since(shard.view, "al", START_MS, since, end) == ([1], b"")
    position, _ = next(undelete.scan_expunged(shard.view, PREFIX, 2))
    rest = undelete.scan_expunged(shard.view, PREFIX, 2, position)
    assert [row.message.message for _, row in rest] == [2, 1]
    with pytest.raises(MailstoreError):
        undelete.preview(shard.view, "bo", START_MS, command_pb2.UndeleteMessages())


def test_a_scan_examines_every_account_once_per_period(shard, monkeypatch):
    """It pauses while commands are pending, and restarts if the ages or the clock have changed."""
    monkeypatch.setattr(expiry_scan, "STEP_ACCOUNTS", 2)
    for name in ("bo", "cy"):
        shard.add_account(name, 1)
    ages = {TRASH: HOUR_MS, common_pb2.MAILBOX_ROLE_JUNK: HOUR_MS}
    now_ms = START_MS + HOUR_MS
    scan = expiry_scan.ExpiryScan(ages, now_ms)
    assert scan.next_pass_ms == now_ms + rules.RETENTION_PERIOD_MS
    found = []
    for count in (2, 1):
        for _ in range(2):
            scan.advance(shard.view, now_ms)
        assert (len(scan.pending), scan.is_finished) == (count, False)
        assert not scan.is_outdated(ages, scan.next_pass_ms)
        found += [(each.account_id, each.role) for each in scan.pending]
        scan.pending.clear()
    scan.advance(shard.view, now_ms)
    assert scan.is_finished
    assert sorted(found) == [("al", TRASH), ("bo", TRASH), ("cy", TRASH)]
    times_ms = (now_ms - 1, now_ms, scan.next_pass_ms - 1, scan.next_pass_ms)
    assert [scan.is_outdated(ages, each) for each in times_ms] == [True, False, False, True]
    assert scan.is_outdated({TRASH: 1}, now_ms)
