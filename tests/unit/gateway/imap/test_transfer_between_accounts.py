"""COPY and MOVE between two accounts, including interrupted ones."""

from __future__ import annotations

import itertools
from contextlib import contextmanager

import pytest

from intercepted_calls import intercept_calls, record_calls
from mailraft.accounts.queue import admin
from mailraft.accounts.queue.entries import MOVE_KIND
from mailraft.accounts.shares import groups
from mailraft.accounts.shares.policy import SharingPolicy
from mailraft.client import Ack, DeleteDocument, errors
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.gateway.imap.sharing import pending_moves, transfer
from mailraft.gateway.queue.attempt import EntryProcessor
from mailraft.gateway.queue.handler import QueuePolicy
from mailraft.node.server import NodeServer
from mailraft.v1 import cluster_pb2
from shared_mailboxes import MAIL, TEAM, SharingUsers

OTHER = MAIL.replace(b"one", b"two")  # This message has the same size.


@pytest.fixture(autouse=True)
def _make_entries_due(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pending_moves, "DELAY_S", -1)


@contextmanager
def stop_at_write(point: int):
    """Fail all calls from a point on. Each write has one point before it and one after it."""
    passed = 0

    async def check(request) -> None:
        nonlocal passed
        passed += hasattr(request, "write_options")
        if passed > point:
            raise errors.UnavailableError

    with intercept_calls(check, check):
        yield


async def run_queue(users: SharingUsers) -> list[str]:
    """Process the pending moves, and return their outcomes."""
    handler = pending_moves.PendingMoveHandler(users.mail)
    processor = EntryProcessor(users.mail, handler, QueuePolicy(), GatewayMetrics(), str)
    entries = [each async for each in admin.list_entries(users.mail, [MOVE_KIND])]
    return [(await processor.process(each.ref)).status for each in entries]


async def test_bytes_flags_and_dates_survive_both_directions(users: SharingUsers) -> None:
    """Small and large messages arrive unchanged, and a completed MOVE leaves no queue entry."""
    bob, large = users.bob, b"Subject: large\n\n" + b"line\n" * 250_000
    await users.grant("lrswite")
    await users.alice.ok('APPEND Team (\\Seen ToDo) "01-Feb-2003 04:05:06 +0000" {}', large)
    bodies = await users.read_bodies("alice", "Team")
    await bob.ok(f"SELECT {TEAM}")
    assert (await bob.ok("MOVE 1:2 INBOX"))[0].endswith(" 1:2 1:2] Moved")
    await bob.ok("SELECT INBOX")
    [fetched] = await bob.ok("FETCH 2 (INTERNALDATE FLAGS)")
    assert '"01-Feb-2003 04:05:06 +0000" FLAGS (\\Seen ToDo' in fetched
    assert (await bob.ok(f"MOVE 1:2 {TEAM}"))[0].endswith(" 1:2 3:4] Moved")
    assert await users.read_bodies("alice", "Team") == bodies
    assert await users.read_bodies("bob", "INBOX") == []
    assert await run_queue(users) == []


