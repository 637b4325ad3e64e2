"""Tests of the client's mutations, change lists and watches against the handlers of a real node."""

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, asynccontextmanager, closing

import pytest
from tests.unit.node.services.test_node import ALICE, BOB, MAIL, FakeNode, start_fake_node

from mailraft.client import Ack, AsyncClient, Client, ObjectType, calls, errors
from mailraft.client import ids as client_ids
from mailraft.client.watching import PAUSE_MAX_S, AccountWatchProgress
from mailraft.node.mailstore.errors import MailstoreError
from mailraft.node.mailstore.queries import changes as node_changes
from mailraft.node.services import base
from mailraft.node.services.watching import watch_shard as node_watch_shard
from mailraft.v1 import change_pb2, common_pb2, error_pb2, message_service_pb2, search_pb2
from mailraft.wire import tokens
from waiting import wait_for_calls, wait_until


@asynccontextmanager
async def connect_to_node() -> AsyncIterator[tuple[FakeNode, AsyncClient, str]]:
    """Yield a node whose clock shows the current time, a client of that node, and its address."""
    async with start_fake_node() as (node, _):
        node.time_ms = time.time_ns() // 1_000_000
        target = f"127.0.0.1:{node.port}"
        async with AsyncClient(target, insecure=True, direct=False) as mail:
            yield node, mail, target


def make_uid_set(mailbox_id: str, uid_validity: int, *ranges: int) -> common_pb2.UidSet:
    """Return a UID set with the given ranges in one mailbox."""
    return common_pb2.UidSet(mailbox_id=mailbox_id, uid_validity=uid_validity, ranges=ranges)


async def test_messages_are_changed_moved_and_restored() -> None:
    """Keywords, memberships, moves, copies, expunge and undelete work by id and by UID."""
    async with connect_to_node() as (_, mail, _):
        await mail.create_account(ALICE)
        inbox = await mail.get_mailbox(ALICE, "INBOX")
        mailbox = await mail.create_mailbox(ALICE, "Box")
        stored = await mail.append(ALICE, [MAIL, MAIL + b"2", MAIL + b"3"])
        ids = [each.message_id for each in stored]
        uids = make_uid_set(inbox.id, inbox.uid_validity, 1, 2)
        changed = await mail.modify_keywords(ALICE, uids, add=["$seen"], deleted=True)
        assert [(each.uid, each.deleted) for each in changed.changed] == [(1, True), (2, True)]
        skipped = await mail.modify_keywords(ALICE, ids, replace=[], unchanged_since=1)
        assert list(skipped.modified_ids) == ids
        marked = await mail.update_memberships(
            ALICE, [ids[2]], add=[mailbox.id], deleted={mailbox.id: True}
        )
        assert len(marked.changed[0].memberships) == 2
        copied = await mail.copy_messages(ALICE, [ids[0]], mailbox.id, duplicate=True)
        assert copied.copied[0].new_message_id
        moved = await mail.move_messages(ALICE, [ids[1]], mailbox.id, source=inbox.id)
        assert moved.moved[0].mailbox_id == mailbox.id
        gone = await mail.expunge_messages(
            ALICE, make_uid_set(inbox.id, inbox.uid_validity, 1, 2**32 - 1), only_deleted=True
        )
        assert list(gone.destroyed_ids) == [ids[0]]
        back = await mail.undelete_messages(ALICE, [ids[0]], to="INBOX")
        assert [each.id for each in back.messages] == [ids[0]]
        since = message_service_pb2.ExpungedSince(mailbox_id=inbox.id)
        assert not (await mail.undelete_messages(ALICE, since, validate_only=True)).messages
        renamed = await mail.update_mailbox(ALICE, mailbox.id, name="Case", sort_order=0)
        assert (renamed.name, renamed.id) == ("Case", mailbox.id)
        with pytest.raises(errors.MailboxNotEmptyError):
            await mail.delete_mailbox(ALICE, mailbox.id)
        await mail.delete_mailbox(ALICE, mailbox.id, force=True, etag=renamed.etag)
        assert await mail.list_uids(ALICE) == [(3, 4)]
        with pytest.raises(errors.AccountNotEmptyError):
            await mail.delete_account(ALICE)
        await mail.delete_account(ALICE, force=True)
        with pytest.raises(errors.AccountNotFoundError):
            await mail.get_account(ALICE)


