"""Every call stays correct across a split or a move, whichever cluster map is stale."""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import random
from contextlib import aclosing
from unittest import mock

import grpc
import pytest

from mailraft.accounts import search
from mailraft.accounts.queue import admin, entries
from mailraft.accounts.renaming.account import rename_account
from mailraft.client import Ack, Client, errors
from mailraft.client.ids import request_ids
from mailraft.node.engine import keys
from mailraft.node.replica.shard import Replica
from mailraft.node.services.names.pointers import NamePointers
from mailraft.node.services.names.shard_calls import PointerClient
from mailraft.node.services.reading import blob_source
from mailraft.node.services.writing import uploads
from mailraft.passwords.hashes import hash_password
from mailraft.router.core.methods import METHODS, Route
from mailraft.v1 import common_pb2, error_pb2, feed_pb2, login_pb2, search_pb2
from mailraft.wire.slots import SLOTS
from splitting import MIDDLE, ManualSplit, choose_names
from three_nodes import SHARD, ThreeNodes, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.running_tasks("housekeeper")]

LOW, HIGH = choose_names(12, range(MIDDLE)), choose_names(12, range(MIDDLE, SLOTS))
KEPT, MOVED = LOW[0], HIGH[0]
RAW = b"Subject: hello\r\n\r\nText\r\n"
DEADLINE_S = 60
ACCOUNT_ROUTES = (Route.READ, Route.WRITE, Route.DELIVER, Route.BATCH, Route.UPLOAD, Route.WATCH)


@pytest.fixture
async def nodes(tmp_path):
    """Run three nodes with one shard."""
    cluster = ThreeNodes(tmp_path)
    cluster.map.policy.allow_accepted = True
    async with cluster:
        yield cluster


@pytest.fixture
async def mail(nodes):
    """Yield a client that has created an account on each side of the middle slot."""
    async with nodes.client(reads=None) as client:
        for each in (KEPT, MOVED):
            await client.create_account(each)
        yield client


class CallGate:
    """Holds the calls of some functions until a shard has been split and pruned."""

    def __init__(self, monkeypatch):
        self._monkeypatch, self._opened, self.held = monkeypatch, asyncio.Event(), 0

    def hold(self, owner, name, condition=lambda *_: True):
        original = getattr(owner, name)

        async def call(*arguments, **options):
            if condition(*arguments):
                self.held += 1
                await self._opened.wait()
            return await original(*arguments, **options)

        self._monkeypatch.setattr(owner, name, call)

    async def split_during(self, nodes, *calls):
        """Return the results of calls that were held during a split."""
        tasks = [asyncio.create_task(each) for each in calls]
        await wait_until(lambda: self.held + sum(each.done() for each in tasks) >= len(tasks))
        await ManualSplit(nodes).run()
        self._opened.set()
        return await asyncio.gather(*tasks)


async def build_requests(mail):
    """Return a valid request for each RPC that concerns one account."""
    [result] = (await mail.deliver(RAW, to=[MOVED])).recipients
    inbox, blob_id = await mail.get_mailbox(MOVED, "INBOX"), await mail.upload(MOVED, RAW)
    uids = {"mailbox_id": inbox.id, "uid_validity": inbox.uid_validity}
    read = {
        "account_id": MOVED,
        "read_options": {"consistency": common_pb2.CONSISTENCY_LINEARIZABLE},
    }
    upload = {"size_bytes": len(RAW), "sha256": hashlib.sha256(RAW).digest()}
    delivery = {"content": {"raw": RAW}, "recipients": [{"account_id": MOVED}]}
    by_field = {
        **read,
        **uids,
        "message_id": result.message_id,
        "messages": {"ids": {"ids": [result.message_id]}},
        "ids": {"ids": [result.message_id]},
        "uid_set": {**uids, "ranges": [1, 1]},
        "thread_ids": [(await mail.get_message(MOVED, result.message_id)).thread_id],
        "thread_id": (await mail.get_message(MOVED, result.message_id)).thread_id,
        "since_state": result.state,
        "target": {"mailbox_id": inbox.id},
        "mailbox": {"name": "Work"},
        "part_id": "1",
        "names": ["test/name"],
        "password": "secret",
        "hash": hash_password("secret"),
        "targets": [KEPT],
        "freeze_ms": 1,
        "items": [
            {"get_account": read | {"read_options": {"consistency": common_pb2.CONSISTENCY_LOCAL}}}
        ],
        "deliveries": [{**delivery, "request_id": request_ids.next()}],
        "header": {**upload, "account_id": MOVED, "request_id": request_ids.next()},
        "subscribe": {},
    }
    by_method = {
        "AppendMessages": {"messages": [{"blob_id": blob_id}]},
        "SetRights": {"changes": [{"grant": {"grantee": {"kind": "GRANTEE_KIND_ANYONE"}}}]},
        "ModifyKeywords": {"add": ["$seen"]},
        "MoveMessages": {"source_mailbox_id": inbox.id},
        "UpdateMemberships": {"add": [{"mailbox_id": inbox.id}]},
        "UpdateMailbox": {
            "mailbox": {"id": inbox.id, "name": "A"},
            "update_mask": {"paths": ["name"]},
        },
    }
    requests = []
    for method in (each for each in METHODS.values() if each.route in ACCOUNT_ROUTES):
        values = by_field | by_method.get(method.name, {}) | {"request_id": request_ids.next()}
        fields = values.keys() & set(method.request.DESCRIPTOR.fields_by_name)
        requests.append((method, method.request(**{each: values[each] for each in fields})))
    return requests


