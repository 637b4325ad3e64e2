"""Tests that DeliverMessages behaves identically with and without the native core."""

import math
import random
from contextlib import suppress

import pytest
from google.protobuf.message import DecodeError
from tests.unit.node.services.test_node import ALICE, BOB, MAIL, FakeNode, delivery

import fuzzing
from mailraft.client.content import BodyCompression, encode
from mailraft.internal.v1 import command_pb2
from mailraft.node.mailstore.queries import queries
from mailraft.node.native.library import NativeCore, core
from mailraft.node.services import validate
from mailraft.node.services.base import HandlerCall
from mailraft.node.services.writing import content, mutations, native_commands
from mailraft.node.services.writing.delivery import DeliverMessages
from mailraft.v1 import delivery_pb2 as pb
from mailraft.v1 import error_pb2
from mailraft.wire import errors, feature_levels, tokens
from native_comparison import needs_core

pytestmark = [needs_core, pytest.mark.timeout(120 + fuzzing.get_input_count() // 10)]

# Some of these accounts are in a shard that the node does not have.
NAMES = [f"user{number}" for number in range(12)]
TIME_MAX_MS = validate.INTERNAL_TIME_MAX_MS
EDGE_CASES = [
    lambda delivery: setattr(delivery, "request_id", delivery.request_id[:15]),
    lambda delivery: setattr(delivery, "request_id", bytes(16)),
    lambda delivery: setattr(delivery, "request_id", b""),
    lambda delivery: setattr(delivery, "internal_time_ms", TIME_MAX_MS + 1),
    lambda delivery: setattr(delivery, "internal_time_ms", -TIME_MAX_MS - 1),
    lambda delivery: delivery.ClearField("recipients"),
    lambda delivery: delivery.ClearField("content"),
    lambda delivery: delivery.recipients.append(delivery.recipients[0]),
    lambda delivery: delivery.recipients.add(),
    lambda delivery: delivery.recipients.add(account_id="é" * 128),
    lambda delivery: delivery.recipients.add(account_id="x" * 255),
    lambda delivery: delivery.recipients.extend(
        pb.Recipient(account_id=each) for each in NAMES[:2]
    ),
    lambda delivery: delivery.recipients[0].keywords.append("$Seen"),
    lambda delivery: delivery.recipients[0].targets.add(mailbox_id="F1"),
    lambda delivery: setattr(delivery.recipients[0], "blob_id", "B9-0"),
    lambda delivery: setattr(delivery.recipients[0], "incarnation", "malformed"),
    # The first account of each shard is created at this log index.
    lambda delivery: setattr(
        delivery.recipients[0], "incarnation", tokens.encode_incarnation(0, 2)
    ),
    lambda delivery: setattr(delivery.derived, "parser_version", 1),
    lambda delivery: setattr(delivery.content, "raw", b""),
    lambda delivery: setattr(delivery.content, "raw", b"\xff no header"),
    lambda delivery: setattr(delivery.content, "raw", b"x" * (content.INLINE_MAX_BYTES + 1)),
    lambda delivery: setattr(delivery.content.zstd, "sha256", b""),
    lambda delivery: setattr(delivery.content.zstd, "sha256", bytes(32)),
    lambda delivery: setattr(delivery.content.zstd, "size_bytes", 7),
    lambda delivery: setattr(delivery.content.zstd, "dictionary", 2),
]


async def start_with_accounts():
    """Start a fake node with accounts, and return a call on it and the ids of those accounts."""
    call, local_accounts = HandlerCall(FakeNode(), math.inf), []
    for name in (ALICE, BOB, *NAMES):
        with suppress(errors.StaleRouteError):
            command = command_pb2.Command(create_account={"account_id": name})
            await mutations.propose(mutations.require_leader(name, call), command, call)
            local_accounts.append(name)
    return call, local_accounts


def make_random_request(rng, local_accounts):
    """Return a random request in which some deliveries are invalid or need the fallback path."""
    request = pb.DeliverMessagesRequest()
    for _ in range(rng.choice((1, 3, 10, 40))):
        raw = b"Message-ID: <%d@a>\r\n" % rng.randrange(9) + MAIL * rng.choice((1, 9))
        one = delivery(raw, *rng.sample(local_accounts, rng.choice((1, 1, 4))))
        one.content.CopyFrom(encode(raw, BodyCompression(rng.random() < 0.8, rng.randrange(2))))
        one.internal_time_ms = rng.choice((0, 0, 5, -TIME_MAX_MS, TIME_MAX_MS))
        if rng.random() < 0.15:
            rng.choice(EDGE_CASES)(one)
        request.deliveries.append(one)
    return request


@pytest.fixture
def runs(monkeypatch):
    """Record the number of deliveries in each run for which the native core built commands."""
    counts, real = [], native_commands.build_commands

    async def counted(*arguments):
        count, commands = await real(*arguments)
        counts.extend([count] if commands else [])
        return count, commands

    monkeypatch.setattr(native_commands, "build_commands", counted)
    return counts


@pytest.mark.slow
async def test_fast_path_and_fallback_deliveries_in_one_call(monkeypatch, runs):
    """Responses, stored bodies and rows are identical with and without the native core."""
    rng = random.Random(fuzzing.get_seed())
    for _ in range(fuzzing.get_input_count() // 300):
        (native, local_accounts), (python, _) = (
            await start_with_accounts(),
            await start_with_accounts(),
        )
        for _ in range(15):
            request = make_random_request(rng, local_accounts)
            with monkeypatch.context() as patch:
                patch.setattr(core, "unavailable_reason", "disabled to compare with Python")
                expected = await DeliverMessages(request, python)
            assert await DeliverMessages(request, native) == expected
        for group, shard in native.node.shards.items():
            other = python.node.shards[group]
            assert shard.bodies == other.bodies
            assert [*shard.view.scan(b"", b"\xff" * 9)] == [*other.view.scan(b"", b"\xff" * 9)]
    assert sum(runs) > fuzzing.get_input_count() // 4


async def test_damaged_requests(runs):
    """The native core agrees with Python on corrupt requests; tests/conftest.py compares them."""
    rng = random.Random(fuzzing.get_seed())
    call, local_accounts = await start_with_accounts()
    requests = [make_random_request(rng, local_accounts) for _ in range(60)]
    seeds = [each.SerializeToString() for each in requests if len(each.deliveries) <= 3]
    for _ in range(fuzzing.get_input_count()):
        damaged = fuzzing.mutate_bytes(rng, seeds)
        with suppress(DecodeError, errors.BadFieldError):
            core.check_deliveries(damaged, rng.randrange(4))
            await DeliverMessages(pb.DeliverMessagesRequest.FromString(damaged), call)
    assert runs


async def test_runs_are_short(runs):
    """The native core processes few enough deliveries per run not to block the event loop."""
    call, _ = await start_with_accounts()
    messages = [MAIL] * 64 + [MAIL + b"x" * 100_000] * 4
    request = pb.DeliverMessagesRequest(deliveries=[delivery(each, ALICE) for each in messages])
    await DeliverMessages(request, call)
    assert runs == [32, 32, 2, 2]


@pytest.mark.parametrize("is_in_log", [True, False])
async def test_recipients_with_incarnations(runs, is_in_log):
    """LMTP deliveries use the native core if their incarnation preconditions can be in the log."""
    call, local_accounts = await start_with_accounts()
    call.node.cluster.feature_level = feature_levels.INCARNATIONS - (not is_in_log)
    one = delivery(MAIL, *local_accounts[:5])
    for recipient in one.recipients[1:]:
        name = recipient.account_id
        account = queries.get_account(call.node.replica_for_account(name).view, name)
        creation_index = account.creation_index + (name == local_accounts[3])
        recipient.incarnation = tokens.encode_incarnation(account.restore_epoch, creation_index)
    [result] = (await DeliverMessages(pb.DeliverMessagesRequest(deliveries=[one]), call)).results
    not_found = error_pb2.ERROR_REASON_ACCOUNT_NOT_FOUND
    assert [each.reason for each in result.recipients] == [0, 0, 0, not_found, 0]
    assert runs == ([1] if is_in_log else [])


async def test_a_run_counts_against_the_budget_of_its_call(monkeypatch):
    """Only the deliveries that exceed the call's decompression budget are rejected."""
    monkeypatch.setattr(content, "CONTENT_PER_CALL_MAX_BYTES", 35 * len(MAIL))
    call, _ = await start_with_accounts()
    request = pb.DeliverMessagesRequest(deliveries=[delivery(MAIL, ALICE) for _ in range(40)])
    results = (await DeliverMessages(request, call)).results
    reasons = [each.recipients[0].reason for each in results]
    assert reasons == [0] * 35 + [error_pb2.ERROR_REASON_OVERLOADED] * 5


async def test_a_parser_bug_fails_only_the_affected_message(monkeypatch):
    """An exception while parsing one message does not fail the other deliveries of the call."""
    real = content.complete_derived
    monkeypatch.setattr(
        content, "complete_derived", lambda begun, raw: real(begun, {MAIL: raw}[raw])
    )
    call, _ = await start_with_accounts()
    deliveries = [delivery(each, ALICE) for each in (MAIL, MAIL + b"odd", MAIL)]
    response = await DeliverMessages(pb.DeliverMessagesRequest(deliveries=deliveries), call)
    assert [bool(each.recipients[0].code) for each in response.results] == [False, True, False]


async def test_an_entry_of_deliveries_takes_two_calls(monkeypatch):
    """An entry of deliveries needs two native calls: one to request rows, one for the result."""
    call, _ = await start_with_accounts()
    await DeliverMessages(pb.DeliverMessagesRequest(deliveries=[delivery(MAIL, ALICE)]), call)
    results, real = [], NativeCore.apply
    monkeypatch.setattr(
        NativeCore, "apply", lambda *arguments: results.append(real(*arguments)) or results[-1]
    )
    deliveries = [delivery(MAIL, ALICE) for _ in range(9)]
    await DeliverMessages(pb.DeliverMessagesRequest(deliveries=deliveries), call)
    assert [each.whole for each in results] == [False, True]
