"""Tests of retries that arrive after the blob they reference has been deleted."""

from __future__ import annotations

from tests.unit.node.services.test_node import (
    ALICE,
    MAIL,
    FakeNode,
    delivery,
    expect_error,
    request_id,
    start_fake_node,
)
from tests.unit.node.test_housekeeper import make_housekeeper

from mailraft.node.mailstore import rules
from mailraft.v1 import common_pb2, delivery_pb2, error_pb2, message_service_pb2
from mailraft.wire import errors

WINDOW_MS = 1_000


async def run_maintenance(node: FakeNode) -> None:
    """Advance the clock by some hours, and run all maintenance that becomes due."""
    for _ in range(2):  # The second round collects bodies whose grace period has ended.
        node.time_ms += rules.PURGE_INTERVAL_MS + rules.BODY_GRACE_MS
        while await make_housekeeper(node, node.time_ms).run_round():
            pass


async def test_a_retry_by_blob_id_succeeds_after_the_blob_is_deleted() -> None:
    """A retry gets its original response after its blob is deleted, but a new request fails."""
    async with start_fake_node() as (node, calls):
        node.map.policy.undelete_window_ms = WINDOW_MS
        await calls.create(ALICE)
        [[stored]] = await calls.deliver(delivery(MAIL, ALICE))
        append = delivery_pb2.AppendMessagesRequest(
            account_id=ALICE,
            request_id=request_id(),
            messages=[delivery_pb2.AppendItem(blob_id=stored.blob_id, keywords=["x"])],
        )
        appended = await calls.messages.AppendMessages(append)
        recipient = delivery_pb2.Recipient(account_id=ALICE, blob_id=stored.blob_id)
        deliver = delivery_pb2.Delivery(request_id=request_id(), recipients=[recipient])
        [[delivered]] = await calls.deliver(deliver)
        ids = [stored.message_id, appended.messages[0].message_id, delivered.message_id]
        await calls.messages.ExpungeMessages(
            message_service_pb2.ExpungeMessagesRequest(
                account_id=ALICE,
                request_id=request_id(),
                messages=common_pb2.MessageSelector(ids=common_pb2.MessageIds(ids=ids)),
            )
        )
        await run_maintenance(node)
        assert not node.shard_of(ALICE).bodies

        again = await calls.messages.AppendMessages(append)
        assert (again.messages, again.state) == (appended.messages, appended.state)
        [[repeated]] = await calls.deliver(deliver)
        assert (repeated.code, repeated.message_id) == (0, delivered.message_id)

        append.messages[0].keywords[:] = ["y"]
        other = await expect_error(calls.messages.AppendMessages(append))
        assert isinstance(other, errors.RequestIdReusedError)
        append.request_id = deliver.request_id = request_id(node.time_ms)
        late = await expect_error(calls.messages.AppendMessages(append))
        assert isinstance(late, errors.BlobNotFoundError)
        [[late]] = await calls.deliver(deliver)
        assert late.reason == error_pb2.ERROR_REASON_BLOB_NOT_FOUND