async def find_outcome(channel, method, request):
    """Send a request without retries, and return "STALE_ROUTE" or a description of the outcome."""
    stub = getattr(channel, method.kind)(
        method.path, method.request.SerializeToString, method.response.FromString
    )
    call = stub(
        iter([request]) if method.kind.startswith("stream") else request, timeout=DEADLINE_S
    )
    try:
        response = (
            [each async for each in call][-1] if method.kind.endswith("stream") else await call
        )
    except grpc.aio.AioRpcError as failure:
        error = errors.from_rpc_error(failure)
        is_usable = isinstance(error.detail, error_pb2.StaleRoute) and error.detail.epoch
        return error.name if is_usable else repr(error)
    return "STALE_ROUTE" if "STALE_ROUTE" in str(response) else str(response)


def is_client_write(_, proposals):
    """Return whether a call of propose_all is made for a client, and not for maintenance."""
    return proposals[0].command.request_id or proposals[0].command.HasField("read_barrier")


async def test_every_rpc_checks_ownership_after_waiting(nodes, mail, monkeypatch):
    """A call that reached the parent before the split fails with STALE_ROUTE after pruning."""
    requests, gate = await build_requests(mail), CallGate(monkeypatch)
    gate.hold(Replica, "read")
    gate.hold(Replica, "propose_all", is_client_write)
    gate.hold(blob_source, "resolve_blob")
    async with grpc.aio.insecure_channel(nodes.map.nodes[nodes.leader - 1].address) as channel:
        calls = (find_outcome(channel, *each) for each in requests)
        outcomes = zip(requests, await gate.split_during(nodes, *calls), strict=True)
    wrong = {method.name: outcome for (method, _), outcome in outcomes if outcome != "STALE_ROUTE"}
    assert not wrong, str(wrong)


async def test_every_read_survives_the_removal_of_its_replica(nodes, mail, monkeypatch):
    """A read that has begun on a replica either succeeds, or sends its caller to another one."""
    reads = [each for each in await build_requests(mail) if each[0].route is Route.READ]
    text = {"text": {"field": search_pb2.TEXT_FIELD_BODY, "value": "Text"}}
    for method, request in reads:
        if method.name == "SearchMessages":
            request.filter.CopyFrom(search_pb2.MessageFilter(**text))
        elif method.name == "QueryMessages":
            request.query.filter.CopyFrom(search_pb2.MessageFilter(**text))
    node = nodes.running[nodes.leader]
    read, removed, held = Replica.read, asyncio.Event(), []

    async def read_and_wait(replica, *arguments, **options):
        point = await read(replica, *arguments, **options)
        held.append(point)
        await removed.wait()
        return point

    async with grpc.aio.insecure_channel(nodes.map.nodes[nodes.leader - 1].address) as channel:
        before = [await find_outcome(channel, *each) for each in reads]
        monkeypatch.setattr(Replica, "read", read_and_wait)
        tasks = [asyncio.create_task(find_outcome(channel, *each)) for each in reads]
        await wait_until(lambda: len(held) + sum(each.done() for each in tasks) >= len(tasks))
        await node._runtime.run_between_steps(lambda: node._hosting.remove(SHARD))
        removed.set()
        after = await asyncio.gather(*tasks)
    failures = {
        method.name: new.partition("(")[0]
        for (method, _), old, new in zip(reads, before, after, strict=True)
        if "Error(" in new and new != old
    }
    assert {"GetBlob", "SearchMessages"} <= failures.keys()
    assert set(failures.values()) <= {"ShuttingDownError", "ReplicaLaggingError"}, failures


