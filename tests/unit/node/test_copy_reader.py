"""A node surveys, searches and exports its kept stores through the frames of a helper process."""

import asyncio
import hashlib
import io
import subprocess
import sys
from contextlib import aclosing, closing
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from tests.unit.node.test_copies import THREE, VOTERS, damage, fill

from backed_up_shard import CLUSTER, GROUP, START_MS, BackedUpShard
from mailraft.internal.v1 import recovery_service_pb2 as pb
from mailraft.internal.v1 import repair_pb2, snapshot_pb2
from mailraft.node.common.interfaces import HardState, SaveHardState
from mailraft.node.consensus.messages import entry_to_wire
from mailraft.node.engine import keys
from mailraft.node.engine.errors import CorruptionError, ReadFailedError
from mailraft.node.engine.files import quarantine
from mailraft.node.engine.files.kept_store import KeptStore
from mailraft.node.engine.records import encode_configuration
from mailraft.node.engine.store import NodeStore
from mailraft.node.repair import copies, copy_reader
from mailraft.node.repair.copies import KeptCopies, UnreadableCopyError
from mailraft.node.repair.copy_reader import APPLIED, DONE, END, ENTRY, PACK

MAILS = [hashlib.shake_128(b"%d" % number).digest(900) for number in range(4)]
APPLIED_INDEX = 4
LAST_INDEX = 6
# The last two of these bodies belong to entries that were not applied.
POSITIONS = [(index, 0) for index in range(3, LAST_INDEX + 1)]


class Readers:
    """Runs the helper's code in this process, and lets `cat` send its output, which is quicker."""

    def __init__(self, directory):
        self.processes = []
        self.program = ["cat"]
        self.edit = lambda output: output
        self._path = directory / "frames"
        self._spawn = subprocess.Popen

    def spawn(self, command, **options):
        output = io.BytesIO()
        buffer = io.BufferedWriter(output, 1 << 20)
        with patch.object(sys, "stdout", SimpleNamespace(buffer=buffer)):
            copy_reader.main(command[command.index(copy_reader.__name__) + 1 :])
        self._path.write_bytes(self.edit(output.getvalue()))
        self.processes.append(self._spawn([*self.program, self._path], **options))
        return self.processes[-1]

    def hang(self):
        """Make the next processes send nothing, and never exit."""
        self.program = ["tail", "-f"]
        self.edit = lambda _: b""

    def recover(self):
        self.program = ["cat"]
        self.edit = lambda output: output

    def have_all_ended(self):
        return all(each.returncode is not None and each.stdout.closed for each in self.processes)


@pytest.fixture
async def node(tmp_path, monkeypatch):
    """Yield a store with four messages, the manager of its copies, and their readers."""
    with closing(BackedUpShard(tmp_path / "donor")) as shard:
        shard.create("alice")
        for number, mail in enumerate(MAILS):
            shard.deliver("alice", mail, number)
    readers = Readers(tmp_path)
    monkeypatch.setattr(subprocess, "Popen", readers.spawn)
    directory = tmp_path / "n1"
    with closing(NodeStore.open(directory, cluster_id=CLUSTER, node=1)) as store:
        store.create_group(GROUP, VOTERS[0], THREE)
        store.write([SaveHardState(GROUP, HardState(7))])
        fill(store, shard.entries, applied=APPLIED_INDEX - 1)
        kept = KeptCopies(directory)
        yield SimpleNamespace(
            directory=directory, store=store, copies=kept, readers=readers, entries=shard.entries
        )
        await kept.close()


def begin_quarantine(node):
    """Copy the store into quarantine, and return the copy's database."""
    quarantine.copy_to_quarantine(node.directory, "for a test", node.store.copy_to)
    return node.directory / "quarantine/db-copy"


def damage_entry(store, index):
    """Replace a log entry with garbage."""
    batch = store._backend.batch()
    batch.put(keys.LOG, keys.log_entry(GROUP, index), b"garbage")
    store._backend.write(batch)


async def survey(node):
    """Return the survey of all stores, however long it takes."""
    return await node.copies.survey(within_s=60)


def list_found(response):
    """Return the log index of each body in a response, and the number of searched positions."""
    return [each.position.index for each in response.copies], response.searched


