"""Tests of BatchService, ClusterService, health checks and reflection."""

import asyncio
import functools
from collections.abc import Callable, Sequence
from typing import Any

import pytest
from google.protobuf.message import Message
from grpc_health.v1 import health_pb2, health_pb2_grpc
from tests.unit.node.services.test_node import (
    ALICE,
    BOB,
    FIRST_MESSAGE,
    MAIL,
    NODE,
    OTHER_NODE,
    REMOTE_ACCOUNT,
    SHARDS,
    FakeNode,
    FakeShard,
    delivery,
    expect_error,
    item,
    request_id,
    start_fake_node,
)

from mailraft.common import pacing
from mailraft.node.common.interfaces import META_GROUP, get_node_number
from mailraft.node.replica.shard import ReadPoint, Replica
from mailraft.node.services import batch
from mailraft.node.services.base import BoundService, HandlerCall
from mailraft.node.services.register import create_services
from mailraft.node.services.writing import keywords
from mailraft.router.aio import dispatch
from mailraft.v1 import (
    account_pb2,
    batch_pb2,
    blob_pb2,
    cluster_pb2,
    common_pb2,
    delivery_pb2,
    display_pb2,
    login_pb2,
    mailbox_pb2,
    message_service_pb2,
    query_pb2,
)
from mailraft.wire import errors, feature_levels, limits, tokens
from mailraft.wire.server import call_stats
from mailraft.wire.slots import compute_slot

FIRST_ID = tokens.format_message_id(FIRST_MESSAGE)
# ---- Batches -------------------------------------------------------------------------------------


async def test_each_call_of_a_batch_has_its_own_outcome() -> None:
    """A batch returns results in item order, with the same errors as the individual calls."""
    async with start_fake_node() as (_, calls):
        await calls.create(ALICE)
        get = account_pb2.GetAccountRequest
        items = [
            batch_pb2.BatchItem(get_account=get(account_id=ALICE)),
            batch_pb2.BatchItem(get_account=get(account_id=BOB)),
            batch_pb2.BatchItem(get_account=get(account_id=REMOTE_ACCOUNT)),
            batch_pb2.BatchItem(
                deliver_messages=delivery_pb2.DeliverMessagesRequest(
                    deliveries=[delivery(MAIL, ALICE)]
                )
            ),
            batch_pb2.BatchItem(
                move_messages=message_service_pb2.MoveMessagesRequest(account_id=ALICE)
            ),
            batch_pb2.BatchItem(),
        ]
        response = await calls.batch.Execute(batch_pb2.ExecuteRequest(items=items))
        one, two, three, four, five, six = response.results
        assert one.get_account.account.account_id == ALICE
        assert four.deliver_messages.results[0].recipients[0].code == 0
        individual_error = await expect_error(calls.accounts.GetAccount(get(account_id=BOB)))
        assert two.error == individual_error.to_status()
        for result, kind in (
            (three, errors.StaleRouteError),
            (five, errors.BadFieldError),
            (six, errors.BadFieldError),
        ):
            assert isinstance(errors.from_status(result.error), kind)


async def test_every_kind_of_item_has_a_handler() -> None:
    """An empty request of every batch item type gets a validation error, not an internal error."""
    kinds = batch_pb2.BatchItem.DESCRIPTOR.oneofs_by_name["request"].fields
    async with start_fake_node() as (_, calls):
        await calls.create(ALICE)
        items = []
        for kind in kinds:
            each = batch_pb2.BatchItem()
            getattr(each, kind.name).SetInParent()
            items.append(each)
        response = await calls.batch.Execute(batch_pb2.ExecuteRequest(items=items))
        for result in response.results:
            error = errors.from_status(result.error)
            assert isinstance(error, errors.BadFieldError | errors.UnimplementedError), error