def test_every_rpc_that_reads_a_whole_shard_is_known():
    """A new one must use stale_routes.read_listed_slots, and needs a test in this file."""
    # These ask the gateways that are connected to the nodes, and read no account.
    about_gateways = ("SessionService", "GetDeliveryCapabilities")
    assert {
        each.name
        for each in METHODS.values()
        if each.route in (Route.SHARD, Route.EVERY_SHARD)
        and not any(name in each.path for name in about_gateways)
    } == {
        "ListAccounts",
        "ListAliases",
        "ListDueDocuments",
        "SearchNames",
        "WatchFeedRange",
        "WatchShard",
    }


async def test_calls_in_progress_complete(nodes, mail, monkeypatch):
    """Transfers resume, a write at ACCEPTED is kept, and each recipient gets one message."""
    large, request_id = RAW + random.Random(1).randbytes(1_500_000), request_ids.next()
    both, options = [KEPT, MOVED], {"deadline_s": DEADLINE_S}
    first = await mail.deliver(large, to=both, request_id=request_id)
    assert (await mail.query_messages(MOVED)).total == 1

    async def download():
        return b"".join(
            [each async for each in mail.download(MOVED, first.recipients[1].message_id)]
        )

    gate, parts = CallGate(monkeypatch), itertools.count()
    gate.hold(blob_source, "read_body", lambda *_: next(parts) == 1)
    gate.hold(uploads._UploadStream, "_propose_part", lambda stream: stream._sent_bytes)
    gate.hold(Replica, "accept")
    downloaded, *receipts = await gate.split_during(
        nodes,
        download(),
        mail.deliver(large + b"!", to=both[::-1], **options),
        mail.deliver(RAW, to=both, ack=Ack.ACCEPTED, **options),
    )
    assert downloaded == large
    for each in (*receipts, await mail.deliver(large, to=both, request_id=request_id)):
        each.raise_for_failures()
    for each in both:
        assert (await mail.query_messages(each)).total == 3
        assert (await mail.get_mailbox(each, "INBOX", thread_counts=True)).total_threads == 3


