"""Finishes the merges of threads that an append has left to maintenance.

A batch of mail in arbitrary order can merge more threads than one log entry may move. Its caller
waits briefly for the rest, so that an import ends with complete threads and builds up no backlog.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from mailraft.internal.v1 import command_pb2
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.maintenance import task_queue
from mailraft.node.replica.shard import Replica
from mailraft.node.services.base import HandlerCall
from mailraft.wire import errors

STEPS_MAX = 20
DEADLINE_SHARE = 0.25  # The share of a call's remaining time that the steps may take.


async def finish(replica: Replica, account_id: str, call: HandlerCall) -> None:
    """Run a limited number of an account's pending merge steps on the leader."""
    if replica.stopped:
        return
    command = task_queue.next_merging_command(replica.view, account_key_prefix(account_id))
    if command is None:
        return
    # The append is committed, so it must not fail. The housekeeper does whatever remains.
    with suppress(TimeoutError, errors.MailraftError):
        async with asyncio.timeout((call.deadline_s - call.node.now_s()) * DEADLINE_SHARE):
            for _ in range(STEPS_MAX):
                async with replica.maintenance_lock:
                    command.time_ms = call.node.stamp_ms()
                    call.node.settle(command)
                    result = await replica.propose(command, deadline_s=call.deadline_s)
                assert isinstance(result.reply, command_pb2.Reply)
                if not result.reply.chore.more:
                    return