async def test_a_full_batch_marks_the_reads_to_retry(monkeypatch: pytest.MonkeyPatch) -> None:
    """Reads that exceed a batch's response limit get REPLY_FULL, and writes still get results."""
    # Make the batch span several loop iterations.
    monkeypatch.setattr(pacing, "TIME_SLICE_S", 0.0)
    noise = bytes(range(256)) * 4_000  # 1,024,000 bytes
    async with start_fake_node() as (_, calls):
        await calls.create(ALICE)
        [[stored]] = await calls.deliver(delivery(noise, ALICE))
        get = blob_pb2.GetBlobRequest(account_id=ALICE, blob_id=stored.blob_id)
        append = delivery_pb2.AppendMessagesRequest(
            account_id=ALICE, request_id=request_id(), messages=[item(MAIL)]
        )
        items = [batch_pb2.BatchItem(get_blob=get) for _ in range(6)]
        items.append(batch_pb2.BatchItem(append_messages=append))
        response = await calls.batch.Execute(batch_pb2.ExecuteRequest(items=items))
        assert response.ByteSize() < limits.RPC_MAX_BYTES
        result_kinds = [each.WhichOneof("result") for each in response.results]
        # Which reads fit depends on the order in which the decompression threads finish.
        assert sorted(result_kinds[:6], key=str) == ["error"] * 3 + ["get_blob"] * 3
        assert result_kinds[6] == "append_messages"
        full = errors.from_status(response.results[result_kinds.index("error")].error)
        assert isinstance(full, errors.ReplyFullError)


@pytest.mark.parametrize(
    "consistency", [common_pb2.CONSISTENCY_LINEARIZABLE, common_pb2.CONSISTENCY_LEASE]
)
async def test_linearizable_reads_of_a_batch_share_a_read_index(
    monkeypatch: pytest.MonkeyPatch, consistency: common_pb2.Consistency.ValueType
) -> None:
    """The reads of a batch that need a read index share one per shard, and also its failure."""
    requested: list[int] = []
    fails = False
    read = Replica.read

    async def counted(replica: Replica, level: Any, **more: Any) -> ReadPoint:
        requested.append(level)
        if fails:
            raise errors.NotLeaderError
        return await read(replica, level, **more)

    monkeypatch.setattr(Replica, "read", counted)
    async with start_fake_node() as (_, calls):
        await calls.create(ALICE)
        options = common_pb2.ReadOptions(consistency=consistency)
        request = batch_pb2.ExecuteRequest()
        for account in (ALICE, BOB, REMOTE_ACCOUNT, ALICE):
            get = account_pb2.GetAccountRequest(account_id=account, read_options=options)
            request.items.add(get_account=get)
        kinds: Any = (None, errors.AccountNotFoundError, errors.StaleRouteError, None)
        shards = len({compute_slot(each) % SHARDS for each in (ALICE, BOB)})
        for fails in (False, True):
            requested.clear()
            found = (await calls.batch.Execute(request)).results
            assert requested == [consistency] * shards
            for each, kind in zip(found, kinds, strict=True):
                refused = fails and kind is not errors.StaleRouteError
                expected = errors.NotLeaderError if refused else kind or type(None)
                response = errors.from_status(each.error) if each.HasField("error") else None
                assert isinstance(response, expected)


async def test_a_waiting_read_does_not_block_the_rest_of_its_batch() -> None:
    """Later reads of a batch run while an earlier read is waiting."""
    ran, last = [], asyncio.Event()

    async def get(request: account_pb2.GetAccountRequest, _: HandlerCall) -> Message:
        if request.account_id == "first":
            await last.wait()
        ran.append(request.account_id)
        if request.account_id == "last":
            last.set()
        return account_pb2.GetAccountResponse(state=request.account_id)

    services = [
        BoundService(each, dict.fromkeys(each.methods_by_name, get))
        for module in (
            account_pb2,
            login_pb2,
            mailbox_pb2,
            message_service_pb2,
            blob_pb2,
            query_pb2,
            display_pb2,
        )
        for each in module.DESCRIPTOR.services_by_name.values()
    ]
    request = batch_pb2.ExecuteRequest()
    names = ["first", "second", "last"]
    for name in names:
        item = request.items.add(get_account=account_pb2.GetAccountRequest(account_id=name))
        item.get_account.read_options.consistency = common_pb2.CONSISTENCY_LOCAL
    no_node: Any = None  # None of these reads needs a node.
    async with asyncio.timeout(5):
        ready = await batch.BatchHandler(services).Execute(request, HandlerCall(no_node, 0.0))
    response = batch_pb2.ExecuteResponse.FromString(ready.SerializeToString())
    assert [each.get_account.state for each in response.results] == names
    assert ran == ["second", "last", "first"]