async def test_listings_omit_and_repeat_nothing(nodes, mail):
    """Three splits overlap listings at various positions, and two parents have foreign rows."""
    accounts, aliases = LOW[:6] + HIGH[:6], LOW[6:] + HIGH[6:]
    for account, alias in zip(accounts, aliases, strict=True):
        if account not in (KEPT, MOVED):
            await mail.create_account(account)
        await mail.set_alias(alias, [account])
        ref = entries.EntryRef(account, "", "outgoing", entries.generate_id())
        await mail.write_documents(account, [entries.build_entry(ref, {})])

    def begin_listings(client, size):
        return [
            (accounts, (each.account_id async for each in client.list_accounts(page_size=size))),
            (aliases, (each.name async for each in client.list_aliases(page_size=size))),
            (
                accounts,
                (each.ref.account_id async for each in admin.list_entries(client, ["outgoing"])),
            ),
        ]

    started = [
        (expected, [await anext(listing)], listing)
        for size in (1, 4, 6, 10, 12)
        for expected, listing in begin_listings(mail, size)
    ]
    with Client(nodes.map.nodes[0].address, insecure=True) as blocking:
        await asyncio.to_thread(blocking.get_account, KEPT)
        await ManualSplit(nodes).run()
        for split in (
            ManualSplit(nodes, 1, MIDDLE // 2, 3),
            ManualSplit(nodes, 2, MIDDLE * 3 // 2, 4),
        ):
            await split.begin()
            await split.commit()
            split.publish()
        for expected, names, listing in started:
            assert sorted(names + [each async for each in listing]) == sorted(expected)
        listed = await asyncio.to_thread(list, blocking.list_accounts())
        assert sorted(each.account_id for each in listed) == sorted(accounts)
    due = [
        each.account_id
        for shard in await entries.list_shards(mail)
        async for each in mail.list_due_documents(shard, [entries.PREFIX + "outgoing"])
    ]
    assert sorted(due) == sorted(accounts)


async def read_feed_until(feed, message_id):
    """Return the accounts of the changes of a shard, up to the response that has a message."""
    accounts = set()
    async with aclosing(feed), asyncio.timeout(DEADLINE_S):
        async for response in feed:
            accounts |= {each.account_id for each in response.changes}
            if any(each.id == message_id for each in response.changes):
                break
    return accounts


async def test_watches_miss_no_change(nodes, mail):
    """A watch follows its account, and the feed of a shard ends with a cursor for each side."""
    feed, split = mail.watch_shard(1), ManualSplit(nodes)
    async with aclosing(mail.watch([MOVED])) as watch, nodes.client(reads=None) as stale:
        await asyncio.gather(anext(feed), anext(watch), stale.get_account(KEPT))
        await split.begin()
        await split.commit()
        split.publish()
        kept, moved = (await mail.deliver(RAW, to=[KEPT, MOVED])).recipients
        async with asyncio.timeout(DEADLINE_S):
            assert (await anext(watch)).change.state == moved.state
        with pytest.raises(errors.StateTooOldError) as caught:
            await read_feed_until(feed, kept.message_id)
        await split.finish()
        cursors = caught.value.metadata
        child = stale.watch_shard(int(cursors["child_shard"]), cursors["child_cursor"])
        assert await read_feed_until(child, moved.message_id) == {MOVED}
        parent = stale.watch_shard(1, cursors["cursor"])
        assert await read_feed_until(parent, kept.message_id) == {KEPT}


async def test_a_feed_range_ends_at_a_split(nodes, mail):
    """A later position of the parent would skip changes in the child."""
    request = feed_pb2.WatchFeedRangeRequest(shard=1, last_slot=SLOTS - 1)
    async with aclosing(mail._transport.stream(request, DEADLINE_S)) as pages:
        first = await anext(pages)
        await ManualSplit(nodes).run()
        await mail.deliver(RAW, to=[KEPT])
        async for page in pages:
            assert page == first


async def test_a_rename_continues_across_a_split(nodes, mail, monkeypatch):
    """The two names end up in different shards while the mail is being copied."""
    await mail.deliver(RAW, to=[KEPT])
    gate = CallGate(monkeypatch)
    gate.hold(Replica, "propose_all", lambda _, each: each[0].command.HasField("append"))
    await gate.split_during(nodes, rename_account(mail, KEPT, HIGH[1]))
    assert gate.held
    [message] = (await mail.list_messages(HIGH[1], "INBOX")).messages
    assert await mail.fetch_body(HIGH[1], message.id) == RAW
    assert (await mail.get_alias(KEPT)).targets == [HIGH[1]]


@pytest.mark.parametrize("step", ["scan", "complete"])
async def test_name_pointers_survive_a_split(nodes, mail, monkeypatch, step):
    """A split interrupts a round and the creation of a name, and each pointer has one owner."""
    *existing, new = [each.title() for each in LOW[1:5] + HIGH[1:6]]
    with mock.patch.object(NamePointers, "_store"):
        for each in existing:
            await mail.create_account(each)
            await mail.set_alias(f"to-{each}", [each])
    pointers, gate = nodes.running[1].name_pointers, CallGate(monkeypatch)
    gate.hold(PointerClient, "scan", lambda *_: step == "scan")
    gate.hold(
        PointerClient,
        "write",
        lambda _, __, update, ___: update.completed_round or new in str(update),
    )

    async def run_round():
        with pytest.raises(errors.StaleRouteError):
            await pointers.run_round()
        await pointers.run_round()

    await gate.split_during(nodes, run_round(), mail.create_account(new, deadline_s=DEADLINE_S))
    for each in (*existing, new):
        found = await mail.look_up_name(each.lower())
        assert (found.complete, found.name_spellings) == (True, [each])
    for each in existing:
        found = await mail.look_up_name(each.lower(), holders=login_pb2.HolderQuery())
        assert (found.holders_complete, found.address_spellings) == (True, [f"to-{each}"])
    for shard, foreign in ((1, (MIDDLE, SLOTS)), (2, (0, MIDDLE))):
        _, replica = await ManualSplit(nodes).find_leader(shard)
        assert not list(replica.view.scan(*map(keys.name_pointers, foreign)))


async def test_name_search_follows_a_split(nodes, mail):
    """Each name is found once, with a stale map and while both sides still have foreign rows."""
    for alias in (LOW[1], HIGH[1]):
        await mail.set_alias(alias, [KEPT])
    kinds, expected = (search.USER, search.ALIAS), sorted(LOW[:2] + HIGH[:2])
    assert (await search.search_names(mail, kinds)).items == expected
    split = ManualSplit(nodes)
    await split.begin()
    await split.commit()
    split.publish()
    assert await search.search_names(mail, kinds) == search.NamePage(expected, "", 4)
    await split.finish()
    assert await search.search_names(mail, kinds) == search.NamePage(expected, "", 4)
