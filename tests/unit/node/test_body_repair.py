"""A restore stores a body again only if the replica has lost it, and the copy is that body."""

import pytest
from tests.unit.node.repair_model import (
    BODIES,
    BODY_BYTES,
    COLD,
    FIRST,
    FIRST_PART,
    LAST_PART,
    PARTS,
    RECENT,
    SECOND,
    UPLOAD,
    MailStore,
    RecordingThrottle,
)

from engine_machines import GROUP
from mailraft.internal.v1 import backup_service_pb2 as pb
from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import Put
from mailraft.node.engine import keys
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.repair import body_repair
from mailraft.node.repair.body_repair import LocalBodyRepair
from mailraft.node.repair.peers import decode_position, encode_position
from mailraft.wire import errors


async def run_inline(function):
    """Run the work of a thread at once."""
    return function()


@pytest.fixture
def store():
    """Return a store in which alice has a plain, a large and a cold message."""
    store = MailStore()
    for number, position in enumerate((RECENT, FIRST_PART, COLD), 1):
        record = record_pb2.MessageRecord(body=encode_position(position))
        key = keys.message_record(account_key_prefix("alice"), number)
        store.change(Put(key, record.SerializeToString()))
    return store


@pytest.fixture
def repair(store):
    """Return the repair of the store's replica."""
    return LocalBodyRepair(store, GROUP, run_inline, RecordingThrottle())


async def replace(repair, copies):
    """Offer copies by their positions, and return the rejected positions."""
    request = pb.ReplaceBodiesRequest()
    for (index, ordinal), stored in copies.items():
        request.copies.add(index=index, ordinal=ordinal, stored=stored)
    return [decode_position(each) for each in (await repair.replace(request)).rejected]


@pytest.mark.parametrize("fault", ["lose", "corrupt", "damage_blob"])
async def test_lost_parts_are_named_until_their_copies_arrive(store, repair, fault):
    """Cold bodies are named separately, and a message that was purged has nothing to repair."""
    getattr(store, fault)(RECENT)
    getattr(store, fault)(LAST_PART)
    request = pb.RepairBodiesRequest(account_id="alice", messages=[1, 2, 3, 4])
    request.copies.add(message=1, stored=BODIES[SECOND])
    cold = [pb.StoredPart(message=3, index=COLD[0])]
    lost = [
        pb.StoredPart(message=1, index=RECENT[0], ordinal=RECENT[1]),
        pb.StoredPart(message=2, part=1, index=LAST_PART[0]),
    ]
    assert await repair.run(request) == pb.RepairBodiesResponse(lost=lost, cold=cold)
    assert repair.throttle.steps == [(BODY_BYTES, 0)] * 3
    request.copies[0].stored = BODIES[RECENT]
    request.copies.add(message=2, part=1, stored=BODIES[LAST_PART])
    assert await repair.run(request) == pb.RepairBodiesResponse(cold=cold)
    assert (store.read(RECENT), store.read(LAST_PART)) == (BODIES[RECENT], BODIES[LAST_PART])


async def test_a_copy_replaces_only_the_lost_body_that_it_matches(store, repair):
    """A body that is intact, cold or without a record needs no copy, so none is rejected."""
    store.lose(FIRST, RECENT, UPLOAD)
    copies = {each: BODIES[each] for each in (FIRST, COLD, UPLOAD)}
    copies |= {SECOND: BODIES[FIRST], RECENT: BODIES[FIRST]}
    assert await replace(repair, copies) == [RECENT]
    stored = [store.read(each) for each in copies]
    assert stored == [BODIES[FIRST], None, None, BODIES[SECOND], None]


async def test_a_first_part_is_accepted_only_if_it_completes_its_blob(store, repair):
    """It has no hash of its own, so its check needs the later parts."""
    store.lose(*PARTS)
    assert await replace(repair, {FIRST_PART: BODIES[FIRST_PART]}) == [FIRST_PART]
    assert repair.throttle.steps == [(2 * BODY_BYTES, 0), (BODY_BYTES, 0)]
    copies = {LAST_PART: BODIES[LAST_PART], FIRST_PART: BODIES[FIRST]}
    assert await replace(repair, copies) == [FIRST_PART]
    assert store.read(FIRST_PART) is None
    assert await replace(repair, {FIRST_PART: BODIES[FIRST_PART]}) == []
    assert store.read(FIRST_PART) == BODIES[FIRST_PART]


async def test_a_body_that_is_purged_during_its_check_is_not_stored(store):
    """Nothing would ever delete it."""

    async def purge_and_run(function):
        store.purge(FIRST)
        return function()

    store.lose(FIRST)
    repair = LocalBodyRepair(store, GROUP, purge_and_run, RecordingThrottle())
    assert await replace(repair, {FIRST: BODIES[FIRST]}) == []
    assert store.read(FIRST) is None


async def test_a_request_is_bounded(repair, monkeypatch):
    """A request at the limit is served."""
    monkeypatch.setattr(body_repair, "REPAIR_MESSAGES_MAX", 1)
    monkeypatch.setattr(body_repair, "REPLACED_BODIES_MAX", 1)
    await repair.run(pb.RepairBodiesRequest(account_id="alice", messages=[1]))
    await replace(repair, {FIRST: b""})
    with pytest.raises(errors.BadFieldError, match="messages: at most 1"):
        await repair.run(pb.RepairBodiesRequest(account_id="alice", messages=[1, 2]))
    with pytest.raises(errors.BadFieldError, match="copies: at most 1"):
        await replace(repair, {FIRST: b"", SECOND: b""})