def flag(
    account: str, message_id: str = FIRST_ID, keyword: str = "a", **options: Any
) -> message_service_pb2.ModifyKeywordsRequest:
    """Return a request that adds a keyword to one message, with the given write options."""
    return message_service_pb2.ModifyKeywordsRequest(
        account_id=account,
        request_id=request_id(),
        messages={"ids": {"ids": [message_id]}},
        add=[keyword],
        write_options=options,
    )


@functools.cache
def get_execute_handler() -> Any:
    """Return the handler of BatchService.Execute, which serves whichever node its call names."""
    node = FakeNode()
    services = create_services(node, node, "0", asyncio.Event())
    return next(each.handlers["Execute"] for each in services if "Execute" in each.handlers)


async def execute(node: FakeNode, *requests: Message, deadline_s: float = 5.0) -> list[Any]:
    """Run keyword changes and GetBlob calls as one batch, and return each response or error."""
    request = batch_pb2.ExecuteRequest()
    for each in requests:
        name = "get_blob" if isinstance(each, blob_pb2.GetBlobRequest) else "modify_keywords"
        request.items.add(**{name: each})
    ready = await get_execute_handler()(request, HandlerCall(node, node.now_s() + deadline_s))
    return [
        errors.from_status(each.error)
        if each.HasField("error")
        else getattr(each, each.WhichOneof("result"))
        for each in batch_pb2.ExecuteResponse.FromString(ready.SerializeToString()).results
    ]


@pytest.mark.parametrize("level", [feature_levels.INCARNATIONS - 1, feature_levels.LEVEL])
async def test_keyword_changes_of_a_batch_have_their_own_outcomes(level: int) -> None:
    """Each keyword change has its own validation, preconditions, level, retry and metrics."""
    async with start_fake_node() as (node, calls):
        created = await calls.create(ALICE)
        await calls.create(BOB)
        await calls.deliver(delivery(MAIL, ALICE, BOB))
        node.cluster.feature_level, node.map.policy.allow_accepted = level, True
        done, reused = flag(ALICE, keyword="done"), flag(ALICE, keyword="other")
        first_response, reused.request_id = (
            await calls.messages.ModifyKeywords(done),
            done.request_id,
        )
        response = message_service_pb2.ModifyKeywordsResponse
        twice, later_incarnation = flag(BOB), tokens.encode_incarnation(0, 999)
        cases = [
            (done, response),
            (flag(ALICE, ack=common_pb2.ACK_LEVEL_ACCEPTED), response),
            (flag(ALICE, ack=common_pb2.ACK_LEVEL_ACCEPTED), response),
            (flag(ALICE, "M9"), response),
            (flag(ALICE, keyword="b a d"), errors.BadFieldError),
            (twice, response),
            (twice, response),
            (reused, errors.RequestIdReusedError),
            (flag(REMOTE_ACCOUNT), errors.StaleRouteError),
            (flag(ALICE, if_in_state=created.state), errors.StateMismatchError),
            (flag(ALICE, keyword="no", incarnation=later_incarnation), errors.AccountNotFoundError),
            (flag(ALICE, incarnation="malformed"), errors.BadFieldError),
            (flag(ALICE, incarnation=created.account.incarnation), response),
            (flag(ALICE, ack=common_pb2.ACK_LEVEL_REPLICAS, replicas=1), response),
            (
                flag(ALICE, ack=common_pb2.ACK_LEVEL_REPLICAS, replicas=2),
                errors.QuorumUnavailableError,
            ),
        ]
        served_call = call_stats.ServedCall("BatchService/Execute")
        call_stats.set_current_call(served_call)
        results = await execute(node, *(request for request, _ in cases))
        assert [*map(type, results)] == [kind for _, kind in cases]
        assert (results[0].state, results[0].changed) == (
            first_response.state,
            first_response.changed,
        )
        assert [each.served.committed for each in results[:4]] == [True, False, False, True]
        assert results[3].not_found_ids == ["M9"]
        assert results[5] == results[6]
        assert results[-2].changed[0].keywords == ["a", "done"]
        assert sum(served_call.items.values()) == len(cases)
        assert served_call.items["modify_keywords", "default", "OK"] == 5


