"""Turns the thread selector of a write into the numbers of at most 1,000 messages.

The leader does this before it proposes the command, because the threads of a delegate exist only in
the query index. The fingerprint covers the selector instead of the numbers, and the reply records
where to resume, so a retry receives the first response however the thread has changed. For the same
reason, an unknown thread or a missing right is left to the state machine.

A long thread is processed from its newest message to its oldest, so later steps leave new mail
alone.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from dataclasses import replace
from functools import partial

from mailraft.internal.v1 import command_pb2
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.queries import queries
from mailraft.node.mailstore.rights.delegate import Delegate
from mailraft.node.query_index.arrays import Rows
from mailraft.node.query_index.partial_index import PartialIndex
from mailraft.node.query_index.steps import Steps
from mailraft.node.query_index.threads import find_role, find_trash
from mailraft.node.services import convert, read_levels, stale_routes
from mailraft.node.services.base import HandlerCall
from mailraft.node.services.reading import thread_members
from mailraft.node.services.reading.query_runner import QueryRunner, QueryTurn
from mailraft.node.services.rights import grantees
from mailraft.node.services.writing import mutations
from mailraft.v1 import common_pb2
from mailraft.v1 import message_service_pb2 as pb
from mailraft.wire import errors, feature_levels, limits, tokens

# Filing a thread takes neither the user's own mail nor spam out of its mailbox.
_STAYING_ROLES = (
    common_pb2.MAILBOX_ROLE_SENT,
    common_pb2.MAILBOX_ROLE_DRAFTS,
    common_pb2.MAILBOX_ROLE_SCHEDULED,
    common_pb2.MAILBOX_ROLE_JUNK,
)


async def resolve[Action: (command_pb2.ModifyKeywords, command_pb2.MoveMessages)](
    runner: QueryRunner,
    request: pb.ModifyKeywordsRequest | pb.MoveMessagesRequest,
    action: Action,
    select: Callable[[common_pb2.ThreadSelector, Action, QueryTurn], Steps[Action]],
    call: HandlerCall,
) -> Action:
    """Return a copy of an action with the messages of the request's thread that `select` adds."""
    feature_levels.require(feature_levels.THREAD_WRITES, call.node.cluster.feature_level)
    account_id = request.account_id
    if grantee_ids := grantees.list_writer_ids(request.write_options, account_id):
        prefix = account_key_prefix(account_id)
        call = replace(call, authorize_read=lambda view: Delegate.load(view, prefix, grantee_ids))
    replica = mutations.require_leader(account_id, call)
    with stale_routes.owning(replica, account_id, call):
        # A new leader may not have applied all acknowledged messages of the thread yet.
        point = await replica.read(common_pb2.CONSISTENCY_LINEARIZABLE, deadline_s=call.deadline_s)
        account = queries.get_account(point.view, account_id)
        delegate = None if call.authorize_read is None else call.authorize_read(point.view)
        if delegate is not None and not delegate.reads_anything:
            return action
        state = convert.to_state_token(account)
        served = read_levels.make_served(replica, point, call)
        snapshot = read_levels.AccountReadView(
            replica, point.view, state, served, account, delegate
        )
        read = partial(select, request.messages.thread, copy(action))
        return await runner.read_table(account_id, snapshot, read, call)


def select_for_keywords(
    selector: common_pb2.ThreadSelector, action: command_pb2.ModifyKeywords, turn: QueryTurn
) -> Steps[command_pb2.ModifyKeywords]:
    """Add the messages that GetDisplayThread would return to a change of keywords."""
    rows = yield from thread_members.find(turn, thread_members.resolve(turn, selector.thread_id))
    trash = find_trash(turn.account)
    rows = thread_members.filter_trash(turn.index.table, rows, trash, selector.trash)
    _add_next_step(selector, rows, turn, action.messages)
    return action


def select_for_move(
    selector: common_pb2.ThreadSelector, action: command_pb2.MoveMessages, turn: QueryTurn
) -> Steps[command_pb2.MoveMessages]:
    """Add the messages of a thread to a move, and the mailboxes that they leave."""
    table = turn.index.table
    rows = yield from thread_members.find(turn, thread_members.resolve(turn, selector.thread_id))
    target = action.target.mailbox or find_role(turn.account, action.target.role)
    if action.source:
        sources = {action.source}
    else:
        sources = _choose_sources(selector, rows, turn) - {target}
        action.thread_sources.extend(sorted(sources))
    rows = rows[table.map_labels(rows, lambda each: not sources.isdisjoint(each.mailboxes))]
    _add_next_step(selector, rows, turn, action.messages)
    is_hidden = isinstance(turn.index, PartialIndex) and target not in turn.index.mailboxes
    if is_hidden and action.messages.resume_message:
        # The first step could hide the messages that connect the rest of the delegate's thread.
        raise errors.LimitReachedError(
            "the thread is too long to be moved to a mailbox that the principal cannot read; "
            "select its messages by id",
            metadata={"limit": "messages", "max": str(limits.MESSAGES_PER_COMMAND_MAX)},
        )
    return action


def _choose_sources(selector: common_pb2.ThreadSelector, rows: Rows, turn: QueryTurn) -> set[int]:
    """Return the mailboxes that a thread leaves if the request names none."""
    table = turn.index.table
    labels = [table.labels[each] for each in set(table["label"][rows].tolist())]
    mailboxes = {number for each in labels for number in each.mailboxes}
    trash = find_trash(turn.account)
    if selector.trash == common_pb2.TRASH_FILTER_ONLY:
        return mailboxes & {trash}
    if selector.trash != common_pb2.TRASH_FILTER_INCLUDE:
        mailboxes.discard(trash)
    return mailboxes - {find_role(turn.account, each) for each in _STAYING_ROLES}


def _add_next_step(
    selector: common_pb2.ThreadSelector, rows: Rows, turn: QueryTurn, into: command_pb2.Selection
) -> None:
    numbers = turn.index.table["number"][rows]
    if selector.cursor:
        numbers = numbers[numbers <= tokens.parse_message_id(selector.cursor)]
    count = limits.MESSAGES_PER_COMMAND_MAX
    into.messages.extend(numbers[-count:].tolist())
    if len(numbers) > count:
        into.resume_message = int(numbers[-count - 1])
