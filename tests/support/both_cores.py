"""Repeat in Python every operation of the native core in this process, and compare the bytes."""

import os
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest

from mailraft.internal.v1 import command_pb2
from mailraft.node.common.interfaces import Rows
from mailraft.node.engine import keys
from mailraft.node.engine.errors import EngineError
from mailraft.node.engine.files.checksum import chain_digest
from mailraft.node.mailstore.machine import MailStateMachine
from mailraft.node.mailstore.messages import threads
from mailraft.node.native import library
from mailraft.node.native.library import core
from mailraft.node.services.mime import derive
from mailraft.node.services.writing import content, native_parts, parts, results

if "MAILRAFT_TEST_CORE" in os.environ:  # `make fuzz-native` supplies a build with sanitizers
    core.load(Path(os.environ["MAILRAFT_TEST_CORE"]), check_build=False)
    assert not core.why_not

needs_core = pytest.mark.skipif(bool(core.why_not), reason=f"no native core: {core.why_not}")
NATIVE_ACTIONS = {"deliver", "append", "modify_keywords", "move_messages"}

_apply, _run = MailStateMachine.apply, native_parts.run


def assert_same(native, python):
    """Assert that two `Applied` results have identical effects, digests and replies."""
    assert tuple(native.effects) == python.effects, set(native.effects) ^ set(python.effects)
    assert chain_digest(b"", native.effects) == chain_digest(b"", python.effects)
    for one, other in zip(native.replies, python.replies, strict=True):
        assert one.SerializeToString() == other.SerializeToString(), (one, other)
    if isinstance(native.effects, Rows):
        accounts = [each for each in python.effects if keys.is_account_record(each.key)]
        assert list(native.effects.of_accounts()) == accounts


def _check_apply(done, machine, view, entry):
    if not machine._native or not done.replies:
        return
    commands = command_pb2.CommandBatch.FromString(entry.payload).commands
    if isinstance(done.effects, Rows) or NATIVE_ACTIONS & {
        c.WhichOneof("action") for c in commands
    }:
        assert_same(done, _apply(MailStateMachine(native=False), view, entry))


def _check_derive(begun, _core, raw):
    right, made = derive.derive(raw), derive.completed(begun, raw)
    assert made.SerializeToString() == right.SerializeToString(), (made, right)
    if derive.is_complete(begun):
        assert begun.derived == right.SerializeToString()
        assert list(map(threads.key_of, begun.thread_ids)) == threads.keys_of(right)


def _check_results(made, _core, reply):
    answers = command_pb2.DeliverReply.FromString(reply).recipients
    for result, answer in zip(made.results, answers, strict=True):
        right = results.accepted(answer.message, answer.state).SerializeToString()
        assert result == (b"" if answer.HasField("refusal") else right)


class _UnlimitedTimeSlice:
    """A time slice that never expires, so that the comparison runs without interruption."""

    async def give_way(self):
        """Return without yielding to the event loop."""


def _said(part):
    return (
        part.replica.group,
        part.command.SerializeToString(),
        part.packed,
        [*map(id, part.results)],
    )


async def _check_parts(made, asked, call):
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
    at_once = SimpleNamespace(node=node, step=_UnlimitedTimeSlice())
    right = [
        each for mail in asked for each in await parts.parts_of(mail, content.Budget(), at_once)
    ]
    assert [*map(_said, made)] == [*map(_said, right)]


@contextmanager
def compared():
    """Compare the native core with Python while the block runs.

    A difference is raised immediately and again on exit, because a node may have caught the first
    exception.
    """
    differences = []

    def checked(function, check):
        def call(*arguments):
            made = function(*arguments)
            try:
                if made is not None and not core.why_not:
                    check(made, *arguments)
            except EngineError:  # the test has closed or damaged the store
                raise
            except Exception as error:
                differences.append(error)
                raise
            return made

        return call

    async def run(request, asked, first, budget, call):
        count, made = await _run(request, asked, first, budget, call)
        try:
            if made is not None:
                await _check_parts(made, asked[first : first + count], call)
        except Exception as error:
            differences.append(error)
            raise
        return count, made

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(native_parts, "run", run)
        patch.setattr(library.log, "error", differences.append)
        for owner, name, check in (
            (MailStateMachine, "apply", _check_apply),
            (library.Core, "derive", _check_derive),
            (library.Core, "results", _check_results),
        ):
            patch.setattr(owner, name, checked(getattr(owner, name), check))
        yield
    assert not differences, f"the native core differs from Python: {differences[0]!r}"
