"""A replica accepts only the copies that are its bodies, and deletes only corrupt bodies."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from tests.unit.node import repair_model as model

from engine_machines import GROUP, INITIAL_CONFIGURATION, REPLICA
from mailraft.internal.v1 import record_pb2, repair_pb2
from mailraft.node.common.interfaces import AppendEntries, Entry, EntryKind, Put
from mailraft.node.common.throttle import BackgroundBudget, Throttle
from mailraft.node.consensus.forcing import FORCED_VERSION
from mailraft.node.engine import keys
from mailraft.node.engine.errors import ReadFailedError
from mailraft.node.engine.store import NodeStore
from mailraft.node.repair import body_match
from mailraft.node.repair.bodies import BodyRepairer
from mailraft.node.repair.peers import encode_position
from mailraft.wire import bodies

POSITION = (2, 0)
# Both messages are stored without compression, so their sizes do not distinguish them.
MESSAGE = Random(1).randbytes(700)
BODY = bodies.encode(MESSAGE)
OTHER_BODY = bodies.encode(Random(2).randbytes(700))
SIZES = {"size_bytes": len(MESSAGE), "stored_bytes": len(BODY)}


def build_copy(stored: bytes, *, applied: bool = True, version: int = 1) -> repair_pb2.FoundBody:
    """Return a copy as another node offers it."""
    return repair_pb2.FoundBody(
        position=encode_position(POSITION),
        stored=stored,
        applied=applied,
        configuration_version=version,
    )


@pytest.fixture
def store(tmp_path: Path) -> Iterator[NodeStore]:
    """Yield a store whose log has one entry with a body, which is not applied."""
    with closing(NodeStore.open(tmp_path, cluster_id="c1", node=1)) as opened:
        opened.create_group(GROUP, REPLICA, INITIAL_CONFIGURATION)
        entry = Entry(POSITION[0], 1, EntryKind.COMMAND, b"payload", (BODY,))
        opened.write([AppendEntries(GROUP, (entry,))])
        yield opened


def build_repairer(store: NodeStore, *copies: repair_pb2.FoundBody) -> BodyRepairer:
    """Return a repairer whose peers all respond with these copies."""
    view = SimpleNamespace(node=1, members=lambda _: INITIAL_CONFIGURATION)
    runtime = SimpleNamespace(
        store=store,
        replicas={GROUP: SimpleNamespace(is_witness=False, applied_index=1)},
        host=SimpleNamespace(configuration=view.members),
        wait_durable=AsyncMock(),
    )
    response = repair_pb2.ReadBodiesResponse(copies=copies, searched=1)
    peers = SimpleNamespace(list_nodes=lambda: [2, 3], read_bodies=AsyncMock(return_value=response))
    nothing = repair_pb2.ReadBodiesResponse(searched=1)
    finder = SimpleNamespace(find_kept=AsyncMock(return_value=nothing))
    return BodyRepairer(view, runtime, peers, finder, Throttle(BackgroundBudget()), AsyncMock())


@pytest.mark.parametrize(
    ("applied", "version", "own_version", "is_accepted"),
    [
        pytest.param(True, 1, 5, True, id="same history"),
        pytest.param(True, FORCED_VERSION + 1, FORCED_VERSION + 5, True, id="both forced"),
        pytest.param(False, 1, 1, False, id="uncommitted entry"),
        pytest.param(True, 1, FORCED_VERSION + 1, False, id="earlier history"),
        pytest.param(True, FORCED_VERSION + 1, 1, False, id="later history"),
    ],
)
def test_a_body_without_a_record_must_come_from_the_same_entry(
    applied: bool, version: int, own_version: int, is_accepted: bool
) -> None:
    """An uncommitted entry or another history can have another body at the same position."""
    copy = build_copy(BODY, applied=applied, version=version)
    assert body_match.matches_applied(copy, None, own_version, lambda *_: BODY) is is_accepted


@pytest.mark.parametrize("applied", [True, False])
@pytest.mark.parametrize("version", [1, FORCED_VERSION + 1])
def test_a_recorded_hash_identifies_a_body_from_any_source(applied: bool, version: int) -> None:
    """Another message of the same size is rejected, whatever its source claims."""
    record = record_pb2.BlobRecord(sha256=hashlib.sha256(MESSAGE).digest(), **SIZES)
    right = build_copy(BODY, applied=applied, version=version)
    wrong = build_copy(OTHER_BODY, applied=applied, version=version)
    assert body_match.matches_applied(right, record, 1, lambda *_: BODY)
    assert not body_match.matches_applied(wrong, record, 1, lambda *_: BODY)


@pytest.mark.parametrize(("applied", "version"), [(False, 1), (True, FORCED_VERSION + 1)])
def test_a_first_part_from_another_entry_must_complete_its_blob(applied, version) -> None:
    """The first part of a blob has no hash of its own."""
    sha256 = hashlib.sha256(2 * MESSAGE).digest()
    record = record_pb2.BlobRecord(sha256=sha256, parts=[record_pb2.BlobPart(**SIZES)] * 2)
    assert body_match.matches_applied(build_copy(BODY), record, 1, lambda *_: None)
    for stored in (BODY, OTHER_BODY):
        copy = build_copy(stored, applied=applied, version=version)
        assert body_match.matches_applied(copy, record, 1, lambda *_: BODY) is (stored == BODY)


def test_a_body_is_needed_only_by_a_record_the_log_or_an_upload() -> None:
    """A cold body is not needed, even if it is scheduled for deletion."""
    store = model.MailStore()
    store.change(Put(keys.free_body(2, *model.COLD), b""))
    candidates = [*model.POSITIONS, (2, 1), (9, 2), (11, 0)]
    unneeded = [each for each in candidates if not body_match.is_needed(store, GROUP, each)]
    assert unneeded == [model.COLD, (2, 1), (9, 2), (11, 0)]


def test_only_a_first_part_has_later_parts() -> None:
    """The repair of one of them makes a rejected copy of the first part worth another check."""
    view = model.MailStore().view(GROUP)
    later = [body_match.read_later_parts(view, each) for each in (*model.PARTS, model.UPLOAD)]
    assert later == [(model.LAST_PART,), (), ()]


def test_a_copy_of_another_length_is_rejected() -> None:
    """The record also fixes the encoding, because packs and quotas depend on the stored size."""
    record = record_pb2.BlobRecord(sha256=hashlib.sha256(MESSAGE).digest(), **SIZES)
    record.stored_bytes += 1
    assert not body_match.matches_applied(build_copy(BODY), record, 1, lambda *_: BODY)


@pytest.mark.parametrize(
    ("offered", "expected"), [(BODY, BODY), (OTHER_BODY, None)], ids=["own", "other"]
)
async def test_an_unapplied_entry_accepts_only_its_own_body(
    store: NodeStore, offered: bytes, expected: bytes | None
) -> None:
    """The peers may have applied another entry at the same index."""
    store.discard_body(keys.body(GROUP, store.generation(GROUP), *POSITION))
    repairer = build_repairer(store, build_copy(offered))
    repairer.report(GROUP, POSITION)
    await repairer.run_round()
    assert store.body(GROUP, *POSITION) == expected


@pytest.mark.parametrize("is_fetched", [True, False], ids=["fetched", "stored by a restore"])
async def test_a_body_counts_as_missing_until_it_is_durable(
    store: NodeStore, is_fetched: bool
) -> None:
    """Another node deletes its copy as soon as this one no longer announces the body."""
    if is_fetched:
        store.discard_body(keys.body(GROUP, store.generation(GROUP), *POSITION))
    repairer = build_repairer(store, build_copy(BODY))
    repairer.missing.add(GROUP, POSITION)
    seen_at_flush = []
    repairer._runtime.wait_durable.side_effect = lambda: seen_at_flush.append(
        (store.body(GROUP, *POSITION), repairer.announce(GROUP, 2))
    )
    await repairer.run_round()
    assert seen_at_flush == [(BODY, [POSITION])]
    assert not repairer.announce(GROUP, 2)


async def test_an_unreadable_body_is_kept_although_no_peer_has_it(
    store: NodeStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The body is intact once the disk works again."""

    def fail(*_arguments: object) -> None:
        raise ReadFailedError("Input/output error")

    repairer = build_repairer(store)
    repairer.report(GROUP, POSITION)
    with monkeypatch.context() as patch:
        patch.setattr(store._backend, "get_many", fail)
        await repairer.run_round()
    assert not repairer.missing.get(GROUP)[POSITION].is_hopeless
    assert store.body(GROUP, *POSITION) == BODY


async def test_a_body_is_kept_if_its_file_could_not_be_restored(store: NodeStore) -> None:
    """RocksDB rejects every body of a blob file without a footer, even the intact ones."""
    damaged = BODY[:-1] + bytes((BODY[-1] ^ 1,))
    store.replace_body(GROUP, *POSITION, damaged)
    repairer = build_repairer(store)
    repairer._restore_frames.return_value = False
    repairer.report(GROUP, POSITION)
    await repairer.run_round()
    assert store.body(GROUP, *POSITION) == damaged


async def test_a_body_that_is_stored_again_during_the_search_is_kept(store: NodeStore) -> None:
    """A backup may supply it while the peers are being asked."""
    store.replace_body(GROUP, *POSITION, BODY[:-1] + bytes((BODY[-1] ^ 1,)))
    repairer = build_repairer(store)
    repairer._peers.read_bodies.side_effect = lambda *_: store.replace_body(GROUP, *POSITION, BODY)
    repairer.report(GROUP, POSITION)
    await repairer.run_round()
    assert store.body(GROUP, *POSITION) == BODY