@pytest.mark.slow
async def test_an_interrupted_move_leaves_each_message_once(
    users: SharingUsers, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Wherever the gateway stops, the queue or a retry leaves neither a loss nor a duplicate."""
    monkeypatch.setattr(transfer, "STEP_MESSAGES_MAX", 2)
    bodies = [MAIL, MAIL, OTHER]
    for point, retries in itertools.product((1, 2, 4, 6, 8), (False, True)):
        name = f"M{point}{retries}"
        await users.mail.append(
            "alice", bodies, (await users.mail.create_mailbox("alice", name)).id
        )
        await users.mail.create_mailbox("bob", name)
        await users.grant("rte", name)
        await users.bob.ok(f"SELECT Shared/alice/{name}")
        with stop_at_write(point):
            assert (await users.bob(f"UID MOVE 1:3 {name}"))[-1].startswith("NO [UNAVAILABLE]")
        if retries:
            await users.bob.ok(f"UID MOVE 1:3 {name}")
            assert await users.read_bodies("alice", name) == []
        assert set(await run_queue(users)) <= {"done"}
        found = await users.read_bodies("bob", name) + await users.read_bodies("alice", name)
        assert found == bodies, name


@pytest.mark.parametrize("event", ["copy flagged", "copy expunged", "revocation", "retry"])
async def test_a_pending_move_keeps_the_last_copy(users: SharingUsers, event: str) -> None:
    """The original is expunged only while its copy exists and the user has the rights."""
    bob = users.bob
    await users.grant("rte")
    await bob.ok(f"SELECT {TEAM}")
    with stop_at_write(2):
        await bob("MOVE 1 INBOX")
    await bob.append("INBOX", OTHER)
    if event == "revocation":
        await users.grant("r")
    else:
        await bob.ok("SELECT INBOX")
        await bob.ok("STORE 1 +FLAGS (\\Deleted)")
        await bob.ok("NOOP" if event == "copy flagged" else "EXPUNGE")
    if event == "retry":
        await bob.ok(f"SELECT {TEAM}")
        await bob.ok("MOVE 1 INBOX")
        assert await users.read_bodies("bob", "INBOX") == [OTHER, MAIL]
    else:
        assert await run_queue(users) == ["failed"]
        assert await users.read_bodies("alice", "Team") == [MAIL]


async def test_the_owner_of_the_target_pays(
    users: SharingUsers, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Over quota, COPY removes its copies without the right e, and MOVE keeps the rest."""
    monkeypatch.setattr(transfer, "STEP_MESSAGES_MAX", 1)
    await users.mail.update_account("alice", max_messages=2)
    await users.grant("i")
    await users.bob.append("INBOX", OTHER, MAIL)
    await users.bob.ok("SELECT INBOX")
    for verb, in_target in (("COPY", [MAIL]), ("MOVE", [MAIL, OTHER])):
        refusal = (await users.bob(f"{verb} 1:2 {TEAM}"))[-1]
        assert refusal.startswith("NO [OVERQUOTA]")
        assert not any(map(str.isdigit, refusal))
        assert await users.read_bodies("alice", "Team") == in_target
    assert await users.read_bodies("bob", "INBOX") == [MAIL]


async def test_a_copy_is_committed_whatever_the_default_level(
    users: SharingUsers, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With the default level ACCEPTED, MOVE waits for the commit, which yields the new UID."""
    await users.grant("rte")
    await users.bob.ok(f"SELECT {TEAM}")
    policy = cluster_pb2.LevelPolicy(default_ack=Ack.ACCEPTED, allow_accepted=True)
    monkeypatch.setattr(NodeServer, "policy", lambda _: policy)
    with record_calls() as calls:
        assert (await users.bob.ok("MOVE 1 INBOX"))[0].endswith(" 1 1] Moved")
    assert calls.count("AppendMessages") == 2
    assert await users.read_bodies("bob", "INBOX") == [MAIL]


async def test_a_pending_move_uses_the_current_groups(users: SharingUsers) -> None:
    """The queue expunges with the rights of a group only while the user is a member."""
    await groups.create_group(users.mail, "sales", ["bob"], SharingPolicy())
    await users.alice.ok("SETACL Team $sales rte")
    await users.alice.append("Team", OTHER)
    await users.bob.ok(f"SELECT {TEAM}")
    for uid, outcome in ((1, "done"), (2, "failed")):
        with stop_at_write(2):
            await users.bob(f"UID MOVE {uid} INBOX")
        if outcome == "failed":
            await groups.delete_group(users.mail, await groups.get_group(users.mail, "sales"))
        assert await run_queue(users) == [outcome]
    assert await users.read_bodies("alice", "Team") == [OTHER]


async def test_a_pending_move_needs_a_share_of_its_target(users: SharingUsers) -> None:
    """An entry has no effect on a user who has no share of the account that holds it."""
    await users.grant("i")
    await users.bob.append("INBOX", MAIL, OTHER)
    await users.bob.ok("SELECT INBOX")
    for uid, outcome in ((1, "done"), (2, "failed")):
        with stop_at_write(2):
            await users.bob(f"UID MOVE {uid} {TEAM}")
        if outcome == "failed":
            pointers = [
                DeleteDocument(each.name) async for each in users.mail.list_documents("bob")
            ]
            await users.mail.write_documents("bob", pointers)
        assert await run_queue(users) == [outcome]
    assert await users.read_bodies("bob", "INBOX") == [OTHER]


@pytest.mark.parametrize("command", ["UID MOVE", "UID COPY"])
@pytest.mark.parametrize("is_granted_again", [False, True])
async def test_a_revocation_before_the_download_fails_the_command(
    users: SharingUsers, monkeypatch: pytest.MonkeyPatch, command: str, is_granted_again: bool
) -> None:
    """Messages that a revocation hides are not skipped as if they had been expunged."""
    download = transfer.CrossAccountTransfer._download
    read_messages = transfer.CrossAccountTransfer._read_messages

    async def revoke_and_download(*arguments):
        await users.grant("")
        return await download(*arguments)

    async def grant_and_read(*arguments):
        await users.grant("lrswite")
        return await read_messages(*arguments)

    monkeypatch.setattr(transfer.CrossAccountTransfer, "_download", revoke_and_download)
    if is_granted_again:
        monkeypatch.setattr(transfer.CrossAccountTransfer, "_read_messages", grant_and_read)
    await users.grant("lrswite")
    await users.bob.ok(f"SELECT {TEAM}")
    # A COPY reports the changes before its result, and a revocation ends the connection.
    expected = "* BYE " if command == "UID COPY" and not is_granted_again else "NO "
    assert (await users.bob(f"{command} 1 INBOX"))[-1].startswith(expected)
    assert await users.read_bodies("alice", "Team") == [MAIL]
    assert await users.read_bodies("bob", "INBOX") == []