@pytest.mark.slow
async def test_many_uids_are_processed_in_steps() -> None:
    """A mutation of many UIDs runs in steps, returns one merged response, and can be retried."""
    async with connect_to_node() as (node, mail, _):
        await mail.create_account(ALICE)
        inbox = await mail.get_mailbox(ALICE, "INBOX")
        for start in range(0, 2_100, 150):
            await mail.append(ALICE, [b"%d" % number for number in range(start, start + 150)])
        uids = make_uid_set(inbox.id, inbox.uid_validity, 1, 2**32 - 1)
        request_id = client_ids.request_ids.next()
        entries = node.shard_of(ALICE).entries
        done = await mail.modify_keywords(ALICE, uids, add=["a"], request_id=request_id)
        assert [each.uid for each in done.changed] == list(range(1, 2_101))
        assert not done.HasField("remaining")
        assert node.shard_of(ALICE).entries == entries + 3
        again = await mail.modify_keywords(ALICE, uids, add=["a"], request_id=request_id)
        assert again.changed == done.changed


def test_step_ids_are_deterministic_and_distinct() -> None:
    """Derived request ids are deterministic, distinct UUIDv7s with the timestamp of the first
    id.
    """
    first = client_ids.request_ids.next()
    ids_found = [client_ids.derive_step_id(first, number) for number in range(100)]
    assert ids_found[0] == first
    assert len(set(ids_found)) == 100
    assert ids_found == [client_ids.derive_step_id(first, number) for number in range(100)]
    assert all(
        each[:6] == first[:6] and each[6] >> 4 == 7 and each[8] >> 6 == 2 for each in ids_found
    )


async def test_changes_threads_searches_and_structures() -> None:
    """The client lists changes, fetches threads, searches messages, and locates MIME parts."""
    async with connect_to_node() as (_, mail, _):
        state = await _create_account_and_get_state(mail)
        inbox = await mail.get_mailbox(ALICE, "INBOX")
        stored = await mail.append(ALICE, [MAIL, MAIL.replace(b"hello", b"bye")])
        reported = await mail.list_changes(ALICE, state, types=[ObjectType.MESSAGE], page_size=1)
        assert reported.more
        assert list(reported.changes[0].created) == [stored[0].message_id]
        rest = await mail.list_changes(ALICE, reported.new_state, types=[ObjectType.MESSAGE])
        assert list(rest.changes[0].created) == [stored[1].message_id]
        changed = await mail.list_mailbox_changes(ALICE, inbox.id, inbox.uid_validity, 0)
        assert [each.uid for each in changed.changed] == [1, 2]
        [thread] = await mail.get_threads(ALICE, [stored[0].thread_id])
        assert len(thread.message_ids) == 2
        only = search_pb2.MessageFilter(
            text=search_pb2.TextMatch(field=search_pb2.TEXT_FIELD_SUBJECT, value="BYE")
        )
        ids_found = [each.id async for each in mail.iter_search(ALICE, only, page_size=1)]
        assert ids_found == [stored[1].message_id]
        part = (await mail.get_structure(ALICE, stored[0].message_id)).root
        body = await mail.fetch_body(
            ALICE,
            stored[0].message_id,
            offset=part.body_offset_bytes,
            length=part.body_size_bytes,
        )
        assert body == b"Body\r\n"


async def _create_account_and_get_state(mail: AsyncClient) -> str:
    await mail.create_account(ALICE)
    return mail.session.state_of(ALICE)


