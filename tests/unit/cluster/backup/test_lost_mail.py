"""Tests, without a node, of which messages count as lost after a forced recovery."""

from __future__ import annotations

from types import SimpleNamespace
from unittest import mock

import pytest

import mailbox_driver as d
from apply_driver import ApplyDriver
from mailraft.accounts.copy.source import DamagedMessageError
from mailraft.cluster.backup.restoring.account import read_account
from mailraft.cluster.backup.restoring.comparison import OldAccount, compare_account, select_point
from mailraft.cluster.backup.restoring.lost_account import describe_old_account
from mailraft.cluster.backup.restoring.lost_source import LostMailSource
from mailraft.cluster.backup.restoring.shard_state import ShardState
from mailraft.cluster.ops import kept_mail
from mailraft.internal.v1 import recovery_service_pb2 as pb
from mailraft.internal.v1.backup_service_pb2 import MessageContent
from mailraft.internal.v1.record_pb2 import DivergencePointRecord, MessageRecord
from mailraft.node.consensus.forcing import FORCED_VERSION
from mailraft.node.mailstore import divergence_points
from mailraft.node.repair import copied_mail
from mailraft.v1.account_pb2 import Account
from mailraft.v1.cluster_pb2 import ClusterMap
from mailraft.wire import errors
from mailraft.wire.reserved_attributes import CREATION
from mailraft.wire.slots import SLOTS
from recovered_site import build_message


class OldShard(ShardState):
    """A replica whose log begins with the creation of alice, as that of every other one does."""

    history = 0

    def __init__(self) -> None:
        super().__init__(1)
        self.driver = ApplyDriver()
        self.driver.run(d.CreateAccount("alice"))
        self.committed = self.view.pin()

    @property
    def view(self):
        return self.driver.view

    def body(self, index, ordinal):
        return self.driver.compressed_bodies.get((index, ordinal))

    def append(self, *subjects: str) -> list[str]:
        """Store a message for each subject, and return their IDs."""
        items = tuple(d.MessageToAppend(build_message(each)) for each in subjects)
        [outcome] = self.driver.run(d.Append("alice", items))
        return [each.message for each in outcome.stored]

    def force(self):
        """Return alice's divergence points, if only her creation is known to be committed."""
        view = self.view.pin()
        view.apply(
            divergence_points.compute_effects(self.committed, view, history=1, previous_history=0)
        )
        return divergence_points.read_points(view, "alice")

    async def compare(self, points) -> tuple:
        """Return the snapshot of alice, her identity, and her comparison with an empty account."""
        snapshot = read_account(self, "alice")
        old = describe_old_account(snapshot, points)
        return snapshot, old, await compare_account(None, None, old, snapshot.iter_messages(), None)


async def test_a_message_is_lost_if_the_survivor_has_given_its_number_to_another():
    """The logs of the two replicas have diverged after the first message."""
    survivor = OldShard()
    survivor.append("both", "distant")
    old = OldShard()
    old.append("both", "near")
    _, _, comparison = await old.compare(survivor.force())
    assert comparison.missing == {2}


async def test_a_message_that_the_surviving_log_has_expunged_is_not_lost():
    """A replica that is behind still has it, and must not bring it back after its purge."""
    survivor = OldShard()
    [expunged] = survivor.append("expunged")
    survivor.driver.run(d.Expunge("alice", d.Selector(ids=(expunged,))))
    behind = OldShard()
    behind.append("expunged")
    _, _, comparison = await behind.compare(survivor.force())
    assert (comparison.missing, comparison.deleted) == (set(), 1)


