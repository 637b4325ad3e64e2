"""Tests of the order in which commands enter the log, and of how retries are merged."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence

import pytest
from tests.unit.node.consensus.test_reads import FakeConsensusStatus

from dict_view import DictView
from mailraft.internal.v1 import command_pb2
from mailraft.node.common.interfaces import ApplyResult, Entry, EntryKind, Proposal
from mailraft.node.mailstore.machine import MailStateMachine
from mailraft.node.replica.commands import count_messages, is_retry
from mailraft.node.replica.proposals import (
    ENTRY_COMMANDS_MAX,
    ENTRY_MESSAGES_MAX,
    IN_FLIGHT_MESSAGES_MAX,
    PAUSE_MAX_S,
    PAUSE_RATIO,
    SHARED_MESSAGES_MAX,
    SHARED_S,
    CommitResult,
    PendingCommand,
    ProposalQueue,
)
from mailraft.node.replica.shard import Leadership, Replica
from mailraft.wire import errors

LATER_S = 2 * SHARED_S  # By this time no other account counts as writing.


def deliver(*accounts: str) -> command_pb2.Command:
    """Return a command that delivers one message to the given accounts."""
    recipients = [command_pb2.DeliverRecipient(account_id=account) for account in accounts]
    return command_pb2.Command(deliver=command_pb2.Deliver(recipients=recipients))


def append(account: str, messages: int) -> command_pb2.Command:
    """Return a command that appends `messages` messages to one account."""
    items = [command_pb2.AppendItem()] * messages
    return command_pb2.Command(append=command_pb2.Append(account_id=account, items=items))


def flag(account: str, *ranges: int) -> command_pb2.Command:
    """Return a command that modifies the keywords of the UIDs in the given ranges."""
    command = command_pb2.Command()
    command.modify_keywords.account_id = account
    command.modify_keywords.messages.uids.ranges.extend(ranges)
    return command


async def make_queue(*commands: command_pb2.Command) -> tuple[ProposalQueue, list[PendingCommand]]:
    """Return a queue that holds the given commands, and their pending objects."""
    queue, waiting = ProposalQueue(), [PendingCommand(Proposal(each), 0.0) for each in commands]
    for each in waiting:
        each.join()
        assert queue.put(each)
    return queue, waiting


def test_the_number_of_messages_that_a_command_affects() -> None:
    """A command's size counts its recipients, messages or UIDs, up to the per-command limit."""
    assert count_messages(deliver("alice", "bob")) == 2
    assert count_messages(append("alice", 5)) == 5
    assert count_messages(flag("alice", 1, 10, 21, 21)) == 11
    assert count_messages(flag("alice", 1, 5_000)) == 1_000
    assert count_messages(command_pb2.Command(read_barrier=command_pb2.ReadBarrier())) == 1
    assert count_messages(object()) == 1


def write_document(size_bytes: int, *, if_absent: bool = False) -> command_pb2.Command:
    """Return a command that writes one document of the given size."""
    change = command_pb2.DocumentChange(content=bytes(size_bytes), if_absent=if_absent)
    return command_pb2.Command(write_documents={"document_changes": [change]})


async def test_documents_count_toward_the_size_of_an_entry() -> None:
    """Documents are part of their commands, but they fill an entry as message bodies do."""
    queue, waiting = await make_queue(*[write_document(1024 * 1024)] * 5)
    assert queue.take(LATER_S) == waiting[:3]
    assert queue.take(LATER_S) == waiting[3:]


def test_a_write_with_another_document_precondition_is_not_merged() -> None:
    """A pending write does not answer one with another precondition, which might succeed."""
    assert is_retry(write_document(1), write_document(1))
    assert not is_retry(write_document(1), write_document(1, if_absent=True))


async def test_small_commands_do_not_wait_behind_large_ones() -> None:
    """Large commands get their own entries, which alternate with entries of small commands."""
    queue, (first, second, small) = await make_queue(
        append("bulk", 256), append("bulk", 256), deliver("alice")
    )
    assert queue.take(LATER_S) == [small]
    assert queue.take(LATER_S) == [first]
    assert queue.take(LATER_S) == [second]
    assert not queue.take(LATER_S)