async def test_a_watch_reports_every_change() -> None:
    """A watch reports each account's start and changes, and ends an invalid account with one
    event.
    """
    async with connect_to_node() as (_, mail, _):
        for each in (ALICE, BOB):
            await mail.create_account(each)
        stream = mail.watch([ALICE, BOB, "no" * 200], types=[ObjectType.MESSAGE])
        async with asyncio.timeout(10), aclosing(stream):
            first = [await anext(stream) for _ in range(3)]
            assert sorted(each.WhichOneof("event") or "" for each in first) == [
                "change",
                "change",
                "end",
            ]
            receipt = await mail.deliver(MAIL, to=[BOB])
            event = await anext(stream)
            assert (event.account_id, event.change.state) == (BOB, receipt.recipients[0].state)
            await mail.delete_account(BOB, force=True)
            assert (await anext(stream)).end.reason == error_pb2.ERROR_REASON_ACCOUNT_NOT_FOUND
        ended = mail.watch(["x" * 300])
        async with asyncio.timeout(10):
            assert [each.end.reason async for each in ended] == [error_pb2.ERROR_REASON_BAD_FIELD]


async def test_a_watch_outlives_its_streams() -> None:
    """A broken watch stream resumes without missing a change or repeating the `subscribed`
    event.
    """
    async with connect_to_node() as (node, mail, _):
        await mail.create_account(ALICE)
        async with asyncio.timeout(20), aclosing(mail.watch([ALICE])) as stream:
            assert (await anext(stream)).change.subscribed
            assert node.stopping is not None
            waiting = asyncio.ensure_future(anext(stream))
            node.stopping.set()
            await wait_for_calls(base, "_fail_call")
            receipt = await mail.deliver(MAIL, to=[ALICE])
            node.stopping.clear()
            event = await waiting
            assert event.change.state == receipt.recipients[0].state
            assert not event.change.subscribed


async def test_the_session_follows_a_watch() -> None:
    """Each watch event updates the session, including the deletion of an account."""
    async with connect_to_node() as (_, mail, target):
        await mail.create_account(ALICE)
        async with AsyncClient(target, insecure=True, direct=False) as reader:
            async with asyncio.timeout(10), aclosing(reader.watch([ALICE])) as stream:
                for _ in range(3):
                    event = await anext(stream)
                    assert reader.session.state_of(ALICE) == event.change.state
                    await mail.deliver(MAIL, to=[ALICE])
                await mail.delete_account(ALICE, force=True)
                async for event in stream:
                    if event.HasField("end"):
                        break
            assert reader.session.is_gone(ALICE)
            await mail.create_account(ALICE)
            await reader.get_account(ALICE)
            assert reader.session.state_of(ALICE) == mail.session.state_of(ALICE)


async def test_state_too_old_from_a_watch_does_not_fail_later_reads() -> None:
    """After a watch ends with STATE_TOO_OLD, reads return the current account without an error."""
    async with connect_to_node() as (_, mail, target):
        state = await _create_account_and_get_state(mail)
        await mail.delete_account(ALICE)
        await mail.create_account(ALICE)
        async with AsyncClient(target, insecure=True, direct=False) as reader:
            reader.session.observe(ALICE, state)
            async with asyncio.timeout(10):
                reported = [event async for event in reader.watch({ALICE: state})]
            assert [each.end.reason for each in reported] == [error_pb2.ERROR_REASON_STATE_TOO_OLD]
            await reader.get_account(ALICE)


async def test_errors_and_listings_update_the_session() -> None:
    """The session learns account states from precondition errors and from account listings."""
    async with connect_to_node() as (_, mail, target):
        state = await _create_account_and_get_state(mail)
        mailbox = await mail.create_mailbox(ALICE, "Box")
        await mail.update_mailbox(ALICE, mailbox.id, name="Case")
        now = mail.session.state_of(ALICE)
        async with AsyncClient(target, insecure=True, direct=False) as other:
            with pytest.raises(errors.StateMismatchError):
                await other.create_mailbox(ALICE, "Crate", if_in_state=state)
            assert other.session.state_of(ALICE) == now
            other.session.forget(ALICE)
            with pytest.raises(errors.EtagMismatchError):
                await other.update_mailbox(ALICE, mailbox.id, name="Crate", etag=mailbox.etag)
            assert other.session.state_of(ALICE) == now
            await mail.deliver(MAIL, to=[ALICE])
            assert [each.account_id async for each in other.list_accounts()] == [ALICE]
            assert other.session.state_of(ALICE) == mail.session.state_of(ALICE)