@pytest.mark.parametrize(
    ("is_same", "old", "live", "missing", "present", "deleted"),
    [
        (True, "a1 b2", "a5 b6", set(), {1, 2}, 0),
        (True, "a1 b2", "A1 B2", set(), set(), 2),
        (True, "a1 b2", "a1 c2", {2}, {1}, 0),
        (True, "a1 b2 c3", "x1 x2 b2 c9", set(), {2}, 1),
        (True, "a1 a1", "x1 x2 a1", set(), {2}, 1),
        (True, "a1 a1", "a1", {2}, {1}, 0),
        (True, "a1 b2 b3", "a1 x2 x3 b9", {3}, {1}, 0),
        (False, "a1 a1", "a1", {2}, {1}, 0),
        (False, "a1 b2", "x1 b9", set(), set(), 1),
        (False, "a1 a2", "a9", {2}, set(), 0),
    ],
)
async def test_a_live_message_stands_for_one_old_message(
    is_same, old, live, missing, present, deleted
):
    """A message is written as its content and its date, in capitals if it has been expunged.

    Only the first old message has survived. Numbers are comparable within one incarnation.
    """

    def parse(text):
        for number, (content, date) in enumerate(text.split(), 1):
            sha256 = content.lower().encode()
            yield {"message": number, "sha256": sha256, "internal_time_ms": int(date)}, content

    messages = [MessageRecord(**each, created_modseq=each["message"]) for each, _ in parse(old)]
    contents = [MessageContent(**each, expunged=content.isupper()) for each, content in parse(live)]
    nodes = SimpleNamespace(map=ClusterMap(), fetch_contents=mock.AsyncMock(return_value=contents))
    account = Account(account_id="alice", created_time_ms=1 if is_same else 2)
    identity = OldAccount("alice", 1, "", DivergencePointRecord(modseq=1))
    result = await compare_account(None, nodes, identity, messages, account)
    assert (result.missing, result.present, result.deleted) == (missing, present, deleted)
    assert result.live_numbers.keys() == {
        each[0].encode() for each in live.split() if each.islower()
    }


def test_a_restored_account_continues_only_the_account_that_it_replaces():
    """It keeps that origin if another recovery loses it, and a namesake has another one."""
    first, namesake = (OldAccount("alice", each, "", DivergencePointRecord()) for each in (1, 2))
    live = Account(account_id="alice", created_time_ms=3, attributes={CREATION: first.origin})
    assert (first.is_continued_by(live), namesake.is_continued_by(live)) == (True, False)
    assert OldAccount("alice", 4, first.origin, DivergencePointRecord()).is_continued_by(live)


def test_a_divergence_point_applies_to_its_histories_and_its_incarnation():
    """The point of another recovery or of a namesake would make lost mail pass for a survivor."""
    points = [
        DivergencePointRecord(previous_history=1, history=3, created_ms=5, modseq=10),
        DivergencePointRecord(previous_history=3, history=4, created_ms=5, modseq=20),
    ]
    assert [select_point(points, each, 5).modseq for each in range(5)] == [0, 10, 10, 20, 0]
    assert select_point(points, 1, 6).modseq == 0


async def test_a_message_with_a_damaged_body_stays_out_of_the_ledger():
    """Otherwise no restore from an intact copy would store it, and `drop-copies` would not warn."""
    shard = OldShard()
    shard.append("damaged")
    shard.driver.compressed_bodies.clear()
    shard.append("intact")
    snapshot, old, comparison = await shard.compare(OldShard().force())
    source = LostMailSource(snapshot, old, comparison, None, "alice", None)
    damaged, intact = (message for message, _ in source.iter_messages())
    with pytest.raises(DamagedMessageError):
        await source.read_body(damaged)
    assert await source.read_body(intact) == build_message("intact")
    assert list(source.iter_settled()) == [comparison.lost[2]]


async def test_all_parts_of_a_large_account_in_a_kept_copy_are_checked(monkeypatch):
    """The last part is empty here, so it alone would show no missing mail."""
    monkeypatch.setattr(copied_mail, "MESSAGES_PER_RESPONSE_MAX", 2)
    shard = OldShard()
    shard.append("1", "2", "3", "4")
    call = mock.MagicMock()
    call.__aiter__.return_value = copied_mail.list_mail(shard.view)
    survey = pb.SurveyResponse(copies=[{"copy": "kept", "group": 1}])
    stub = mock.Mock(Survey=mock.AsyncMock(return_value=survey))
    stub.ListCopiedMail.return_value = call
    monkeypatch.setattr(kept_mail, "RecoveryServiceStub", lambda _: stub)
    nodes = mock.Mock()
    nodes.map = ClusterMap(
        shards=[{"id": 1, "configuration_version": FORCED_VERSION}],
        slots=[{"shard": 1, "last_slot": SLOTS - 1}],
    )
    nodes.fetch_divergence_points = mock.AsyncMock(return_value={"alice": OldShard().force()})
    client = mock.AsyncMock()
    client.get_account.side_effect = errors.AccountNotFoundError("for a test")
    client.get_alias.side_effect = errors.AliasNotFoundError("for a test")
    found = await kept_mail.KeptMailChecker(client, nodes).check(1, "kept")
    assert (found.state, found.missing) == ("missing", {"alice": 4})
