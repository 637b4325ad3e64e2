"""The stored feed of a shard: its events, its expiry, and the positions that it refuses."""

from types import SimpleNamespace

import pytest

from apply_driver import ApplyDriver
from mailbox_driver import DAY_MS, CreateAccount
from mailraft.internal.v1.command_pb2 import Append, Command
from mailraft.node.common.interfaces import Proposal
from mailraft.node.engine import keys
from mailraft.node.mailstore import feed_records, rules
from mailraft.node.services.watching import feed_reader
from mailraft.node.services.writing import append
from mailraft.v1.change_pb2 import CHANGE_CAUSE_SENT
from mailraft.v1.feed_pb2 import FeedFilter
from mailraft.wire import errors
from mailraft.wire.feed import EventFilter
from mailraft.wire.server import account_scope
from mailraft.wire.slots import SLOTS


def start_shard(feed_id=7):
    """Return a shard whose feed is started."""
    shard = ApplyDriver()
    shard.propose(Proposal(Command(start_feed={"feed_id": feed_id})))
    return shard


def open_reader(shard, position=b"", history=0):
    """Return a reader of the events of accounts, at a position or at the end."""
    event_filter = EventFilter(FeedFilter(types=["OBJECT_TYPE_ACCOUNT"]), account_scope.ALL)
    reader = feed_reader.FeedReader(shard.view, history, range(SLOTS), event_filter)
    if position:
        reader.seek(shard.view, position)
    return reader


def read_names(shard, reader):
    """Return the accounts on the next page."""
    return [each.account_id for each in reader.read_page(shard.view).events]


def test_a_shard_without_a_consumer_records_nothing():
    """Its state therefore equals that on a node of release 0.6.0."""
    shard = ApplyDriver()
    shard.run(CreateAccount("ann"))
    assert not list(feed_records.scan(shard.view, 0, keys.INDEX_END))
    assert not feed_records.read_next_sequence(shard.view)


def test_a_second_start_keeps_positions_valid():
    """Two first consumers can propose StartFeed at once."""
    shard = start_shard()
    position = open_reader(shard).encode_position()
    shard.run(CreateAccount("ann"))
    shard.propose(Proposal(Command(start_feed={"feed_id": 8})))
    assert read_names(shard, open_reader(shard, position)) == ["ann"]


def test_pages_are_bounded_and_resume_within_an_entry(monkeypatch):
    """The changes of one log entry have the same time, but distinct positions."""
    monkeypatch.setattr(feed_reader, "PAGE_ITEMS", 1)
    shard = start_shard()
    reader = open_reader(shard)
    shard.run(*map(CreateAccount, ("ann", "$group:staff", "bob")))
    for expected in (["ann"], [], ["bob"]):
        reader = open_reader(shard, reader.encode_position())
        assert read_names(shard, reader) == expected
    assert not reader.has_more(shard.view)


@pytest.mark.parametrize("is_jump", [False, True])
def test_only_positions_before_expired_changes_are_refused(is_jump):
    """An open stream fails too, and a jump of the clock expires nothing."""
    shard = start_shard()
    if is_jump:
        shard.propose(Proposal(Command(time_ms=shard.now_ms, adjust_clock={})))
    stalled = open_reader(shard)
    shard.run(CreateAccount("ann"))
    position = open_reader(shard).encode_position()
    for name, days in (("bob", 2), ("eve", 30)):
        shard.now_ms += days * DAY_MS
        shard.run(CreateAccount(name))
    assert read_names(shard, open_reader(shard, position)) == ["bob", "eve"]
    if is_jump:
        assert read_names(shard, stalled) == ["ann", "bob", "eve"]
        return
    with pytest.raises(errors.StateTooOldError, match=r"expired.*resynchronize"):
        open_reader(shard, stalled.encode_position())
    with pytest.raises(errors.StateTooOldError, match="expired"):
        stalled.read_page(shard.view)


def test_changes_with_a_wrong_date_expire_after_a_rewind(monkeypatch):
    """They are kept for the full period from the rewind, and not until the wrong date."""
    monkeypatch.setattr(rules, "CLOCK_JUMP_MS", 40 * DAY_MS)
    shard = start_shard()
    correct_ms = shard.now_ms
    shard.now_ms += 3_650 * DAY_MS
    shard.run(*map(CreateAccount, ("ann", "bob")))
    rewind = Command(time_ms=correct_ms, adjust_clock={"rewind_from_ms": shard.now_ms})
    shard.propose(Proposal(rewind))
    for days, expected in ((30, 2), (32, 0)):
        shard.propose(Proposal(Command(time_ms=correct_ms + days * DAY_MS, adjust_clock={})))
        assert len(list(feed_records.scan(shard.view, 0, keys.INDEX_END))) == expected


@pytest.mark.parametrize(
    ("feed_id", "history", "names", "delay_ms"),
    [(8, 0, ["ann"], 0), (7, 1, ["ann"], 0), (7, 0, [], 0), (7, 0, ["bob", "eve"], 1)],
    ids=["restored", "force-recovered", "rolled back", "rolled back and written"],
)
def test_a_position_of_another_history_is_refused(feed_id, history, names, delay_ms):
    """The same sequence number means another change there."""
    original = start_shard()
    original.run(CreateAccount("ann"))
    other = start_shard(feed_id)
    other.now_ms += delay_ms
    for name in names:
        other.run(CreateAccount(name))
    with pytest.raises(errors.StateTooOldError, match="resynchronize"):
        open_reader(other, open_reader(original).encode_position(), history)


@pytest.mark.parametrize(("level", "expected"), [(5, 0), (6, CHANGE_CAUSE_SENT)])
def test_a_cause_enters_the_log_only_from_level_6(level, expected):
    """Before the upgrade is finalized, the append succeeds without it."""
    call = SimpleNamespace(node=SimpleNamespace(cluster=SimpleNamespace(feature_level=level)))
    assert append._choose_cause(CHANGE_CAUSE_SENT, Append(), call) == expected


@pytest.mark.parametrize(("saved_ms", "expected_ms"), [(0, 0), (5, 5), (900, 10)])
def test_a_position_keeps_the_start_of_its_consumer(saved_ms, expected_ms):
    """A position of release 0.8.0 has no such time, and one in the future is corrected."""
    view = start_shard().view
    event_filter = EventFilter(FeedFilter(), account_scope.ALL)
    saved, resumed, expected = (
        feed_reader.FeedReader(view, 0, range(SLOTS), event_filter, start_ms)
        for start_ms in (saved_ms, 10, expected_ms)
    )
    resumed.seek(view, saved.encode_position())
    assert resumed.encode_position() == expected.encode_position()