async def test_an_accepted_write_is_read_once_it_is_known_to_be_committed() -> None:
    """wait_committed gives the session the state that the receipt of an ACCEPTED write lacked."""
    async with connect_to_node() as (node, mail, target):
        await mail.create_account(ALICE)
        node.map.policy.allow_accepted = True
        async with AsyncClient(target, insecure=True, direct=False) as other:
            receipt = await other.deliver(MAIL, to=[ALICE], ack=Ack.ACCEPTED)
            assert not receipt.recipients[0].state
            assert await other.wait_committed(ALICE, receipt.request_id)
            now = (await mail.list_messages(ALICE)).state
            assert other.session.state_of(ALICE) == now


async def test_the_end_state_of_a_deleted_account_is_a_valid_min_state() -> None:
    """With the end state of a deleted account as min_state, only a later incarnation is found.

    A 0.3.0 client sends this state if it gets the token of a session that deleted the account.
    """
    async with connect_to_node() as (_, mail, _):
        state = await _create_account_and_get_state(mail)
        end = tokens.encode_state(tokens.decode_state(state).end)
        await mail.delete_account(ALICE)
        with pytest.raises(errors.AccountNotFoundError):
            await mail.get_account(ALICE, min_state=end)
        await mail.create_account(ALICE)
        assert (await mail.get_account(ALICE, min_state=end)).account_id == ALICE
        with pytest.raises(errors.StateTooOldError):
            await mail.list_changes(ALICE, state, min_state=end)


async def test_trimmed_changes_do_not_weaken_session_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    """After STATE_TOO_OLD, reads become linearizable, so they still include the session's
    writes.
    """
    async with connect_to_node() as (_, mail, _):
        state = await _create_account_and_get_state(mail)
        await mail.deliver(MAIL, to=[ALICE])

        def gone(*_: object, **_options: object) -> None:
            raise MailstoreError(error_pb2.ERROR_REASON_STATE_TOO_OLD, "trimmed")

        monkeypatch.setattr(node_changes, "scan_records", gone)
        with pytest.raises(errors.StateTooOldError):
            await mail.list_changes(ALICE, state)
        options = calls.build_read_options(ALICE, mail.session, {}, {})
        assert options.consistency == common_pb2.CONSISTENCY_LINEARIZABLE


def deliver_from_another_client(target: str) -> None:
    """Deliver a message to alice with a separate client."""
    with Client(target, insecure=True, direct=False) as another:
        another.deliver(MAIL, to=[ALICE])


async def test_the_blocking_client_watches_accounts() -> None:
    """The blocking client receives watch events, and closing the generator ends the
    subscription.
    """
    async with connect_to_node() as (node, mail, target):
        await mail.create_account(ALICE)

        def scenario() -> list[change_pb2.WatchResponse]:
            with (
                Client(target, insecure=True, direct=False) as blocking,
                closing(blocking.watch({ALICE: ""})) as stream,
            ):
                first = next(stream)
                deliver_from_another_client(target)
                second = next(stream)
                assert blocking.session.state_of(ALICE) == second.change.state
                return [first, second]

        first, second = await asyncio.to_thread(scenario)
        assert (first.change.subscribed, second.change.subscribed) == (True, False)
        await wait_until(lambda: not node.shard_of(ALICE).replica._listeners, 10)


async def _read_until(
    stream: AsyncGenerator[change_pb2.WatchShardResponse], wanted: str
) -> tuple[str, set[str]]:
    """Read a shard watch until the id `wanted` has arrived, and return the cursor and all ids
    seen.
    """
    ids_found: set[str] = set()
    async with asyncio.timeout(20):
        async for response in stream:
            ids_found |= {each.id for each in response.changes}
            if wanted in ids_found and not response.changes:
                return response.cursor, ids_found
    raise AssertionError("the stream ended")


