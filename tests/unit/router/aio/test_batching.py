"""Concurrent deliveries and small calls share few RPCs, and each caller gets its own result."""

from __future__ import annotations

import asyncio
import math
import time
import uuid
from collections.abc import Sequence
from contextlib import closing
from typing import Any

import pytest
from google.protobuf.message import Message
from tests.unit.router.fakes import (
    fake_cluster,
    find_method,
    make_delivery,
    open_dispatcher,
)

from mailraft.client import AsyncClient, Receipt, Recipient
from mailraft.router.aio import batching
from mailraft.router.aio.batching import BatchQueue
from mailraft.router.aio.dispatch import Dispatcher
from mailraft.router.core import balancer
from mailraft.router.core.failures import AttemptTimeoutError
from mailraft.v1 import (
    batch_pb2,
    common_pb2,
    delivery_pb2,
    error_pb2,
    message_service_pb2,
)
from mailraft.wire import errors, limits, tokens
from one_node import OneNode
from site_builder import serve_router
from virtual_time import in_virtual_time
from waiting import wait_for_calls, wait_until

MESSAGE = b"Subject: hello\r\n\r\nbody"


def deadline_in(seconds: float) -> float:
    """Return the deadline that is `seconds` from now on the event loop's clock."""
    return asyncio.get_running_loop().time() + seconds


async def test_128_concurrent_deliveries_use_few_calls() -> None:
    """128 concurrent deliveries take at most four calls, and each gets its own message id."""
    async with fake_cluster(shards=1) as cluster, open_dispatcher(cluster) as dispatcher:
        deliveries = [make_delivery(f"user{index}") for index in range(128)]
        results = await asyncio.gather(*map(dispatcher.deliver, deliveries))
        assert len({result.recipients[0].message_id for result in results}) == 128
        assert cluster.count_calls("DeliverMessages") <= 4
        for delivery, result in zip(deliveries, results, strict=True):
            key = (delivery.request_id, delivery.recipients[0].account_id)
            assert cluster.delivered[key] == result.recipients[0].message_id


async def test_an_idle_queue_sends_immediately() -> None:
    """Sequential deliveries are not held back for batching, so each one is a separate call."""
    async with fake_cluster(shards=1) as cluster, open_dispatcher(cluster) as dispatcher:
        for _ in range(3):
            await dispatcher.deliver(make_delivery("user1"))
        assert cluster.count_calls("DeliverMessages") == 3


async def test_items_queued_during_two_calls_form_the_next_batch(monkeypatch) -> None:
    """At most two calls are in flight, and the third call carries all items queued meanwhile."""
    monkeypatch.setattr(batching, "BLOCKING_MAX_S", math.inf)
    async with fake_cluster(nodes=1, shards=1) as cluster, open_dispatcher(cluster) as dispatcher:
        node, gate = cluster.nodes[1], asyncio.Event()

        async def wait(_: Any) -> None:
            await gate.wait()

        node.hooks["DeliverMessages"] = wait
        sent = []
        for index in range(8):
            sent.append(asyncio.create_task(dispatcher.deliver(make_delivery(f"user{index}"))))
            await wait_for_calls(BatchQueue, "put")
        await wait_until(lambda: node.calls["DeliverMessages"] >= 2)
        assert node.most_in_flight == 2
        gate.set()
        await asyncio.gather(*sent)
        assert node.deliveries_per_call == [1, 1, 6]


@in_virtual_time
async def test_a_smaller_batch_waits_for_the_call_in_flight() -> None:
    """A second call starts only when it has as many items as the call in flight.

    The follow-up requests of the first callers then join the items that were waiting.
    """
    batches: list[list[int]] = []
    gate = asyncio.Event()

    async def send(items: Sequence[int], _: float) -> Sequence[int]:
        batches.append(list(items))
        await gate.wait()
        return items

    queue = BatchQueue[int, int](send)

    async def submit_all(*items: int) -> None:
        for item in items:
            assert await queue.submit(item, 1, deadline_in(5)) == item

    tasks = [asyncio.create_task(submit_all(*items)) for items in ((1, 11), (2, 12))]
    await asyncio.sleep(0.01)
    for item in (3, 4, 5):
        tasks.append(asyncio.create_task(submit_all(item)))
        await asyncio.sleep(0.01)
    assert batches == [[1, 2], [3, 4]]
    gate.set()
    await asyncio.gather(*tasks)
    assert batches == [[1, 2], [3, 4], [5, 11, 12]]