async def test_a_large_command_is_not_starved() -> None:
    """A large command is not starved, however many small commands arrive after it."""
    small = [deliver(f"account{number}") for number in range(ENTRY_COMMANDS_MAX)]
    queue, waiting = await make_queue(*small, append("bulk", 256), *small, *small)
    assert queue.take(LATER_S) == waiting[:ENTRY_COMMANDS_MAX]
    assert queue.take(LATER_S) == [waiting[ENTRY_COMMANDS_MAX]]


async def test_commands_of_one_account_keep_their_order() -> None:
    """Commands of one account stay in order, whether they are small or large."""
    queue, (before, large, behind, other) = await make_queue(
        deliver("bulk"), append("bulk", 256), deliver("carol", "bulk"), deliver("alice")
    )
    assert queue.take(LATER_S) == [before, other]
    assert queue.take(LATER_S) == [large]
    assert queue.take(LATER_S) == [behind]
    later = PendingCommand(Proposal(deliver("carol")), 0.0)
    later.join()
    assert queue.put(later)
    assert queue.take(LATER_S) == [later]
    assert not queue


async def test_few_large_commands_are_in_flight_at_a_time() -> None:
    """Further large commands wait until earlier ones are applied, to bound the delay of others."""
    half = ENTRY_MESSAGES_MAX
    queue, waiting = await make_queue(
        *[append("bulk", half)] * (IN_FLIGHT_MESSAGES_MAX // half + 1)
    )
    taken = [queue.take(LATER_S) for _ in waiting]
    assert taken == [*([each] for each in waiting[:-1]), []]
    waiting[0].resolve(CommitResult(None, 7))
    assert queue.take(LATER_S) == [waiting[-1]]


@pytest.mark.parametrize(("took_s", "pause_s"), [(0.04, 0.04 * PAUSE_RATIO), (0.5, PAUSE_MAX_S)])
async def test_bulk_work_pauses_while_others_write(took_s: float, pause_s: float) -> None:
    """While other accounts write, one bulk entry is in flight at a time, followed by a pause."""
    queue, (first, second, small) = await make_queue(
        append("bulk", 256), append("bulk", 256), deliver("alice")
    )
    assert [queue.take(0.0) for _ in range(3)] == [[small], [first], []]
    first.resolve(CommitResult(None, 7))
    queue.close_settled(took_s)
    assert not queue.take(took_s + pause_s * 0.9)
    assert queue.take(took_s + pause_s * 1.1) == [second]


async def test_a_delivery_to_many_does_not_pause() -> None:
    """No pause follows a delivery to many recipients, because their later mail would wait for
    it.
    """
    many = deliver(*map(str, range(200)))
    queue, (first, second, small) = await make_queue(many, many, deliver("alice"))
    assert [queue.take(0.0) for _ in range(2)] == [[small], [first]]
    first.resolve(CommitResult(None, 7))
    assert queue.take(0.1) == [second]


async def test_others_wait_behind_one_small_entry_at_most() -> None:
    """Entries of large commands are kept small while other accounts write, and only then."""
    many = deliver(*map(str, range(SHARED_MESSAGES_MAX)))
    queue, (*large, small) = await make_queue(many, many, many, deliver("alice"))
    assert [queue.take(0.0) for _ in range(3)] == [[small], large[:1], []]
    assert queue.take(LATER_S) == large[1:]


async def test_an_abandoned_command_is_not_proposed() -> None:
    """A command whose callers gave up while it was queued is dropped."""
    queue, (abandoned, remaining) = await make_queue(append("bulk", 1_000), append("bulk", 1_000))
    abandoned.callers[0].cancel()
    assert queue.take(LATER_S) == [remaining]


# ---- retried requests ----------------------------------------------------------------------------


def leader() -> Replica:
    """Return a replica that is the leader of its shard."""
    replica = Replica(
        1,
        7,
        MailStateMachine(),
        DictView(),
        applied_index=10,
        wake=lambda: None,
        now=time.monotonic,
        consensus=FakeConsensusStatus(),
    )
    replica.set_leadership(Leadership(7, 1, leading=True))
    return replica


def request(account: str = "alice", content: bytes = b"as asked") -> command_pb2.Command:
    """Return an append command that always has the same request_id."""
    command = append(account, 1)
    command.request_id, command.fingerprint = b"a request's id..", content
    return command


async def start_proposals(
    replica: Replica, commands: Sequence[command_pb2.Command], within_s: float = 5.0
) -> list[asyncio.Task[CommitResult]]:
    """Start proposing the commands in order, and return the waiting tasks."""
    deadline_s = time.monotonic() + within_s
    calls = [asyncio.create_task(replica.propose(each, deadline_s=deadline_s)) for each in commands]
    await asyncio.sleep(0)
    return calls


def apply(replica: Replica, index: int, *replies: object) -> None:
    """Report an entry as applied with the given replies, as the runtime does."""
    replica.on_applied(Entry(index, 1, EntryKind.COMMAND), ApplyResult((), replies))


async def test_a_repeated_request_joins_the_first() -> None:
    """A retry of a queued or appended request is applied once, and all callers get its reply."""
    replica = leader()
    calls = await start_proposals(replica, [request(), request()])
    entry = replica.next_entry()
    assert entry is not None
    replica.on_appended(entry.token, 11, 1)
    calls += await start_proposals(replica, [request()])
    assert not replica.has_waiting
    apply(replica, 11, "reply")
    assert [(await call).index for call in calls] == [11, 11, 11]
    # The original request is no longer pending.
    calls = await start_proposals(replica, [request()])
    assert replica.commands_waiting == 1
    calls[0].cancel()


async def test_each_command_of_a_repeated_delivery_joins_its_own() -> None:
    """The commands of a split delivery share a request_id, but each retry joins the right one."""
    commands = [deliver("alice", "bob"), deliver("carol", "dave")]
    for command in commands:
        command.request_id = b"a request's id.."
    replica = leader()
    calls = await start_proposals(replica, commands * 2)
    assert replica.commands_waiting == 2
    for call in calls:
        call.cancel()


async def test_an_entry_beyond_the_log_of_a_new_leader_fails_immediately() -> None:
    """An entry of an earlier term fails before its index is reached, and a retry is proposed
    again.
    """
    replica = leader()
    [call] = await start_proposals(replica, [request()])
    replica.on_appended(replica.next_entry().token, 15, 1)
    replica.set_leadership(Leadership(8, 2))
    replica.on_applied(Entry(11, 2, EntryKind.NOOP), ApplyResult(()))
    with pytest.raises(errors.NotLeaderError):
        await call
    replica.set_leadership(Leadership(7, 3, leading=True))
    [again] = await start_proposals(replica, [request()])
    assert replica.commands_waiting == 1
    again.cancel()


async def test_each_caller_has_its_own_deadline() -> None:
    """A retry still gets the reply after the original caller has timed out."""
    replica = leader()
    [impatient] = await start_proposals(replica, [request()], within_s=0.01)
    [abandoned, patient] = await start_proposals(replica, [request(), request()])
    abandoned.cancel()
    with pytest.raises(errors.CommitUnknownError):
        await impatient
    entry = replica.next_entry()
    assert entry is not None
    replica.on_appended(entry.token, 11, 1)
    apply(replica, 11, "reply")
    assert (await patient).reply == "reply"


async def test_another_request_under_the_same_id_is_another_command() -> None:
    """A request with the same request_id but another content or account is proposed separately."""
    replica = leader()
    calls = await start_proposals(replica, [request(), request(content=b"other"), request("bob")])
    assert replica.commands_waiting == 3
    for call in calls:
        call.cancel()