async def test_a_shard_watch_misses_no_change(monkeypatch: pytest.MonkeyPatch) -> None:
    """A shard watch misses no change when its stream breaks or when it resumes from a cursor."""
    monkeypatch.setattr(node_watch_shard, "CHECK_INTERVAL_S", 0.02)
    async with connect_to_node() as (node, mail, _):
        await mail.create_account(ALICE)
        async with aclosing(mail.watch_shard(0)) as stream:
            assert (await anext(stream)).cursor
            node.time_ms += 10
            [one] = (await mail.deliver(MAIL, to=[ALICE])).recipients
            mail.session.forget(ALICE)
            await _read_until(stream, one.message_id)
            assert mail.session.state_of(ALICE) == one.state
            assert node.stopping is not None
            node.stopping.set()
            await wait_for_calls(base, "_fail_call")
            node.time_ms += 10
            [two] = (await mail.deliver(MAIL, to=[ALICE])).recipients
            node.stopping.clear()
            cursor, _ = await _read_until(stream, two.message_id)
        node.time_ms += 10
        [three] = (await mail.deliver(MAIL, to=[ALICE])).recipients
        async with aclosing(mail.watch_shard(0, cursor)) as stream:
            _, reported = await _read_until(stream, three.message_id)
            assert one.message_id not in reported
        async with aclosing(mail.watch_shard(9)) as stream:
            with pytest.raises(errors.ShardNotFoundError):
                await anext(stream)


async def test_the_blocking_client_watches_a_shard() -> None:
    """watch_shard of the blocking client reports a delivery."""
    async with connect_to_node() as (node, mail, target):
        await mail.create_account(ALICE)

        def scenario() -> bool:
            with (
                Client(target, insecure=True, direct=False) as blocking,
                closing(blocking.watch_shard(0)) as stream,
            ):
                next(stream)
                node.time_ms += 10
                [one] = blocking.deliver(MAIL, to=[ALICE]).recipients
                return any(
                    one.message_id in {each.id for each in response.changes} for response in stream
                )

        async with asyncio.timeout(20):
            assert await asyncio.to_thread(scenario)


def _make_end_event(account_id: str, error: errors.MailraftError) -> change_pb2.WatchResponse:
    end = change_pb2.WatchEnd(code=error.code.value[0], reason=error.reason)
    return change_pb2.WatchResponse(account_id=account_id, end=end)


def test_watch_progress_tracks_states_and_backoff() -> None:
    """Watch progress tracks states and subscriptions, backs off, and raises permanent errors."""
    progress = AccountWatchProgress({"a": "s1", "b": ""}, [])
    assert [each.subscribe.since_state for each in progress.build_initial_requests()] == ["s1", ""]
    subscribed = change_pb2.WatchChange(state="s1", subscribed=True)
    assert progress.process(change_pb2.WatchResponse(account_id="a", change=subscribed))
    change = change_pb2.WatchChange(state="s2")
    assert progress.process(change_pb2.WatchResponse(account_id="a", change=change))
    assert not progress.process(change_pb2.WatchResponse(heartbeat=change_pb2.WatchHeartbeat()))
    assert progress.compute_pause_s() == 0
    assert not progress.process(_make_end_event("a", errors.ShuttingDownError()))
    assert progress.broken
    assert [each.subscribe.since_state for each in progress.build_initial_requests()] == ["s2", ""]
    assert not progress.process(change_pb2.WatchResponse(account_id="a", change=subscribed))
    assert progress.process(change_pb2.WatchResponse(account_id="b", change=subscribed))
    assert progress.process(_make_end_event("b", errors.StateTooOldError()))
    assert list(progress.accounts) == list(progress._started) == ["a"]
    pauses = []
    for _ in range(20):
        progress.record_failure(errors.UnavailableError())
        pauses.append(progress.compute_pause_s())
    assert pauses == sorted(pauses)
    assert pauses[-1] == PAUSE_MAX_S
    with pytest.raises(errors.MethodNotAllowedError):
        progress.record_failure(errors.MethodNotAllowedError())
    with pytest.raises(TypeError):
        AccountWatchProgress("alice", [])
