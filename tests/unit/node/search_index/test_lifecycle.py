"""The index follows deletions, restarts, replaced data, damage and a full disk."""

from __future__ import annotations

import random
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from unittest import mock

import pytest

from indexed_node import ACCOUNT, UNDELETE_WINDOW_MS, IndexedNode, make_message, run_indexed_node
from mailraft.mime import message_text
from mailraft.node.consensus.compaction import CompactionLimits
from mailraft.node.consensus.settings import RaftSettings
from mailraft.node.engine.errors import ReadFailedError
from mailraft.node.mailstore.queries import search_rows
from mailraft.node.search_index import extraction, manager
from mailraft.node.search_index.database import IndexWriter
from mailraft.node.services.accounts import first_ids
from mailraft.wire import tokens
from three_nodes import SHARD, ThreeNodes, deliver, wait_until

pytestmark = pytest.mark.slow  # Most of these tests restart a node several times.


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[IndexedNode]:
    """Yield a node with an empty account."""
    async with run_indexed_node(tmp_path / "node") as node:
        yield node


async def find_by_index(node: IndexedNode, word: str) -> set[str]:
    """Complete the index, and return the result of a search that must not parse any message."""
    await node.index.fill()
    node.texts_read = 0
    found = await node.find(word)
    assert node.texts_read == 0
    return found


async def restart_without_index(node: IndexedNode) -> Path:
    """Restart the node as a release that ignores the index, and return where the index is kept."""
    await node.stop()
    kept = shutil.copytree(node.index_path.parent, node.directory.with_name("kept"))
    await node.start(enabled=False)
    assert not node.index_path.parent.exists()
    return kept


async def restart_with_index(node: IndexedNode, kept: Path) -> None:
    """Restart the node with an old index, and queue its accounts without updating any."""
    await node.stop()
    shutil.move(kept, node.index_path.parent)
    await node.start()
    await node.index._run_update(0)


@pytest.mark.parametrize("deletion", ["purge", "account", "interrupted", "unnoticed"])
async def test_deleted_text_leaves_the_files(
    node: IndexedNode, monkeypatch: pytest.MonkeyPatch, deletion: str
) -> None:
    """No file of the index keeps the bytes of a purged message or of a deleted account."""
    secret = random.Random(1).randbytes(300).hex()
    ids = await node.append([make_message(secret), make_message("other")])
    await node.index.fill()
    [(frame,)] = node.query_index("SELECT body FROM chunks")
    assert frame[20:60] in node.read_index_files()
    if deletion == "purge":
        await node.mail.expunge_messages(ACCOUNT, ids[:1])
        await node.index.fill()
        await node.advance_clock(UNDELETE_WINDOW_MS)
    elif deletion == "unnoticed":
        kept = await restart_without_index(node)
        await node.mail.delete_account(ACCOUNT, force=True)
        await restart_with_index(node, kept)
    else:
        await node.mail.delete_account(ACCOUNT, force=True)
    if deletion == "interrupted":
        with monkeypatch.context() as patch:
            patch.setattr(IndexWriter, "clear_deleted", lambda _: False)
            await node.index.fill()
        await node.stop()
        await node.start()
    await node.index.fill()
    assert secret.encode() not in node.read_index_text()
    assert frame[20:60] not in node.read_index_files()


async def test_changes_under_an_older_release_are_caught_up(node: IndexedNode) -> None:
    """An index that missed additions and purges is correct at once, and is then completed."""
    old = await node.append([make_message("apple"), make_message("apple secret")])
    await node.index.fill()
    kept = await restart_without_index(node)
    assert [each.state for each in await node.index.read_status()] == ["off"]
    new = await node.append([make_message("apple")])
    await node.mail.expunge_messages(ACCOUNT, old[1:])
    await node.advance_clock(UNDELETE_WINDOW_MS)
    await restart_with_index(node, kept)
    assert node.read_metric("pending_accounts") == 1
    assert await node.find("apple") == {old[0], *new}
    assert await node.index.fill() == 1
    assert b"secret" not in node.read_index_text()
    assert node.read_metric("pending_accounts") == 0