@pytest.mark.parametrize("slice_s", [60.0, -1.0])
async def test_a_batch_needs_no_task_per_item(
    monkeypatch: pytest.MonkeyPatch, slice_s: float
) -> None:
    """Keyword changes in one shard share a log entry, and neither they nor gets start a task."""
    monkeypatch.setattr(pacing, "TIME_SLICE_S", slice_s)
    async with start_fake_node() as (node, calls):
        await calls.create(ALICE)
        await calls.deliver(delivery(MAIL, ALICE))
        tasks: list[object] = []
        entries, get = node.shard_of(ALICE).entries, blob_pb2.GetBlobRequest
        with monkeypatch.context() as patch:
            patch.setattr(asyncio.TaskGroup, "create_task", lambda _, work: tasks.append(work))
            changes = await execute(node, *(flag(ALICE, keyword=f"k{n}") for n in range(100)))
            blobs = await execute(node, *[get(account_id=ALICE, message_id=FIRST_ID)] * 100)
        assert [len(each.changed[0].keywords) for each in changes] == list(range(1, 101))
        assert node.shard_of(ALICE).entries == entries + 1
        assert not tasks
        assert {each.content.raw for each in blobs} == {MAIL}


async def test_a_stalled_shard_does_not_block_the_keyword_changes_of_another() -> None:
    """Only the changes in a stalled shard time out, each with its own request id."""
    async with start_fake_node() as (node, calls):
        await calls.create(BOB)
        await calls.deliver(delivery(MAIL, BOB))
        node.shard_of(ALICE).stalled = True
        requests = [flag(ALICE), flag(ALICE), flag(BOB)]
        *unknown, committed = await execute(node, *requests, deadline_s=0.3)
        assert [each.detail.request_id for each in unknown] == [
            each.request_id for each in requests[:2]
        ]
        assert committed.served.committed


async def test_a_bug_fails_only_its_own_keyword_change(monkeypatch: pytest.MonkeyPatch) -> None:
    """An unexpected exception for one request leaves the other requests of the group alone."""
    real = keywords._build_action
    monkeypatch.setattr(
        keywords, "_build_action", lambda request, rest: {"a": real}[request.add[0]](request, rest)
    )
    async with start_fake_node() as (node, calls):
        await calls.create(ALICE)
        failed, succeeded = await execute(node, flag(ALICE, keyword="bug"), flag(ALICE))
        assert isinstance(failed, errors.InternalError)
        assert succeeded.served.committed


async def test_a_long_batch_yields_and_can_be_cancelled(monkeypatch: pytest.MonkeyPatch) -> None:
    """A batch lets other calls run between its items, and leaves no task when it is cancelled."""
    monkeypatch.setattr(pacing, "TIME_SLICE_S", -1.0)
    node = FakeNode()
    for request in (flag(ALICE), blob_pb2.GetBlobRequest(account_id=ALICE, message_id=FIRST_ID)):
        for iterations in range(1, 8):
            tasks = asyncio.all_tasks()
            running = asyncio.create_task(execute(node, *[request] * limits.BATCH_ITEMS_MAX))
            for _ in range(iterations):
                await asyncio.sleep(0)
            running.cancel()
            with pytest.raises(asyncio.CancelledError):
                await running
            assert asyncio.all_tasks() == tasks
    assert node.shard_of(ALICE).entries == 0


async def test_an_invalid_batch_is_rejected() -> None:
    """A batch with no items, too many items or too many recipients fails with BAD_FIELD."""
    async with start_fake_node() as (_, calls):
        many = delivery_pb2.DeliverMessagesRequest(
            deliveries=[delivery(b"x", *(f"{n}" for n in range(1_000)))] * 4
        )
        for items in (
            [],
            [batch_pb2.BatchItem()] * 257,
            [batch_pb2.BatchItem(deliver_messages=many)] * 2,
        ):
            error = await expect_error(calls.batch.Execute(batch_pb2.ExecuteRequest(items=items)))
            assert isinstance(error, errors.BadFieldError)


# ---- ClusterService ------------------------------------------------------------------------------


async def test_the_cluster_map_includes_leader_hints() -> None:
    """GetClusterMap returns the full map, or only leader hints if the client has its epoch."""
    async with start_fake_node() as (node, calls):
        full_map = (await calls.cluster.GetClusterMap(cluster_pb2.GetClusterMapRequest())).map
        assert [shard.id for shard in full_map.shards] == list(range(SHARDS))
        assert full_map.shards[1].leader.replica_id == node.shards[1].replica.replica
        assert not full_map.shards[2].HasField("leader")
        request = cluster_pb2.GetClusterMapRequest(known_epoch=5)
        hints = (await calls.cluster.GetClusterMap(request)).map
        assert (hints.epoch, len(hints.nodes), len(hints.shards)) == (5, 0, 2)


