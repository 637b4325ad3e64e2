"""Changes an account at random, and compares the responses of plain stubs with the model."""

from __future__ import annotations

import asyncio
import random
from dataclasses import dataclass

import grpc
from tests.sim.query_model import inputs
from tests.sim.query_model.model import AccountModel

from mailraft.client import MailboxRole
from mailraft.v1 import common_pb2, mailbox_pb2, query_pb2, query_pb2_grpc, search_pb2
from plain_stubs import ProcessStubs, decode_rpc_error

OPEN_LISTS = 8
DEADLINE_S = 60
# This level lets every replica answer from its own index.
CURRENT = common_pb2.ReadOptions(consistency=common_pb2.CONSISTENCY_LINEARIZABLE)


@dataclass
class OpenList:
    """A list that a mail application has read, and keeps up to date with ListQueryChanges."""

    query: query_pb2.MessageQuery
    model: AccountModel  # The account when the list was last updated.


class QueryScenario:
    """Tests one existing account, to which nobody else writes, through any of the channels."""

    def __init__(self, client, channels, account, seed, counts):
        self.client, self.channels, self.account, self.counts = client, channels, account, counts
        self.rng, self.model = random.Random(seed), None
        self._lists, self._expunged, self._text_matches, self._number = [], [], {}, 0

    async def run(self, steps):
        self.model = await self._read_model()
        for _ in range(steps):
            await self._step()

    async def _step(self):
        rng, before = self.rng, self.model
        if self._lists:
            self._lists.pop(rng.randrange(len(self._lists)))
        while len(self._lists) < OPEN_LISTS:
            self._lists.append(OpenList(inputs.make_query(rng, before), before))
        # These pages race with the write, and must show exactly the state that they report.
        requests = [self._choose_page(each.query) for each in rng.sample(self._lists, 3)]
        pages = [self._call("QueryMessages", each, rng.random() / 100) for each in requests]
        *responses, _ = await asyncio.gather(*pages, self._choose_write())
        after = self.model = await self._read_model()
        self.counts["writes"] += 1
        for request, response in zip(requests, responses, strict=True):
            if isinstance(response, str):
                assert response in [_expect_page(each, request) for each in (before, after)], (
                    request,
                    response,
                )
            else:
                response.ClearField("served")
                expected = _expect_page(
                    before if response.state == before.state else after, request
                )
                assert response == expected, (request, response, expected)
            self.counts["pages"] += 1
        for each in rng.sample(self._lists, 3):
            await self._check_changes(each)
        await self._check_thread_counts()
        await self._check_search(rng.choice(self._lists).query)

    async def _read_model(self):
        model = await AccountModel.read(self.client, self.account, self._text_matches)
        model.link_threads(self.model)
        return model

    def _call(self, method, request, delay_s=0):
        """Return an awaitable for the response of a random server, or the reason of its error."""
        stub = query_pb2_grpc.QueryServiceStub(self.rng.choice(self.channels))

        async def call():
            await asyncio.sleep(delay_s)
            try:
                return await getattr(stub, method)(request, timeout=DEADLINE_S)
            except grpc.aio.AioRpcError as error:
                return decode_rpc_error(error).reason or error.details()

        return call()

    def _choose_page(self, query):
        rng, rows = self.rng, self.model.list_rows(query) or []
        request = query_pb2.QueryMessagesRequest(
            account_id=self.account,
            read_options=CURRENT,
            query=query,
            limit=rng.choice((None, None, 0, 1, 7, 5000)),
            position=rng.choice((0, rng.randint(-len(rows) - 2, len(rows) + 2))),
            anchor_offset=rng.randint(-9, 9),
        )
        if rows and rng.random() < 0.4:
            message = (
                rng.choice(rows).message if rng.random() < 0.8 else rng.choice(self.model.messages)
            )
            request.anchor = rng.choice((message.id, message.id, message.thread_id))
        return request

    async def _check_changes(self, opened):
        query, old, new = opened.query, opened.model, self.model
        request = query_pb2.ListQueryChangesRequest(
            account_id=self.account, read_options=CURRENT, query=query, since_state=old.state
        )
        response, expected = await self._call("ListQueryChanges", request), new.list_rows(query)
        opened.model = new
        trash = new.mailboxes.get(new.find_role(common_pb2.MAILBOX_ROLE_TRASH))
        if expected is None:
            assert response == "MAILBOX_NOT_FOUND", (request, response)
        elif query.mailbox_role == common_pb2.MAILBOX_ROLE_TRASH and (
            trash.id not in old.mailboxes or trash.etag != old.mailboxes[trash.id].etag
        ):
            assert response == "STATE_TOO_OLD", (request, response)
        else:
            assert not isinstance(response, str), (request, response)
            rows = [
                each for each in old.list_rows(query) if each.message.id not in response.removed_ids
            ]
            for each in response.added:
                assert each.position <= len(rows), request
                rows.insert(each.position, each)
            for position, each in enumerate(rows):
                each.position = position
            assert (rows, response.total, response.state) == (expected, len(expected), new.state), (
                request
            )
        self.counts["list changes"] += 1

    async def _check_thread_counts(self):
        request = mailbox_pb2.ListMailboxesRequest(
            account_id=self.account, read_options=CURRENT, thread_counts=True
        )
        stubs = ProcessStubs(self.rng.choice(self.channels))
        for each in (await stubs.mailboxes.ListMailboxes(request, timeout=DEADLINE_S)).mailboxes:
            assert (each.total_threads, each.unread_threads) == self.model.count_threads(each.id), (
                each
            )
            self.counts["thread counts"] += 1

    async def _check_search(self, query):
        """Check that a search has the same order, whichever of its pages come from the index."""
        if query.mailbox_role or (expected := self.model.list_rows(query)) is None:
            return
        if any(each.keyword for each in query.sort):
            return
        request = search_pb2.SearchMessagesRequest(
            account_id=self.account,
            read_options=CURRENT,
            mailbox_id=query.mailbox_id,
            filter=query.filter if query.HasField("filter") else None,
            sort=query.sort,
            collapse_threads=query.collapse_threads,
            page_size=len(expected) // 3 + 1,
        )
        found, stubs = [], ProcessStubs(self.rng.choice(self.channels))
        while True:
            page = await stubs.messages.SearchMessages(request, timeout=DEADLINE_S)
            found += [each.id for each in page.messages]
            request.page_token = page.next_page_token
            if not request.page_token:
                break
        assert found == [each.message.id for each in expected], request
        self.counts["searches"] += 1

    def _choose_write(self):
        """Return an awaitable that changes the account with one command."""
        rng, client, account, model = self.rng, self.client, self.account, self.model
        mailboxes, self._number = list(model.mailboxes), self._number + 1
        if len(mailboxes) < 5:
            return client.create_mailbox(account, f"folder {rng.getrandbits(48)}")
        if not model.messages or rng.random() < (0.3 if len(model.messages) < 200 else 0.1):
            first, self._number = self._number, self._number + rng.choice((1, 1, 3, 25))
            numbers = range(first, self._number)
            return client.append(
                account, [inputs.make_message(rng, each, mailboxes) for each in numbers]
            )
        count = min(len(model.messages), rng.choice((1, 1, 1, 2, 5, 40)))
        messages = rng.sample(model.messages, count)
        ids, source = [each.id for each in messages], messages[0].memberships[0].mailbox_id
        target, keyword, flag = (
            rng.choice(mailboxes),
            rng.choice(inputs.KEYWORDS),
            rng.random() < 0.5,
        )

        def expunge():
            self._expunged = [*ids, *self._expunged][:100]
            return client.expunge_messages(account, ids)

        def undelete():
            return client.undelete_messages(
                account, sorted(set(rng.choices(self._expunged or ids, k=3)))
            )

        return rng.choice(
            (
                lambda: client.modify_keywords(account, ids, add=[keyword]),
                lambda: client.modify_keywords(account, ids, remove=[keyword]),
                lambda: client.move_messages(account, ids, target, source=source),
                lambda: client.move_messages(account, ids[:1], target, source=source),
                lambda: client.copy_messages(account, ids[:5], target, duplicate=flag),
                lambda: client.update_memberships(account, ids[:1], deleted={source: flag}),
                expunge,
                undelete,
                self._change_mailbox,
            )
        )()

    def _change_mailbox(self):
        mailboxes = self.model.mailboxes.values()
        parents = {each.parent_id for each in mailboxes}
        chosen = self.rng.choice(
            [each for each in mailboxes if each.role != common_pb2.MAILBOX_ROLE_INBOX]
        )
        if not self.model.find_role(common_pb2.MAILBOX_ROLE_TRASH):
            return self.client.update_mailbox(self.account, chosen.id, role=MailboxRole.TRASH)
        if chosen.id in parents or self.rng.random() < 0.6:
            return self.client.update_mailbox(self.account, chosen.id, role=MailboxRole.NONE)
        return self.client.delete_mailbox(self.account, chosen.id, force=True)


def _expect_page(model, request):
    """Return the response that RFC 8620 section 5.5 prescribes, or the reason of its error."""
    rows = model.list_rows(request.query)
    if rows is None:
        return "MAILBOX_NOT_FOUND"
    start = request.position if request.position >= 0 else max(0, len(rows) + request.position)
    if request.anchor:
        anchor = model.resolve_thread(request.anchor)
        found = [each for each in rows if anchor in (each.message.id, each.thread.id)]
        if not found:
            return "MESSAGE_NOT_FOUND"
        start = max(0, found[0].position + request.anchor_offset)
    limit = min(request.limit, 1000) if request.HasField("limit") else 50
    return query_pb2.QueryMessagesResponse(
        state=model.state,
        rows=rows[start : start + limit],
        position=start,
        total=len(rows),
        limit=limit,
    )
