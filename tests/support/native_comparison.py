"""Repeat in Python every operation of the native core in this process, and compare the bytes."""

import os
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest

from mailraft.internal.v1 import command_pb2
from mailraft.node.common.interfaces import EffectRows
from mailraft.node.engine import keys
from mailraft.node.engine.errors import EngineError
from mailraft.node.engine.files.checksum import chain_digest
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.machine import MailStateMachine
from mailraft.node.mailstore.messages import threads
from mailraft.node.native import library
from mailraft.node.native.library import core
from mailraft.node.services.mime import derive
from mailraft.node.services.writing import content, native_commands, results, shard_commands

if "MAILRAFT_TEST_CORE" in os.environ:  # `make fuzz-native` supplies a build with sanitizers
    core.load(Path(os.environ["MAILRAFT_TEST_CORE"]), check_build=False)
    assert not core.unavailable_reason

needs_core = pytest.mark.skipif(
    bool(core.unavailable_reason), reason=f"no native core: {core.unavailable_reason}"
)
NATIVE_ACTIONS = {"deliver", "append", "modify_keywords", "move_messages", "write_documents"}

_apply, _run = MailStateMachine.apply, native_commands.build_commands


def lower_limit(monkeypatch, name, value):
    """Lower a limit of the state machine, and turn off the native core, whose limits are fixed."""
    monkeypatch.setattr(rules, name, value)
    monkeypatch.setattr(core, "unavailable_reason", f"the test has lowered {name}")


def assert_same(native, python):
    """Assert that two `Applied` results have identical effects, digests and replies."""
    assert tuple(native.effects) == python.effects, set(native.effects) ^ set(python.effects)
    assert chain_digest(b"", native.effects) == chain_digest(b"", python.effects)
    for one, other in zip(native.replies, python.replies, strict=True):
        assert one.SerializeToString() == other.SerializeToString(), (one, other)
    if isinstance(native.effects, EffectRows):
        accounts = [each for each in python.effects if keys.is_account_record(each.key)]
        assert list(native.effects.account_effects()) == accounts


def _check_apply(applied, machine, view, entry):
    if not machine._native or not applied.replies:
        return
    commands = command_pb2.CommandBatch.FromString(entry.payload).commands
    if isinstance(applied.effects, EffectRows) or NATIVE_ACTIONS & {
        c.WhichOneof("action") for c in commands
    }:
        assert_same(applied, _apply(MailStateMachine(native=False), view, entry))


def _check_derive(partial, _core, raw):
    expected, actual = derive.derive(raw), derive.complete_derivation(partial, raw)
    assert actual.SerializeToString() == expected.SerializeToString(), (actual, expected)
    if derive.is_complete(partial):
        assert partial.derived == expected.SerializeToString()
        assert list(map(threads.hash_message_id, partial.thread_ids)) == threads.compute_keys(
            expected
        )


def _check_results(actual, _core, reply):
    replies = command_pb2.DeliverReply.FromString(reply).recipients
    for result, recipient_reply in zip(actual.results, replies, strict=True):
        expected = results.to_success_result(
            recipient_reply.message, recipient_reply.state
        ).SerializeToString()
        assert result == (b"" if recipient_reply.HasField("refusal") else expected)


class _UnlimitedTimeSlice:
    """A time slice that never expires, so that the comparison runs without interruption."""

    async def checkpoint(self):
        """Return without yielding to the event loop."""


def _describe_part(part):
    return (
        part.replica.group,
        part.command.SerializeToString(),
        part.compressed,
        [*map(id, part.results)],
    )


async def _check_parts(actual, deliveries, call):
    """Compare the native core's delivery parts with those that Python builds.

    The native run yielded to the event loop, so leadership may have changed since. The comparison
    therefore treats every replica as a leader.
    """
    cluster, leading = call.node.cluster, SimpleNamespace(leading=True)

    def replica_for_account(account_id):
        return SimpleNamespace(
            group=call.node.replica_for_account(account_id).group, leadership=leading
        )

    node = SimpleNamespace(cluster=cluster, replica_for_account=replica_for_account)
    non_yielding_call = SimpleNamespace(node=node, step=_UnlimitedTimeSlice())
    expected = [
        each
        for mail in deliveries
        for each in await shard_commands.build_commands(
            mail, content.DecompressionBudget(), non_yielding_call
        )
    ]
    assert [*map(_describe_part, actual)] == [*map(_describe_part, expected)]


@contextmanager
def compare_with_python():
    """Compare the native core with Python while the block runs.

    A difference is raised immediately and again on exit, because a node may have caught the first
    exception.
    """
    differences = []

    def wrap_with_check(function, check):
        def call(*arguments):
            actual = function(*arguments)
            try:
                if actual is not None and not core.unavailable_reason:
                    check(actual, *arguments)
            except EngineError:  # the test has closed or damaged the store
                raise
            except Exception as error:
                differences.append(error)
                raise
            return actual

        return call

    async def run(request, deliveries, first, budget, call):
        count, actual = await _run(request, deliveries, first, budget, call)
        try:
            if actual is not None:
                await _check_parts(actual, deliveries[first : first + count], call)
        except Exception as error:
            differences.append(error)
            raise
        return count, actual

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(native_commands, "build_commands", run)
        patch.setattr(library.log, "error", differences.append)
        for owner, name, check in (
            (MailStateMachine, "apply", _check_apply),
            (library.NativeCore, "derive", _check_derive),
            (library.NativeCore, "build_results", _check_results),
        ):
            patch.setattr(owner, name, wrap_with_check(getattr(owner, name), check))
        yield
    assert not differences, f"the native core differs from Python: {differences[0]!r}"