@pytest.mark.parametrize("replacement", ["older copy", "new store"])
async def test_a_reused_message_number_is_not_mistaken(
    node: IndexedNode, replacement: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The index is not used for a store in which the same numbers belong to other messages."""
    await node.append([make_message("first")])
    await node.stop()
    copy = shutil.copytree(node.directory, node.directory.with_name("copy"))
    await node.start()
    old = await node.append([make_message("apple")])
    await node.index.fill()
    await node.stop()
    kept = node.index_path.parent.rename(node.directory.with_name("kept"))
    shutil.rmtree(node.directory)
    if replacement == "older copy":
        copy.rename(node.directory)
    await node.start(enabled=False)
    await node.advance_clock(1)
    if replacement == "new store":
        # Below feature level 10, a new store has the same numbers by itself.
        choose = first_ids.set_first_numbers
        monkeypatch.setattr(
            first_ids,
            "set_first_numbers",
            lambda action, source, ms: choose(action, source, ms - 1),
        )
        await node.create_account()
        await node.append([make_message("first")])
    assert await node.append([make_message("pear")]) == old
    await restart_with_index(node, kept)
    assert (await node.find("apple"), await node.find("pear")) == (set(), set(old))
    assert await find_by_index(node, "pear") == set(old)
    assert b"apple" not in node.read_index_text()


async def test_a_forced_replica_keeps_its_index(node: IndexedNode) -> None:
    """After a forced recovery, the index is verified and continues at the raised numbers."""
    ids = await node.append([make_message("apple")] * 6)
    await node.index.fill()
    await node.server._runtime.run_between_steps(lambda: node.server._hosting.force(SHARD))
    ids += await node.append([make_message("apple")])
    assert await node.find("apple") == set(ids)
    assert await node.index.fill() == 1
    assert await find_by_index(node, "apple") == set(ids)


async def test_a_removed_replica_loses_its_index(node: IndexedNode) -> None:
    """The background task deletes the files of a replica that has left the node."""
    await node.append([make_message("apple")])
    await node.index.fill()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(manager, "START_DELAY_S", 0)
        node.index.paused = False
        await wait_until(lambda: not node.index._wakeup.is_set())
        await node.server._runtime.run_between_steps(lambda: node.server._hosting.remove(SHARD))
        await wait_until(lambda: not list(node.index_path.parent.iterdir()))


async def test_changes_are_collected_unless_a_search_needs_them(
    node: IndexedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Single deliveries share one update, which starts after a delay or after a search."""
    await node.index.fill()
    monkeypatch.setattr(manager, "START_DELAY_S", 0)
    monkeypatch.setattr(manager, "COLLECT_S", 3_600)
    node.index.paused = False
    for _ in range(5):
        await node.append([make_message("apple")])
    await wait_until(lambda: not node.index._wakeup.is_set())
    assert (node.texts_read, node.read_metric("pending_accounts")) == (0, 1)
    assert len(await node.find("apple")) == 5
    await wait_until(lambda: node.read_metric("messages_total") == 5)
    await node.index.fill()
    monkeypatch.setattr(manager, "COLLECT_S", 0)
    await node.append([make_message("apple")])
    await wait_until(lambda: node.read_metric("messages_total") == 6)


@pytest.mark.parametrize("has_index", [False, True])
async def test_a_search_of_much_unindexed_mail_makes_indexing_urgent(node, has_index):
    """A few new messages do not, because every active account has some."""
    await node.append([make_message("apple")])
    if has_index:
        await node.index.fill()
    with mock.patch.object(node.index._throttle, "note_urgency") as note_urgency:
        await node.append([make_message("apple")])
        await node.find("apple")
        assert not note_urgency.called
        await node.append([make_message("apple")] * manager.URGENT_MESSAGES_MIN)
        await node.find("apple")
        assert note_urgency.called


async def test_a_restarted_node_uses_its_index_before_any_update(node: IndexedNode) -> None:
    """Searches do not wait for the background task, which is slow on a busy node."""
    ids = await node.append([make_message("apple")])
    await node.index.fill()
    await node.stop()
    await node.start()
    node.index._threads.writer.submit(int).result()
    node.texts_read = 0
    assert (await node.find("apple"), node.texts_read) == (set(ids), 0)


async def test_a_disabled_index_is_deleted_behind_a_symbolic_link(node: IndexedNode) -> None:
    """No text remains if an operator has moved the index to another disk."""
    await node.append([make_message("apple")])
    await node.index.fill()
    await node.stop()
    moved = node.index_path.parent.rename(node.directory.with_name("moved"))
    node.index_path.parent.symlink_to(moved)
    await node.start(enabled=False)
    assert not list(moved.iterdir())


_WITHOUT_SQLITE = """
import pathlib, sys
sys.modules["_sqlite3"] = None
from prometheus_client import CollectorRegistry
import mailraft.cluster.control.member
from mailraft.node.common.metrics import NodeMetrics
from mailraft.node.search_index.manager import SearchIndex
metrics = NodeMetrics(CollectorRegistry())
index = SearchIndex(
    pathlib.Path(sys.argv[1]), None, list, metrics, enabled=True, cold_reader=None, budget=None
)
print(index.enabled)
"""


def test_a_python_without_sqlite_runs_without_the_index(tmp_path: Path) -> None:
    """Such a Python could run a node of release 0.4.0, so it must still be able to."""
    command = [sys.executable, "-c", _WITHOUT_SQLITE, tmp_path]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.stdout == "False\n", result.stderr
    assert "has no sqlite3 module" in result.stderr


async def test_other_folding_rules_replace_the_index(
    node: IndexedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A restart keeps the index, unless its version differs, and `rebuild` always replaces it."""
    await node.append([make_message("apple")] * 3)
    await node.index.fill()
    for version, added in ((message_text.TEXT_VERSION, 0), (message_text.TEXT_VERSION + 1, 3)):
        await node.stop()
        monkeypatch.setattr(message_text, "TEXT_VERSION", version)
        await node.start()
        assert await node.index.fill() == added
    assert await node.index.rebuild([SHARD + 1]) == []
    assert await node.index.rebuild() == [SHARD]
    assert (await node.index.fill(2), await node.index.fill()) == (2, 1)


async def test_a_damaged_index_is_rebuilt(node: IndexedNode) -> None:
    """A damaged or missing value never changes a result, and leads to a new index."""
    ids = set(await node.append([make_message("apple")] * 45))
    first = min(map(tokens.parse_message_id, ids))
    first_body = "SELECT body FROM chunks WHERE first = 0"
    for damage in (
        "UPDATE bitmaps SET bits = zeroblob(length(bits))",
        "UPDATE segments SET bounds = substr(bounds, 9)",
        f"UPDATE chunks SET body = ({first_body}) WHERE first = {first + 44}",  # noqa: S608
        f"DELETE FROM chunks WHERE first = {first + 4}",  # noqa: S608
        "UPDATE accounts SET state = zeroblob(length(state))",
    ):
        assert await node.index.fill() == len(ids)
        node.query_index(damage)
        for shard in node.index._shards.values():
            shard.retry_delay_s = 3_600  # The retry would otherwise race with the status.
        assert await node.find("apple") == ids, damage
        assert [each.state for each in await node.index.read_status()] == ["failed"]
    assert node.server._repairs.files.counts.read()["index"] == 5
    await node.index.fill()
    await node.stop()
    node.index_path.write_bytes(b"not a database" * 1000)
    await node.start()
    await node.index.fill()
    assert await find_by_index(node, "apple") == ids
    shutil.rmtree(node.index_path.parent)
    ids.update(await node.append([make_message("apple")]))
    await node.index.fill()
    assert await find_by_index(node, "apple") == ids
    assert not node.server.failed.done()


async def test_a_message_that_cannot_be_indexed_is_still_searched(
    node: IndexedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Searches read such a message themselves, although the bitmaps lack its words."""
    ids = await node.append([make_message("apple"), *[make_message("pear")] * 120])
    extract = message_text.extract_searchable_text
    with monkeypatch.context() as patch:
        patch.setattr(
            message_text,
            "extract_searchable_text",
            lambda raw, _: extract(None if b"app" in raw else raw),
        )
        assert await node.index.fill() == 120
    for cost in (1, 1000):  # The first finds candidates, and the second scans.
        monkeypatch.setattr(search_rows, "CHUNK_COST", cost)
        node.texts_read = 0
        assert (await node.find("apple"), node.texts_read) == ({ids[0]}, 1)


@pytest.mark.parametrize("body_key", [b"key", b""])
async def test_a_bad_sector_costs_the_index_only_its_message(
    node: IndexedNode, monkeypatch: pytest.MonkeyPatch, body_key: bytes
) -> None:
    """Damage that is not confined to one body still pauses the index, which would lack all mail."""
    ids = await node.append([make_message("apple"), make_message("pear"), make_message("pear")])
    read_message = extraction._read_message

    def fail_for_apple(*arguments) -> bytes:
        raw = read_message(*arguments)
        if b"apple" in raw:
            raise ReadFailedError("While pread: Input/output error", body_key)
        return raw

    monkeypatch.setattr(extraction, "_read_message", fail_for_apple)
    for shard in node.index._shards.values():
        shard.retry_delay_s = 3_600  # The retry would otherwise race with the status.
    assert await node.index.fill() == (2 if body_key else 0)
    [status] = await node.index.read_status()
    assert (status.state == "failed") == (not body_key)
    assert await node.find("apple") == {ids[0]}


async def test_the_index_yields_disk_space_to_mail(node: IndexedNode) -> None:
    """The index stops growing and is then deleted before the disk is full, and returns later."""
    node.server._space.on_update = lambda *_: None
    ids = await node.append([make_message("apple"), make_message("apple secret")])
    await node.index.fill()
    node.index.on_disk_space(190, 100)
    ids += await node.append([make_message("apple")])
    await node.mail.expunge_messages(ACCOUNT, [ids.pop(1)])
    [status] = await node.index.read_status()
    assert status.messages == 3  # The expunged message counts while it can be undeleted.
    await node.advance_clock(UNDELETE_WINDOW_MS)
    assert await node.index.fill() == 0
    assert b"secret" not in node.read_index_text()
    node.index.on_disk_space(140, 100)
    await wait_until(lambda: not node.index_path.exists())
    ids += await node.append([make_message("apple")])
    node.index.on_disk_space(240, 100)
    assert await node.index.fill() == 0
    [status] = await node.index.read_status()
    assert (status.state, status.size_bytes, status.pending_accounts) == ("low_disk", 0, 1)
    node.index.on_disk_space(260, 100)
    assert await find_by_index(node, "apple") == set(ids)


async def test_a_follower_updates_its_index_after_a_snapshot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The background task notices a snapshot, keeps what is still valid, and removes the rest."""
    monkeypatch.setattr(manager, "START_DELAY_S", 0)
    monkeypatch.setattr(manager, "COLLECT_S", 0)
    limits = CompactionLimits(entries_max=8, follower_bytes_max=1_000)
    nodes = ThreeNodes(tmp_path, RaftSettings(compaction=limits))

    def read_metric(name: str) -> float | None:
        return nodes.registries[behind].get_sample_value(f"mailraft_search_index_{name}")

    async with nodes:
        await wait_until(lambda: nodes.leader != 0)
        behind = nodes.leader % 3 + 1
        async with nodes.client() as mail:
            for name in ("alice", "bob"):
                await mail.create_account(name)
                await mail.deliver(make_message(name), to=[name])
            await wait_until(lambda: read_metric("messages_total") == 2)
            applied = nodes.applied(behind)[0]
            await nodes.stop(behind)
            await mail.delete_account("bob", force=True)
            await deliver(mail, 40)
        await wait_until(lambda: nodes.base_index(nodes.leader) > applied)
        await nodes.start(behind)
        await wait_until(lambda: read_metric("messages_total") == 40)
        await wait_until(lambda: read_metric("pending_accounts") == 0)
        [status] = await nodes.running[behind].search_index.read_status()
        assert (status.state, status.messages, status.indexed_messages) == ("ready", 41, 41)
