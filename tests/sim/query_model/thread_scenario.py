"""Adds the calls on whole threads, and a grantee of some mailboxes, to the scenario.

The grantee's model is computed from its readable messages alone. A response that agrees with it
therefore does not depend on the other mailboxes.
"""

from __future__ import annotations

from collections import defaultdict
from copy import copy
from dataclasses import dataclass

from tests.sim.query_model import inputs
from tests.sim.query_model.model import AccountModel, list_mailbox_ids
from tests.sim.query_model.scenario import CURRENT, QueryScenario

from mailraft.client import errors
from mailraft.v1 import common_pb2, query_pb2
from mailraft.wire.tokens import parse_message_id
from shared_account import make_grant, make_principal

TRASH = common_pb2.MAILBOX_ROLE_TRASH
AS_GRANTEE = common_pb2.ReadOptions(consistency=CURRENT.consistency, principal=make_principal())
GRANTEE_LISTS = 5


@dataclass
class GranteeList:
    """A list that the grantee has read."""

    query: query_pb2.MessageQuery
    state: str
    rows: list
    step: int  # The position in the history at which it was read.


class GranteeModel(AccountModel):
    """The readable part of an account, in which a thread is named after its first message."""

    def resolve_thread(self, object_id):
        first_id = "M" + object_id.removeprefix("T")
        return next((each.thread_id for each in self.messages if each.id == first_id), object_id)