async def test_the_cluster_map_includes_the_meta_group_leader() -> None:
    """Only a node that has a replica of the meta group reports that group's leader."""
    async with start_fake_node() as (node, calls):
        request = cluster_pb2.GetClusterMapRequest()
        assert not (await calls.cluster.GetClusterMap(request)).map.meta.HasField("leader")
        node.meta_shard = FakeShard(META_GROUP)
        response = (await calls.cluster.GetClusterMap(request)).map.meta.leader
        leader = node.meta_shard.replica.replica
        assert (response.replica_id, response.node_id) == (leader, get_node_number(leader))


async def test_the_map_is_watched() -> None:
    """WatchClusterMap sends the current map, then leader changes, then each new map."""
    async with start_fake_node() as (node, calls):
        stream = calls.cluster.WatchClusterMap(cluster_pb2.WatchClusterMapRequest())
        first = await stream.read()
        assert first.map.epoch == 5
        node.shards[0].follow(OTHER_NODE << 32 | 1)
        second = await stream.read()
        assert [(each.shard, each.node_id) for each in second.leaders] == [(0, OTHER_NODE)]
        assert not second.HasField("map")
        newer = cluster_pb2.ClusterMap()
        newer.CopyFrom(node.map)
        newer.epoch = 6
        node.map = newer
        assert (await stream.read()).map.epoch == 6
        stream.cancel()
        known = calls.cluster.WatchClusterMap(cluster_pb2.WatchClusterMapRequest(known_epoch=6))
        assert not (await known.read()).HasField("map")
        known.cancel()


async def test_accounts_are_located() -> None:
    """Locate returns the shard of an account id and the nodes that have its replicas."""
    async with start_fake_node() as (_, calls):
        for account_id, shard, node in ((ALICE, 0, NODE), (REMOTE_ACCOUNT, 2, OTHER_NODE)):
            request = cluster_pb2.LocateRequest(account_id=account_id)
            response = await calls.cluster.Locate(request)
            assert (response.shard.id, [each.id for each in response.nodes]) == (shard, [node])


async def test_nodes_and_shards_are_listed_from_local_knowledge() -> None:
    """ListNodes and ListShards report what this node knows and leave other fields empty."""
    async with start_fake_node() as (_, calls):
        request: Any = cluster_pb2.ListNodesRequest(page_size=1)
        first = await calls.cluster.ListNodes(request)
        request.page_token = first.next_page_token
        second = await calls.cluster.ListNodes(request)
        assert [each.node.id for each in (*first.nodes, *second.nodes)] == [NODE, OTHER_NODE]
        assert (first.nodes[0].reachable, first.nodes[0].replicas, first.nodes[0].leaders) == (
            True,
            2,
            2,
        )
        assert not second.nodes[0].reachable
        assert not second.next_page_token
        request = cluster_pb2.ListShardsRequest(page_size=2)
        first = await calls.cluster.ListShards(request)
        request.page_token = first.next_page_token
        second = await calls.cluster.ListShards(request)
        assert [each.shard.id for each in (*first.shards, *second.shards)] == [0, 1, 2]
        assert first.shards[0].replicas[0].state == cluster_pb2.REPLICA_STATE_LEADING
        assert first.shards[0].available
        only = cluster_pb2.ListShardsRequest(node_id=OTHER_NODE)
        assert [each.shard.id for each in (await calls.cluster.ListShards(only)).shards] == [2]
        error = await expect_error(calls.cluster.GetShard(cluster_pb2.GetShardRequest(shard=99)))
        assert isinstance(error, errors.ShardNotFoundError)