async def test_a_survey_tells_how_far_each_copy_reaches(node):
    """An operator chooses the copy for a recovery by these fields. Each store is read once."""
    assert not node.copies.has_stores()
    assert await survey(node) == copies.SurveyResult()
    damage_entry(node.store, LAST_INDEX)
    node.store.mark_lost(GROUP)
    node.store.quarantine(GROUP)
    database = begin_quarantine(node)
    assert node.copies.has_stores()
    result = await survey(node)
    assert result.unread == []
    assert result.copies == [
        pb.SurveyedReplica(
            group=GROUP,
            replica_id=VOTERS[0],
            stopped=True,
            amnesic=True,
            configuration=encode_configuration(THREE),
            term=7,
            last_index=LAST_INDEX - 1,
            last_term=1,
            clock_ms=START_MS + 1,
            applied_index=APPLIED_INDEX,
            refilling=True,
            set_aside=True,
            damage=f"for a test; {node.store.measure_extent(GROUP).damage}",
            copy="quarantine",
            store_bytes=sum(each.stat().st_size for each in database.iterdir()),
        )
    ]
    assert await survey(node) == result
    assert len(node.readers.processes) == 1
    assert node.readers.have_all_ended()


async def test_an_unreadable_replica_is_listed_with_the_reason(node):
    """The other replicas of its store can still be recovered."""
    begin_quarantine(node)
    with patch.object(KeptStore, "measure_extent", side_effect=CorruptionError("a bad table")):
        [copy] = (await survey(node)).copies
    assert (copy.group, copy.stopped) == (GROUP, True)
    assert copy.damage == "for a test; it cannot be read: a bad table"


@pytest.mark.parametrize(
    "reason", ["a bad table", "exited prematurely", "no progress", "within 0 s", "no process"]
)
async def test_a_store_that_cannot_be_read_is_surveyed_again(node, monkeypatch, reason):
    """The reason is reported, and no helper stays behind."""
    begin_quarantine(node)
    with monkeypatch.context() as faults:
        if reason == "a bad table":
            faults.setattr(KeptStore, "groups", raise_error(CorruptionError(reason)))
        elif reason == "exited prematurely":
            node.readers.edit = lambda output: output[:-1]
        elif reason == "no process":
            faults.setattr(subprocess, "Popen", raise_error(OSError(reason)))
        else:
            node.readers.hang()
            faults.setattr(
                copies, "SILENCE_S_MAX" if reason == "no progress" else "SURVEY_S_MAX", 0
            )
        result = await survey(node)
    [unread] = result.unread
    assert (result.copies, unread.copy, unread.pending) == ([], "quarantine", False)
    assert reason in unread.reason
    assert node.readers.have_all_ended()
    node.readers.recover()
    assert len((await survey(node)).copies) == 1


def raise_error(error):
    """Return a function that raises an error."""

    def fail(*_arguments, **_options):
        raise error

    return fail


@pytest.mark.parametrize("end", ["shutdown", "deletion"])
async def test_a_slow_survey_is_pending_until_it_is_no_longer_needed(node, end):
    """Its helper is then ended."""
    begin_quarantine(node)
    node.readers.hang()
    [unread] = (await node.copies.survey(within_s=0.01)).unread
    assert (unread.copy, unread.pending) == ("quarantine", True)
    assert "try again later" in unread.reason
    [task] = node.copies._surveys.values()
    if end == "shutdown":
        await node.copies.close()
    else:
        quarantine.drop(node.directory)
        assert await survey(node) == copies.SurveyResult()
        await asyncio.wait([task])
    assert task.cancelled()
    assert node.readers.have_all_ended()


async def test_a_copy_is_kept_again_only_if_the_replica_has_changed(node):
    """A copy that an operator has discarded is not reused either."""
    first = node.copies.keep(node.store, GROUP, "for a test")
    assert node.copies.keep(node.store, GROUP, "for a test") == first
    assert node.copies.kept_names == [first]
    await node.copies.drop([first])
    assert node.copies.kept_names == []
    second = node.copies.keep(node.store, GROUP, "for a test")
    assert node.copies.kept_names == [second]
    node.store.remove_group(GROUP)
    node.store.create_group(GROUP, VOTERS[0], THREE)
    third = node.copies.keep(node.store, GROUP, "for a test")
    assert node.copies.kept_names == [second, third]
    quarantine.delete_kept_stores(node.directory, [second])
    await survey(node)
    assert node.copies.kept_names == [third]