class ThreadScenario(QueryScenario):
    """Tests an account of which Bob can read and change a varying set of mailboxes."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._grantee = self.client.for_principal(make_principal())
        self._granted = set()
        self._history = []  # The grantee's model after each step.
        self._grantee_lists = []
        self._synchronized_state = ""
        self._undelete_step = -1
        self._stored_ids = set()
        self._former_thread_ids = {}  # The first thread ID of each message.

    async def _step(self):
        before = {each.id for each in self.model.messages}
        await super()._step()
        if ({each.id for each in self.model.messages} - before) & self._stored_ids:
            self._undelete_step = len(self._history)
        self._stored_ids |= before
        await self._check_open(self.client, self.model)
        await self._check_former_id()
        model = restrict(self.model, self._granted)
        self._history.append(model)
        if not model.mailboxes:
            self._synchronized_state = ""
            return
        await self._check_open(self._grantee, model)
        await self._check_grantee_changes(model)
        for each in await self._grantee.list_mailboxes(self.account, thread_counts=True):
            assert (each.total_threads, each.unread_threads) == model.count_threads(each.id), each
        await self._check_grantee_lists(model)

    def _choose_write(self):
        choice = self.rng.random()
        if choice < 0.06 or self._granted.isdisjoint(self.model.mailboxes):
            mailbox = self.rng.choice(list(self.model.mailboxes))
            self._granted ^= {mailbox}
            grant = make_grant(mailbox, "lrswite" if mailbox in self._granted else "")
            return self.client.set_rights(self.account, [grant])
        if choice < 0.14 and self.model.messages:
            return self._change_thread(self.client, self.model)
        if choice < 0.22 and self._history and self._history[-1].messages:
            return self._change_thread(self._grantee, self._history[-1])
        return _allow_refused_undelete(super()._choose_write())

    def _choose_thread(self, model):
        return common_pb2.ThreadSelector(
            thread_id=self.rng.choice(model.messages).thread_id,
            trash=self.rng.choice(common_pb2.TrashFilter.values()),
        )

    async def _change_thread(self, client, model):
        selector = self._choose_thread(model)
        self.counts["thread writes"] += 1
        if self.rng.random() < 0.5:
            edit = {self.rng.choice(("add", "remove")): [self.rng.choice(inputs.KEYWORDS)]}
            changed = (await client.modify_keywords(self.account, selector, **edit)).changed
            expected = _select(model, selector)
        else:
            target = self.rng.choice(list(model.mailboxes))
            changed = (await client.move_messages(self.account, selector, target)).moved
            trash = {model.find_role(TRASH)}
            sources = (set(model.mailboxes) - trash, trash, set(model.mailboxes))[selector.trash]
            members = model.threads[selector.thread_id]
            expected = [each for each in members if list_mailbox_ids(each) & sources - {target}]
        assert [each.message_id for each in changed] == [each.id for each in expected], selector

    async def _check_open(self, client, model):
        if not model.messages:
            return
        selector = self._choose_thread(model)
        expected = sorted(_select(model, selector), key=lambda each: each.internal_time_ms)
        newest_first = self.rng.random() < 0.5
        if newest_first:
            expected.reverse()
        options = {"trash": selector.trash, "newest_first": newest_first, "page_size": 3}
        page = await client.get_display_thread(self.account, selector.thread_id, **options)
        assert page.total_messages == len(expected), selector
        found = list(page.messages)
        if token := page.next_page_token:
            page = await client.get_display_thread(
                self.account, selector.thread_id, page_token=token, **options
            )
            found += page.messages
        assert [each.message for each in found if not each.error] == expected[:6], selector
        [thread] = await client.get_threads(self.account, [selector.thread_id])
        assert set(thread.message_ids) == {each.id for each in model.threads[selector.thread_id]}
        self.counts["opened threads"] += 1

    async def _check_former_id(self):
        former = self._former_thread_ids
        merged = [
            each
            for each in self.model.messages
            if former.setdefault(each.id, each.thread_id) not in self.model.threads
        ]
        if merged:
            message = self.rng.choice(merged)
            [thread] = await self.client.get_threads(self.account, [former[message.id]])
            assert thread.merged_into_id == message.thread_id, message
            self.counts["merged IDs"] += 1

    async def _check_grantee_changes(self, model):
        """Check that ListChanges names exactly the readable messages that the last step changed."""
        since = self._synchronized_state
        page = await self._grantee.query_messages(self.account, None, limit=0)
        self._synchronized_state = page.state
        if not since:
            return
        old = self._history[-2]
        try:
            response = await self._grantee.list_changes(self.account, since, page_size=1000)
        except errors.StateTooOldError:
            assert old.mailboxes.keys() != model.mailboxes.keys()
            return
        assert old.mailboxes.keys() == model.mailboxes.keys()
        before = _describe_messages(old)
        after = _describe_messages(model)
        changed = {each for each in before | after if before.get(each) != after.get(each)}
        changed |= {key for key, each in model.mailboxes.items() if each != old.mailboxes[key]}
        created = {key for each in response.changes for key in each.created}
        updated = {key for each in response.changes for key in each.updated}
        destroyed = {key for each in response.changes for key in each.destroyed}
        assert created | updated | destroyed == changed, response
        assert destroyed == before.keys() - after.keys(), response
        assert created >= after.keys() - before.keys(), response

    async def _check_grantee_lists(self, model):
        lists = self._grantee_lists
        while len(lists) >= GRANTEE_LISTS:
            opened = lists.pop(self.rng.randrange(len(lists)))
            await self._check_grantee_update(opened, model)
            if self.rng.random() < 0.7:
                await self._open_grantee_list(opened.query, model)
        await self._open_grantee_list(inputs.make_query(self.rng, model), model)

    async def _open_grantee_list(self, query, model):
        request = query_pb2.QueryMessagesRequest(
            account_id=self.account, read_options=AS_GRANTEE, query=query, limit=1000
        )
        response = await self._call("QueryMessages", request)
        expected = _list_grantee_rows(model, query)
        if expected is None:
            assert response == "MAILBOX_NOT_FOUND", (request, response)
            return
        assert not isinstance(response, str), (request, response)
        assert list(response.rows) == expected, request
        self.counts["grantee pages"] += 1
        if "modseq_min" not in str(query):
            step = len(self._history) - 1
            self._grantee_lists.append(GranteeList(query, response.state, expected, step))

    async def _check_grantee_update(self, opened, model):
        request = query_pb2.ListQueryChangesRequest(
            account_id=self.account,
            read_options=AS_GRANTEE,
            query=opened.query,
            since_state=opened.state,
        )
        response = await self._call("ListQueryChanges", request)
        expected = _list_grantee_rows(model, opened.query)
        history = self._history[opened.step :]
        if expected is None:
            assert response == "MAILBOX_NOT_FOUND", (request, response)
        elif history[0].mailboxes.keys() != model.mailboxes.keys():
            assert response == "STATE_TOO_OLD", (request, response)
        elif response == "STATE_TOO_OLD":
            # An undelete removes the record that tells from which mailboxes a message was expunged.
            assert opened.query.mailbox_role == TRASH or self._undelete_step > opened.step, request
            self.counts["grantee resynchronizations"] += 1
        else:
            assert not isinstance(response, str), (request, response)
            rows = [each for each in opened.rows if each.message.id not in response.removed_ids]
            for each in response.added:
                rows.insert(each.position, each)
            assert _describe_rows(rows) == _describe_rows(expected), request
            if all(each.mailboxes.keys() == model.mailboxes.keys() for each in history):
                readable = {message.id for each in history for message in each.messages}
                assert readable.issuperset(response.removed_ids), request
            if history[0].mailboxes == model.mailboxes:
                assert (response.removed_ids, response.added) == ([], []), request
            self.counts["grantee list changes"] += 1


def restrict(account, granted):
    """Return the model of an account that has only the granted mailboxes and their messages."""
    model = GranteeModel()
    model.text_matches = account.text_matches
    model.mailboxes = {key: copy(each) for key, each in account.mailboxes.items() if key in granted}
    for each in model.mailboxes.values():
        each.ClearField("total_threads")
        each.ClearField("unread_threads")
    model.messages = [copy(each) for each in account.messages if list_mailbox_ids(each) & granted]
    groups = []  # Each group is a set of Message-IDs, and the messages that mention them.
    for message in model.messages:
        memberships = [each for each in message.memberships if each.mailbox_id in granted]
        message.ClearField("memberships")
        message.ClearField("original_thread_id")
        message.memberships.extend(memberships)
        names = {message.derived.envelope.message_id, *message.derived.references}
        linked = [each for each in groups if each[0] & names]
        groups = [each for each in groups if not each[0] & names]
        members = [message, *(member for each in linked for member in each[1])]
        groups.append((names.union(*(each[0] for each in linked)), members))
    model.threads = defaultdict(list)
    for _, members in groups:
        members.sort(key=lambda each: parse_message_id(each.id))
        for each in members:
            each.thread_id = "T" + members[0].id.removeprefix("M")
        model.threads[members[0].thread_id] = members
    return model


async def _allow_refused_undelete(write):
    """Await a write. An undelete refuses to put the mail of a deleted mailbox in a shared INBOX."""
    try:
        await write
    except errors.BadFieldError as error:
        if "the INBOX is shared" not in error.message:
            raise


def _select(model, selector):
    members = model.threads[selector.thread_id]
    trash = model.find_role(TRASH)
    if selector.trash == common_pb2.TRASH_FILTER_ONLY:
        return [each for each in members if trash in list_mailbox_ids(each)]
    if selector.trash == common_pb2.TRASH_FILTER_INCLUDE:
        return members
    return [each for each in members if list_mailbox_ids(each) != {trash}] or members


def _list_grantee_rows(model, query):
    pending = [query.filter]
    while pending:
        node = pending.pop()
        pending += [*node.all_of.filters, *node.any_of.filters, *node.none_of.filters]
        if {node.in_mailbox_id, node.uid_set.mailbox_id} - {"", *model.mailboxes}:
            return None
    rows = model.list_rows(query)
    if rows and not query.collapse_threads:
        for each in rows:
            each.message.ClearField("thread_id")
    return rows


def _describe_messages(model):
    return {each.id: (list(each.keywords), list(each.memberships)) for each in model.messages}


def _describe_rows(rows):
    """Return rows without Message.modseq, which also counts changes in hidden mailboxes."""
    described = [copy(each) for each in rows]
    for each in described:
        each.ClearField("position")
        each.message.ClearField("modseq")
    return described