@in_virtual_time
async def test_a_batch_is_bounded_in_bytes_and_in_number() -> None:
    """A batch holds at most about 1 MiB and 256 items, but always at least one item."""
    batches: list[int] = []

    async def send(items: Sequence[int], _: float) -> Sequence[int]:
        batches.append(len(items))
        await asyncio.sleep(0.01)
        return items

    queue = BatchQueue[int, int](send)
    big = (queue.submit(index, 400_000, deadline_in(5)) for index in range(6))
    assert await asyncio.gather(*big) == [0, 1, 2, 3, 4, 5]
    assert batches == [2, 2, 2]
    batches.clear()
    assert await queue.submit(7, 3_000_000, deadline_in(5)) == 7
    assert batches == [1]
    batches.clear()
    await asyncio.gather(*(queue.submit(index, 1, deadline_in(5)) for index in range(300)))
    assert batches == [256, 44]


async def test_a_batch_queue_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Items beyond the queue limit get OVERLOADED, and the queued items still succeed."""
    monkeypatch.setattr("mailraft.router.aio.batching.WAITING_ITEMS_MAX", 10)

    async def send(items: Sequence[int], _: float) -> Sequence[int]:
        return items

    queue = BatchQueue[int, int](send)
    outcomes = await asyncio.gather(
        *(queue.submit(index, 1, deadline_in(5)) for index in range(15)), return_exceptions=True
    )
    assert outcomes[:10] == list(range(10))
    assert all(isinstance(outcome, errors.OverloadedError) for outcome in outcomes[10:])


async def test_a_failed_call_fails_its_own_batch_only() -> None:
    """Each caller in a failed batch gets its own exception object, and the queue keeps working."""
    failing = True

    async def send(items: Sequence[int], _: float) -> Sequence[int]:
        if failing:
            raise errors.ShuttingDownError("x")
        return items

    queue = BatchQueue[int, int](send)
    outcomes = await asyncio.gather(
        *(queue.submit(index, 1, deadline_in(5)) for index in range(3)), return_exceptions=True
    )
    assert len({id(outcome) for outcome in outcomes}) == 3
    assert all(isinstance(outcome, errors.ShuttingDownError) for outcome in outcomes)
    failing = False
    assert await queue.submit(1, 1, deadline_in(5)) == 1
    assert queue.idle


async def test_a_batch_rejected_for_one_item_is_resent_without_it() -> None:
    """If one item causes a batch to be rejected, only that item gets the error."""
    sent: list[int] = []

    async def send(items: Sequence[int], _: float) -> Sequence[int]:
        sent.append(len(items))
        if 7 in items:
            raise errors.BadFieldError("item 7 is invalid")
        return items

    queue = BatchQueue[int, int](send)
    outcomes: list[Any] = await asyncio.gather(
        *(queue.submit(index, 1, deadline_in(5)) for index in range(64)), return_exceptions=True
    )
    assert isinstance(outcomes.pop(7), errors.BadFieldError)
    assert outcomes == [index for index in range(64) if index != 7]
    assert sorted(sent) == [1, 1, 2, 2, 4, 4, 8, 8, 16, 16, 32, 32, 64]
    await queue.close()
    assert queue.idle


async def test_a_batch_of_deliveries_stays_within_the_limits_of_a_node() -> None:
    """Batches respect a node's limit on targets, and only an oversized delivery is rejected."""
    async with fake_cluster(nodes=1, shards=1) as cluster, open_dispatcher(cluster) as dispatcher:
        rejections = 0

        async def check(request: delivery_pb2.DeliverMessagesRequest) -> None:
            nonlocal rejections
            requested = [each for delivery in request.deliveries for each in delivery.recipients]
            targets = sum(len(each.targets) for each in requested)
            if (
                targets > limits.TARGETS_PER_CALL_MAX
                or len(requested) > limits.RECIPIENTS_PER_CALL_MAX
            ):
                rejections += 1
                raise errors.BadFieldError("too many targets")

        def to_many(recipients: int) -> delivery_pb2.Delivery:
            delivery = make_delivery(*(f"user{index}" for index in range(recipients)))
            for each in delivery.recipients:
                for number in range(limits.TARGETS_PER_MESSAGE_MAX):
                    each.targets.add(mailbox_id=f"M{number}")
            return delivery

        cluster.nodes[1].hooks["DeliverMessages"] = check
        small = [to_many(1) for _ in range(300)]
        results = await asyncio.gather(*map(dispatcher.deliver, (*small, to_many(256), *small)))
        assert all(each.message_id for result in results for each in result.recipients)
        assert not rejections
        results = await asyncio.gather(*map(dispatcher.deliver, (to_many(257), *small)))
        assert not any(each.message_id for each in results.pop(0).recipients)
        assert all(result.recipients[0].message_id for result in results)
        assert rejections == 1