async def test_a_copy_is_sent_with_its_state_and_its_later_entries(node):
    """The last frame counts the bodies that are lost."""
    damage(node.store, 0)
    name = node.copies.keep(node.store, GROUP, "for a test")
    begin_quarantine(node).joinpath("CURRENT").unlink()
    frames = [each async for each in node.copies.frames(name, GROUP, LAST_INDEX - 1)]
    assert list(dict(frames)) == [APPLIED, PACK, END, ENTRY, DONE]
    assert snapshot_pb2.SnapshotOffer.FromString(frames[0][1]) == snapshot_pb2.SnapshotOffer(
        group=GROUP,
        term=7,
        index=APPLIED_INDEX,
        index_term=1,
        digest=node.store.applied(GROUP)[2],
        configuration=encode_configuration(THREE),
    )
    assert frames[-2:] == [
        (ENTRY, entry_to_wire(node.entries[-2]).SerializeToString()),
        (DONE, b"1"),
    ]
    with pytest.raises(UnreadableCopyError, match="no copy named kept/0"):
        await anext(node.copies.frames("kept/0", GROUP, LAST_INDEX))


@pytest.mark.parametrize("is_damaged", [False, True])
async def test_the_mail_of_a_copy_includes_that_of_its_log(node, is_damaged):
    """If the end of the log is unreadable, the list ends with an error."""
    if is_damaged:
        damage_entry(node.store, LAST_INDEX)
    begin_quarantine(node)
    async with aclosing(node.copies.list_mail("quarantine", GROUP)) as responses:
        [account] = (await anext(responses)).accounts
        assert len(account.messages) == len(MAILS) - is_damaged
        with pytest.raises(UnreadableCopyError if is_damaged else StopAsyncIteration) as raised:
            await anext(responses)
    assert str(raised.value) == node.store.measure_extent(GROUP).damage


@pytest.mark.parametrize(
    ("limit", "found", "searched"), [(100, [3, 4, 5, 6, 4, 5, 6], 4), (2, [3, 4], 0)]
)
async def test_a_position_is_searched_only_if_all_stores_were_read_for_it(
    node, monkeypatch, limit, found, searched
):
    """A response that is full after the first store says nothing about the second."""
    begin_quarantine(node)
    damage(node.store, 0)
    node.copies.keep(node.store, GROUP, "for a test")
    full = await node.copies.find_bodies(GROUP, POSITIONS[:limit])
    first = repair_pb2.ReadBodiesResponse(copies=full.copies[:limit], searched=limit)
    monkeypatch.setattr(copy_reader, "FOUND_BYTES_MAX", first.ByteSize() + (limit > 2))
    assert list_found(await node.copies.find_bodies(GROUP, POSITIONS)) == (found, searched)


@pytest.mark.parametrize(
    ("error", "found_bytes_max", "expected"),
    [
        (ReadFailedError, 1 << 20, ([3], 1)),
        (OSError, 1 << 20, ([3], 1)),
        (CorruptionError, 1 << 20, ([3, 4, 5, 6], 4)),
        (CorruptionError, 1_500, ([3, 4], 1)),
    ],
)
async def test_a_search_continues_in_the_blob_files_only_after_corruption(
    node, monkeypatch, error, found_bytes_max, expected
):
    """A disk that fails reads may work again, so the other positions stay unsearched."""
    begin_quarantine(node)
    find_body = KeptStore.find_body

    def find_or_fail(store, group, index, ordinal):
        if index > 3:
            raise error("a read has failed")
        return find_body(store, group, index, ordinal)

    monkeypatch.setattr(KeptStore, "find_body", find_or_fail)
    monkeypatch.setattr(copy_reader, "FOUND_BYTES_MAX", found_bytes_max)
    assert list_found(await node.copies.find_bodies(GROUP, POSITIONS)) == expected