async def test_capabilities_are_what_is_served() -> None:
    """GetCapabilities reports the allowed levels, their defaults and the request limits."""
    async with start_fake_node() as (node, calls):
        response = await calls.cluster.GetCapabilities(cluster_pb2.GetCapabilitiesRequest())
        assert response.default_consistency in response.consistencies
        assert response.default_ack == common_pb2.ACK_LEVEL_QUORUM
        accepted = common_pb2.ACK_LEVEL_ACCEPTED
        assert set(response.ack_levels) == set(common_pb2.AckLevel.values()) - {0, accepted}
        node.map.policy.allow_accepted = True
        node.map.policy.default_consistency = common_pb2.CONSISTENCY_LOCAL
        response = await calls.cluster.GetCapabilities(cluster_pb2.GetCapabilitiesRequest())
        assert accepted in response.ack_levels
        assert response.default_consistency == common_pb2.CONSISTENCY_LOCAL
        assert response.limits.message_bytes == limits.MESSAGE_MAX_BYTES
        assert response.limits.upload_bytes == limits.UPLOAD_MAX_BYTES
        assert response.cluster_id == "test-cluster"


async def test_health_has_a_name_per_service() -> None:
    """The health service reports each mailraft.v1 service under its full name."""
    async with start_fake_node() as (_, calls):
        stub = health_pb2_grpc.HealthStub(calls.channel)
        for name in ("", "mailraft.v1.MessageService", "mailraft.v1.ClusterService"):
            response = await stub.Check(health_pb2.HealthCheckRequest(service=name))
            assert response.status == health_pb2.HealthCheckResponse.SERVING


async def test_calls_run_concurrently() -> None:
    """A call that waits for its commit does not block a call to another shard."""
    async with start_fake_node() as (node, calls):
        await calls.create(ALICE)
        await calls.create(BOB)
        node.shard_of(ALICE).stalled = True
        slow = asyncio.ensure_future(calls.deliver(delivery(MAIL, ALICE)))
        [[result]] = await calls.deliver(delivery(MAIL, BOB))
        assert result.code == 0
        assert not slow.done()
        node.shard_of(ALICE).stalled = False
        node.shard_of(ALICE).step()
        [[result]] = await slow
        assert result.code == 0


def truncate_like_node(requested: Sequence[tuple[str, bytes]]) -> list[batch_pb2.BatchResult]:
    """Return the given batch results after a node has cut them to the response size limit."""
    items = [
        batch._BatchItem(name, None, "", is_read=name == "get_blob", result=result)
        for name, result in requested
    ]
    batch._truncate_results(items)
    return [batch_pb2.BatchResult.FromString(each.result) for each in items]


def truncate_like_router(requested: Sequence[tuple[str, bytes]]) -> list[batch_pb2.BatchResult]:
    """Return the given batch results after a router has cut them to the response size limit."""
    requests = {
        "get_blob": batch_pb2.BatchItem(get_blob=blob_pb2.GetBlobRequest()),
        "modify_keywords": batch_pb2.BatchItem(
            modify_keywords=message_service_pb2.ModifyKeywordsRequest()
        ),
    }
    items = [requests[name] for name, _ in requested]
    return dispatch.fit_results(
        items, [batch_pb2.BatchResult.FromString(each) for _, each in requested]
    )


@pytest.mark.parametrize("fit", [truncate_like_node, truncate_like_router], ids=["node", "router"])
@pytest.mark.parametrize(
    ("requested", "left"),
    [
        ("read 1, change 1, read 2", "read, change, REPLY_FULL"),
        ("change 2, read 2, change 1", "change, REPLY_FULL, change"),
        ("change 3, read 1, change 2", "change, REPLY_FULL, COMMIT_UNKNOWN"),
        ("read 1, change 1, read 1", "read, change, read"),
    ],
)
def test_an_oversized_response_drops_reads_before_writes(
    fit: Callable[[Sequence[tuple[str, bytes]]], list[batch_pb2.BatchResult]],
    requested: str,
    left: str,
) -> None:
    """An oversized batch response replaces read results first, and write results last.

    The sizes in the parameters are in MiB.
    """
    results = []
    for each in requested.split(", "):
        kind, _, mib = each.partition(" ")
        result = batch_pb2.BatchResult()
        if kind == "read":
            result.get_blob.blob_id = "x" * (int(mib) << 20)
        else:
            result.modify_keywords.state = "x" * (int(mib) << 20)
        results.append((result.WhichOneof("result") or "", result.SerializeToString()))
    names = {"get_blob": "read", "modify_keywords": "change"}
    found = [
        names.get(each.WhichOneof("result") or "") or errors.from_status(each.error).name
        for each in fit(results)
    ]
    assert ", ".join(found) == left