def test_an_oversized_delivery_does_not_fail_others_at_a_router() -> None:
    """A delivery above the node's limit of 16,384 targets does not fail other callers of the
    router.
    """
    node = OneNode()
    node.set_clock(time.time_ns() // 1_000_000)  # The node's clock must match the request ids.
    mailbox_ids = [
        tokens.format_mailbox_id(number) for number in range(limits.TARGETS_PER_MESSAGE_MAX)
    ]

    async def deliver() -> tuple[list[Receipt], Receipt, Receipt]:
        await node.client.create_account("alice")
        async with (
            serve_router(await node.client.cluster_map()) as router,
            AsyncClient(f"127.0.0.1:{router.port}", insecure=True, direct=False) as one,
            AsyncClient(f"127.0.0.1:{router.port}", insecure=True, direct=False) as other,
        ):
            to_alice = [Recipient("alice", ["INBOX"])]
            large, too_large, *small = await asyncio.gather(
                one.deliver(
                    MESSAGE, [Recipient(f"nobody{each}", mailbox_ids) for each in range(256)]
                ),
                one.deliver(
                    MESSAGE, [Recipient(f"nobody{each}", mailbox_ids) for each in range(257)]
                ),
                *(other.deliver(MESSAGE, to_alice) for _ in range(60)),
            )
        return small, large, too_large

    with closing(node):
        small, large, too_large = node.wait(deliver())
    assert not any(each.failed for each in small)
    assert {type(each) for each in large.failed.values()} == {errors.MailboxNotFoundError}
    assert {type(each) for each in too_large.failed.values()} == {errors.BadFieldError}


@in_virtual_time
async def test_an_item_that_expires_in_the_queue_is_reported_as_not_executed() -> None:
    """An unsent item gets DEADLINE_EXCEEDED, while a sent item gets an unknown outcome."""

    async def send(items: Sequence[int], _: float) -> Sequence[int]:
        await asyncio.sleep(0.5)
        return items

    queue = BatchQueue[int, int](send, calls_max=1, items_max=1)
    outcomes = await asyncio.gather(
        *(queue.submit(index, 1, deadline_in(0.1)) for index in range(2)), return_exceptions=True
    )
    assert isinstance(outcomes[0], errors.UnavailableError)
    assert isinstance(outcomes[1], errors.DeadlineExceededError)


async def test_a_deadline_that_expires_just_before_sending_is_a_timeout() -> None:
    """If the event loop stalls after a batch was formed, its items do not get INTERNAL."""

    async def send(_: Sequence[str], deadline_s: float) -> Sequence[str]:
        assert deadline_s < time.monotonic()
        raise errors.DeadlineExceededError

    queue = BatchQueue[str, str](send, waits_for_replicas=True)
    queued = queue.put("late", 1, deadline_in(0.05), 1)
    asyncio.get_running_loop().call_soon(time.sleep, 0.06)
    with pytest.raises(errors.DeadlineExceededError):
        await queued.future
    await queue.close()


@in_virtual_time
async def test_each_item_ends_at_its_own_deadline() -> None:
    """Items fail in deadline order, not arrival order, although the queue has only one timer."""
    outcomes: list[str] = []
    gate = asyncio.Event()

    async def send(items: Sequence[str], _: float) -> Sequence[str]:
        await gate.wait()
        return items

    queue = BatchQueue[str, str](send)

    async def submit(item: str, seconds: float) -> None:
        try:
            outcomes.append(await queue.submit(item, 1, deadline_in(seconds)))
        except AttemptTimeoutError:
            outcomes.append(f"{item}: too late")

    async with asyncio.TaskGroup() as group:
        for item, seconds in (("last", 0.3), ("patient", 30.0), ("first", 0.05), ("second", 0.15)):
            group.create_task(submit(item, seconds))
        await asyncio.sleep(0.5)
        assert outcomes == ["first: too late", "second: too late", "last: too late"]
        gate.set()
    assert outcomes[3:] == ["patient"]
    await queue.close()


async def test_a_delivery_to_several_shards_is_split_and_joined() -> None:
    """The results of a delivery to several shards come in recipient order, under one request_id."""
    async with fake_cluster(shards=4) as cluster, open_dispatcher(cluster) as dispatcher:
        accounts = [cluster.find_account_in(index % 4, index // 4) for index in range(12)]
        delivery = make_delivery(*accounts)
        result = await dispatcher.deliver(delivery)
        assert len(result.recipients) == 12
        for account, recipient in zip(accounts, result.recipients, strict=True):
            assert recipient.message_id == cluster.delivered[delivery.request_id, account]
        # Shards 0 and 3 have the same leader, so they share one call.
        assert cluster.count_calls("DeliverMessages") == 3


async def test_only_the_recipients_that_failed_are_retried() -> None:
    """A leader change in one shard does not resend the delivery to recipients in other shards."""
    async with fake_cluster(shards=2) as cluster, open_dispatcher(cluster) as dispatcher:
        accounts = [
            cluster.find_account_in(0),
            cluster.find_account_in(1),
            cluster.find_account_in(0, 1),
        ]
        cluster.elect(0, 3)
        seen: list[list[str]] = []

        async def record(request: delivery_pb2.DeliverMessagesRequest) -> None:
            seen.extend(
                [recipient.account_id for recipient in delivery.recipients]
                for delivery in request.deliveries
            )

        for node in cluster.nodes.values():
            node.hooks["DeliverMessages"] = record
        result = await dispatcher.deliver(make_delivery(*accounts))
        assert all(recipient.message_id for recipient in result.recipients)
        assert seen.count([accounts[1]]) == 1


async def test_a_rejected_recipient_keeps_its_own_result() -> None:
    """OVER_QUOTA for one recipient does not affect the other recipients and is not retried."""
    async with fake_cluster(nodes=1, shards=1) as cluster, open_dispatcher(cluster) as dispatcher:

        async def respond(_: Any) -> delivery_pb2.DeliverMessagesResponse:
            results = [
                delivery_pb2.RecipientResult(
                    code=8, reason=error_pb2.ERROR_REASON_OVER_QUOTA, message="full"
                ),
                delivery_pb2.RecipientResult(message_id="M1"),
            ]
            return delivery_pb2.DeliverMessagesResponse(
                results=[delivery_pb2.DeliveryResult(recipients=results)]
            )

        cluster.nodes[1].hooks["DeliverMessages"] = respond
        result = await dispatcher.deliver(make_delivery("full", "roomy"))
        assert result.recipients[0].reason == error_pb2.ERROR_REASON_OVER_QUOTA
        assert result.recipients[1].message_id == "M1"
        assert cluster.count_calls("DeliverMessages") == 1


async def test_deliveries_with_different_ack_levels_are_batched_separately() -> None:
    """Deliveries share a call only if their WriteOptions are equal, because those apply per
    call.
    """
    async with fake_cluster(nodes=1, shards=1) as cluster, open_dispatcher(cluster) as dispatcher:
        levels = [common_pb2.ACK_LEVEL_QUORUM, common_pb2.ACK_LEVEL_ALL] * 4
        await asyncio.gather(
            *(
                dispatcher.deliver(make_delivery(f"u{i}"), common_pb2.WriteOptions(ack=level))
                for i, level in enumerate(levels)
            )
        )
        assert sorted(cluster.nodes[1].deliveries_per_call) == [4, 4]


async def test_small_deliveries_do_not_wait_behind_large_ones() -> None:
    """They would otherwise be sent only after every large one that was queued before them."""
    async with fake_cluster(nodes=1, shards=1) as cluster, open_dispatcher(cluster) as dispatcher:
        deliveries = [make_delivery(f"u{number}") for number in range(8)]
        for each in deliveries[::2]:
            each.content.raw = bytes(600_000)
        await asyncio.gather(*map(dispatcher.deliver, deliveries))
        assert sorted(cluster.nodes[1].deliveries_per_call) == [1, 1, 1, 1, 4]


@pytest.mark.slow
async def test_an_unmet_ack_level_is_reported_before_each_deadline() -> None:
    """Writes that wait for replicas are batched by timeout, so each gets its result in time."""
    async with fake_cluster(nodes=1, shards=1) as cluster, open_dispatcher(cluster) as dispatcher:
        node = cluster.nodes[1]

        batch_sizes: list[int] = []

        async def wait_for_missing_replica(request: Any) -> Any:
            batch_sizes.append(len(getattr(request, "items", None) or request.deliveries))
            # The last recorded deadline is that of this call.
            await asyncio.sleep(node.deadlines_s[-1] * 0.7)
            served = common_pb2.Served(level_met=common_pb2.LEVEL_MET_NO)
            if isinstance(request, batch_pb2.ExecuteRequest):
                results = [batch_pb2.BatchResult() for _ in request.items]
                for each in results:
                    each.modify_keywords.served.CopyFrom(served)
                return batch_pb2.ExecuteResponse(results=results)
            if isinstance(request, delivery_pb2.DeliverMessagesRequest):
                one = delivery_pb2.RecipientResult(message_id="M1", served=served)
                each_result = delivery_pb2.DeliveryResult(recipients=[one])
                return delivery_pb2.DeliverMessagesResponse(
                    results=[each_result] * len(request.deliveries)
                )
            return message_service_pb2.ModifyKeywordsResponse(served=served)

        for name in ("DeliverMessages", "Execute", "ModifyKeywords"):
            node.hooks[name] = wait_for_missing_replica
        options = common_pb2.WriteOptions(ack=common_pb2.ACK_LEVEL_ALL)

        async def deliver(number: int, seconds: float) -> common_pb2.Served:
            result = await dispatcher.deliver(
                make_delivery(f"user{number}"), options, deadline_in(seconds)
            )
            return result.recipients[0].served

        async def change(seconds: float) -> common_pb2.Served:
            response: Any = await _modify_keywords(
                dispatcher, ids=["M1"], ack=options.ack, seconds=seconds
            )
            served: common_pb2.Served = response.served
            return served

        times_s = [4.0] * 6 + [1.0, 1.0] + [2.0] * 4
        outcomes = await asyncio.gather(
            *map(deliver, range(12), times_s, strict=True), *map(change, times_s)
        )
        # A late response would be an error, and each of the three timeouts has its own batch.
        assert [served.level_met for served in outcomes] == [common_pb2.LEVEL_MET_NO] * 24
        assert sorted(batch_sizes) == [2, 2, 4, 4, 6, 6]
        assert node.calls == {"DeliverMessages": 3, "Execute": 3}


async def test_calls_that_wait_for_replicas_do_not_block_the_queue() -> None:
    """Calls that wait for replicas stop counting toward the limit of two calls in flight."""
    sent: asyncio.Queue[int] = asyncio.Queue()
    gate = asyncio.Event()

    async def send(items: Sequence[int], _: float) -> Sequence[int]:
        for item in items:
            sent.put_nowait(item)
        await gate.wait()
        return items

    queue = BatchQueue[int, int](send, items_max=1, waits_for_replicas=True)
    results = asyncio.gather(*(queue.submit(item, 1, deadline_in(30.0)) for item in range(5)))
    async with asyncio.timeout(10.0):
        assert [await sent.get() for _ in range(5)] == [0, 1, 2, 3, 4]
    assert not queue.idle
    gate.set()
    assert await results == [0, 1, 2, 3, 4]
    await queue.close()
    assert queue.idle


async def test_a_hanging_call_stops_blocking_the_next_batch(monkeypatch) -> None:
    """A delivery to a healthy shard completes while calls for another shard on its node hang."""
    monkeypatch.setattr(batching, "BLOCKING_MAX_S", 0)
    async with fake_cluster(nodes=1, shards=2) as cluster, open_dispatcher(cluster) as dispatcher:
        stuck, fine = cluster.find_account_in(0), cluster.find_account_in(1)
        cluster.leaders = {0: 1, 1: 1}

        async def hang(request: delivery_pb2.DeliverMessagesRequest) -> None:
            accounts = [each.recipients[0].account_id for each in request.deliveries]
            if stuck in accounts:
                await asyncio.Event().wait()

        cluster.nodes[1].hooks["DeliverMessages"] = hang
        hanging = [
            asyncio.create_task(dispatcher.deliver(make_delivery(stuck), None, deadline_in(50)))
            for _ in range(8)
        ]
        await wait_until(lambda: cluster.count_calls("DeliverMessages"))
        result = await dispatcher.deliver(make_delivery(fine))
        assert result.recipients[0].message_id
        assert not any(task.done() for task in hanging)
        for task in hanging:
            task.cancel()
        await asyncio.gather(*hanging, return_exceptions=True)


async def test_a_degraded_shard_does_not_delay_other_shards(monkeypatch) -> None:
    """After an unknown outcome, a shard shares no batch with the other shards of its node."""
    monkeypatch.setattr(balancer, "DEGRADED_S", math.inf)
    async with fake_cluster(nodes=1, shards=2) as cluster, open_dispatcher(cluster) as dispatcher:
        stuck, fine = cluster.find_account_in(0), cluster.find_account_in(1)
        cluster.leaders = {0: 1, 1: 1}
        has_recovered = asyncio.Event()

        async def fail_once(_: Any) -> None:
            del cluster.nodes[1].hooks["DeliverMessages"]
            raise errors.CommitUnknownError("the replicas did not respond")

        async def hang(request: delivery_pb2.DeliverMessagesRequest) -> None:
            accounts = [each.recipients[0].account_id for each in request.deliveries]
            if stuck in accounts:
                await has_recovered.wait()

        cluster.nodes[1].hooks["DeliverMessages"] = fail_once
        await dispatcher.deliver(make_delivery(stuck))
        cluster.nodes[1].hooks["DeliverMessages"] = hang
        # Both start in one iteration of the loop, so a common queue would put them in one batch.
        hanging = asyncio.create_task(dispatcher.deliver(make_delivery(stuck)))
        healthy = asyncio.create_task(dispatcher.deliver(make_delivery(fine)))
        assert (await healthy).recipients[0].message_id
        assert not hanging.done()
        has_recovered.set()
        await hanging
        assert cluster.count_calls("DeliverMessages") == 4


async def test_concurrent_reads_are_batched() -> None:
    """100 concurrent reads of different accounts take few calls, and each gets its own outcome."""
    async with fake_cluster(nodes=1, shards=4) as cluster, open_dispatcher(cluster) as dispatcher:
        cluster.leaders = dict.fromkeys(range(4), 1)

        async def some_fail(request: message_service_pb2.GetMessageRequest) -> None:
            if request.message_id == "M7":
                raise errors.MessageNotFoundError("gone")

        cluster.nodes[1].hooks["GetMessage"] = some_fail
        reads = [
            message_service_pb2.GetMessageRequest(account_id=f"u{i}", message_id=f"M{i}")
            for i in range(100)
        ]
        outcomes: list[Any] = await asyncio.gather(
            *(dispatcher.unary(find_method("GetMessage"), read) for read in reads),
            return_exceptions=True,
        )
        assert isinstance(outcomes.pop(7), errors.MessageNotFoundError)
        assert [each.message.id for each in outcomes] == [f"M{i}" for i in range(100) if i != 7]
        assert cluster.count_calls("Execute") + cluster.count_calls("GetMessage") <= 4
        single = await dispatcher.unary(find_method("GetMessage"), reads[0])
        assert isinstance(single, message_service_pb2.GetMessageResponse)
        assert single.message.id == "M0"
        assert cluster.count_calls("GetMessage") == 1


async def test_a_batch_of_a_caller_is_routed_item_by_item() -> None:
    """Execute routes each item to its own node and returns the outcomes in order."""
    async with fake_cluster(shards=4) as cluster, open_dispatcher(cluster) as dispatcher:
        items = [
            batch_pb2.BatchItem(
                get_message=message_service_pb2.GetMessageRequest(
                    account_id=cluster.find_account_in(0), message_id="M1"
                )
            ),
            batch_pb2.BatchItem(
                deliver_messages=delivery_pb2.DeliverMessagesRequest(
                    deliveries=[make_delivery(cluster.find_account_in(1))]
                )
            ),
            batch_pb2.BatchItem(),
        ]
        response: Any = await dispatcher.unary(
            find_method("Execute"), batch_pb2.ExecuteRequest(items=items)
        )
        assert response.results[0].get_message.message.id == "M1"
        assert response.results[1].deliver_messages.results[0].recipients[0].message_id
        error = errors.from_status(response.results[2].error)
        assert isinstance(error, errors.BadFieldError)


async def test_too_many_deliveries_are_rejected() -> None:
    """A request with more than 256 deliveries is rejected without calling a node."""
    async with fake_cluster() as cluster, open_dispatcher(cluster) as dispatcher:
        request = delivery_pb2.DeliverMessagesRequest(
            deliveries=[make_delivery("u", request_id=uuid.uuid4().bytes)] * 257
        )
        with pytest.raises(errors.BadFieldError):
            await dispatcher.unary(find_method("DeliverMessages"), request)
        assert not cluster.count_calls("DeliverMessages")


async def test_small_mutations_are_batched() -> None:
    """Concurrent keyword changes are batched by acknowledgement level, each with its own outcome.

    A change that selects many UIDs or ids is sent separately.
    """
    async with fake_cluster(nodes=1, shards=4) as cluster, open_dispatcher(cluster) as dispatcher:
        cluster.leaders = dict.fromkeys(range(4), 1)

        async def some_fail(request: message_service_pb2.ModifyKeywordsRequest) -> None:
            if request.messages.ids.ids == ["M7"]:
                raise errors.MessageNotFoundError("gone")

        cluster.nodes[1].hooks["ModifyKeywords"] = some_fail
        outcomes = await asyncio.gather(
            *(_modify_keywords(dispatcher, ids=[f"M{number}"]) for number in range(100)),
            *(
                _modify_keywords(dispatcher, ids=["M1"], ack=common_pb2.ACK_LEVEL_ALL)
                for _ in range(4)
            ),
            return_exceptions=True,
        )
        assert isinstance(outcomes.pop(7), errors.MessageNotFoundError)
        assert not any(isinstance(each, BaseException) for each in outcomes)
        assert cluster.count_calls("ModifyKeywords") == 0
        assert 2 <= cluster.count_calls("Execute") <= 6
        before = cluster.count_calls("Execute")
        await asyncio.gather(
            _modify_keywords(dispatcher, uids=(1, 17)),
            _modify_keywords(dispatcher, uids=(1, 17)),
            _modify_keywords(dispatcher, ids=[f"M{number}" for number in range(17)]),
        )
        assert cluster.count_calls("ModifyKeywords") == 3
        assert cluster.count_calls("Execute") == before


async def _modify_keywords(
    dispatcher: Dispatcher,
    *,
    ids: list[str] | None = None,
    uids: tuple[int, int] | None = None,
    ack: common_pb2.AckLevel.ValueType = common_pb2.ACK_LEVEL_QUORUM,
    seconds: float = 10.0,
) -> Message:
    request = message_service_pb2.ModifyKeywordsRequest(
        account_id="u1",
        request_id=uuid.uuid4().bytes,
        write_options=common_pb2.WriteOptions(ack=ack),
        add=["$seen"],
    )
    if ids is not None:
        request.messages.ids.ids.extend(ids)
    if uids is not None:
        request.messages.uid_set.ranges.extend(uids)
    return await dispatcher.unary(find_method("ModifyKeywords"), request, deadline_in(seconds))
