"""An audit accounts for every body of a replica, and its service tells the operator of damage."""

from types import SimpleNamespace

import grpc
import pytest
from tests.unit.node.repair_model import (
    BODIES,
    BODY_BYTES,
    COLD,
    FIRST,
    FIRST_PART,
    LAST_PART,
    MAIL,
    RECENT,
    SECOND,
    THIRD,
    UNUSED,
    ManualTime,
    RecordingThrottle,
    RepairNode,
    put_record,
)

from engine_machines import GROUP, OTHER
from mailraft.internal.v1 import audit_service_pb2 as pb
from mailraft.internal.v1 import repair_pb2
from mailraft.node.common.interfaces import Delete, DeleteBody, Put
from mailraft.node.common.throttle import BackgroundBudget
from mailraft.node.engine import keys
from mailraft.node.engine.errors import CorruptionError, StoreClosedError
from mailraft.node.repair import body_audit, lost_messages
from mailraft.node.repair.body_audit import AuditService, BodyAudit
from mailraft.node.repair.peers import encode_position
from mailraft.node.repair.scrub_progress import ScrubState


class AbortError(Exception):
    """A servicer has ended its call with the status code in the first argument."""


class CallContext:
    async def abort(self, code, details):
        raise AbortError(code, details)


def encode(*positions):
    """Return positions as a response lists them."""
    return [encode_position(each) for each in positions]


def finish(audit):
    """Run an audit to its end, and return its report."""
    list(audit.steps())
    return audit.report


@pytest.fixture
def node():
    """Return a node with an intact replica, whose unused body awaits the compaction of the log."""
    node = RepairNode()
    node.store.lose((10, 0), (10, 1))
    node.store.change(DeleteBody(*UNUSED))
    return node


@pytest.fixture
def store(node):
    """Return the node's store."""
    return node.store


@pytest.fixture
def throttle(monkeypatch):
    """Return the throttle that all calls of the service use."""
    throttle = RecordingThrottle()
    monkeypatch.setattr(body_audit, "Throttle", lambda _: throttle)
    return throttle


@pytest.fixture
def service(node):
    """Return the service for the calls that only read the node's replica."""
    repairs = SimpleNamespace(bodies=node.repairer)
    return AuditService(node.store, None, repairs, BackgroundBudget(), None)


def test_every_body_is_accounted_for(store):
    """A cold body needs no copy, and one that awaits its deletion is no orphan."""
    store.change(put_record(FIRST, references=3), put_record(FIRST_PART, LAST_PART, references=0))
    store.lose(SECOND)
    store.corrupt(THIRD)
    store.purge(RECENT)
    store.corrupt(RECENT)
    audit = BodyAudit(store, GROUP)
    store.purge(SECOND)  # The audit describes the state at its start.
    assert finish(audit) == pb.AuditBodiesResponse(
        applied_index=12,
        stored=7,
        stored_bytes=7 * BODY_BYTES - 2,
        referenced=5,
        references=7,
        cold=1,
        waiting=3,
        missing_count=1,
        missing=encode(SECOND),
        unreadable_count=1,
        unreadable=encode(THIRD),
        orphan_count=1,
        orphans=encode(RECENT),
        complete=True,
    )


def test_a_body_without_references_is_needed_until_its_record_is_gone(store):
    """An undelete may refer to it again. The local copy of a cold body is only waiting."""
    store.change(put_record(FIRST, references=0), Put(keys.free_body(2, *COLD), b""))
    store.lose(FIRST)
    store.replace_body(GROUP, *COLD, BODIES[COLD])
    report = finish(BodyAudit(store, GROUP))
    assert (list(report.missing), report.waiting, report.orphan_count) == (encode(FIRST), 3, 0)


@pytest.mark.parametrize(
    ("fault", "listed", "counted"),
    [
        ("lose", "missing", "missing_count"),
        ("corrupt", "unreadable", "unreadable_count"),
        ("purge", "orphans", "orphan_count"),
    ],
)
def test_the_lists_are_bounded_but_the_counts_are_not(store, monkeypatch, fault, listed, counted):
    """A response must fit in a message."""
    monkeypatch.setattr(body_audit, "LISTED_MAX", 2)
    for position in MAIL:
        getattr(store, fault)(position)
    report = finish(BodyAudit(store, GROUP))
    assert (list(getattr(report, listed)), getattr(report, counted)) == (encode(FIRST, SECOND), 3)


@pytest.mark.parametrize(("error", "text"), [("a bad blob", "a bad blob"), ("", "CorruptionError")])
def test_the_bodies_after_a_failed_scan_are_read_singly(store, monkeypatch, error, text):
    """Those that were purged or moved since the start of the audit are not missing."""
    monkeypatch.setattr(body_audit, "STEP_ROWS", 1)
    store.fail_reads(SECOND, CorruptionError(error))
    audit = BodyAudit(store, GROUP)
    store.change(Delete(keys.blob(*THIRD)), Put(keys.cold_body(*FIRST_PART), b"pack"))
    store.lose(THIRD, FIRST_PART, LAST_PART)
    sizes = [size_bytes for _, size_bytes in audit.steps()]
    report = audit.report
    assert (list(report.unreadable), list(report.missing)) == (encode(SECOND), encode(LAST_PART))
    assert (report.scan_error, report.stored, report.cold) == (text, 3, 2)
    assert report.stored_bytes == 2 * BODY_BYTES
    assert BODY_BYTES < sizes[-2] < 2 * BODY_BYTES, "a single read is throttled too"


@pytest.mark.parametrize("position", [FIRST, THIRD])
def test_a_shutdown_is_not_reported_as_damage(store, position):
    """That holds for the scan, and for the single reads after it."""
    store.fail_reads(SECOND, CorruptionError("a bad blob"))
    store.fail_reads(position, StoreClosedError("the node is shutting down"))
    audit = BodyAudit(store, GROUP)
    with pytest.raises(StoreClosedError):
        finish(audit)
    assert bool(audit.report.scan_error) is (position == THIRD)


@pytest.mark.parametrize(
    ("limit", "rows"), [("STEP_ROWS", [4, 4, 5, 4, 4]), ("STEP_BYTES", [4, 4])]
)
def test_a_step_is_bounded(store, monkeypatch, limit, rows):
    """The rows of one body stay together, and the schedule of deletions is read in steps too."""
    step_bytes = 2 * (BODY_BYTES + len(put_record(FIRST).value))
    monkeypatch.setattr(body_audit, limit, 4 if limit == "STEP_ROWS" else step_bytes)
    store.change(*(Put(keys.free_body(due_ms, 1), b"") for due_ms in range(6)))
    steps = list(BodyAudit(store, GROUP).steps())
    assert [count for count, _ in steps][: len(rows)] == rows
    assert steps[0] == (4, step_bytes)
    if limit == "STEP_ROWS":
        assert steps[len(rows) :] == []


async def test_an_audit_sends_its_progress_at_intervals(service, throttle, monkeypatch):
    """Meanwhile, another audit is refused."""
    monkeypatch.setattr(body_audit, "STEP_ROWS", 1)
    time = ManualTime(monkeypatch, body_audit)

    async def take_half_an_interval(*_):
        time.now_s += body_audit.SEND_S / 2

    throttle.pace = take_half_an_interval
    request = pb.AuditBodiesRequest(group=GROUP)
    for _ in range(2):
        progress = []
        async for response in service.AuditBodies(request, CallContext()):
            progress.append((response.stored, response.complete))
            with pytest.raises(AbortError, match="RESOURCE_EXHAUSTED"):
                await anext(service.AuditBodies(request, CallContext()))
        assert progress == [(2, False), (4, False), (6, False), (7, False), (8, False), (8, True)]


@pytest.mark.parametrize("method", ["AuditBodies", "ListLostMessages"])
@pytest.mark.parametrize("code", ["NOT_FOUND", "UNAVAILABLE", "DATA_LOSS"])
async def test_a_failed_read_does_not_end_like_a_complete_one(store, service, method, code):
    """The status tells a replica that has moved from a node that stops, and from damage."""
    if code == "UNAVAILABLE":
        store.close()
    if code == "DATA_LOSS":
        store.damage_row(keys.blob(*FIRST))
    request = SimpleNamespace(group=OTHER if code == "NOT_FOUND" else GROUP)
    with pytest.raises(AbortError) as raised:
        await anext(getattr(service, method)(request, CallContext()))
    assert raised.value.args[0] is grpc.StatusCode[code]


async def test_too_many_orphans_end_the_audit(store, service, monkeypatch):
    """The unfinished upload is a suspect too, until the schedule of deletions has been read."""
    monkeypatch.setattr(body_audit, "SUSPECTS_MAX", 1)
    assert finish(BodyAudit(store, GROUP)).complete
    store.purge(FIRST)
    with pytest.raises(AbortError, match="RESOURCE_EXHAUSTED"):
        await anext(service.AuditBodies(pb.AuditBodiesRequest(group=GROUP), CallContext()))


async def test_lost_messages_are_listed_in_throttled_steps(node, service, throttle, monkeypatch):
    """Only a step with a reference sends a response, and the last response says that it is."""
    monkeypatch.setattr(lost_messages, "STEP_ROWS", 1)
    node.repairer.missing.add(GROUP, FIRST).is_lost = True
    node.repairer.missing.add(GROUP, SECOND)
    call = service.ListLostMessages(pb.ListLostMessagesRequest(group=GROUP), CallContext())
    first, last = [each async for each in call]
    assert [list(each.bodies) for each in first.references] == [encode(FIRST)]
    assert (first.complete, last) == (False, pb.ListLostMessagesResponse(complete=True))
    assert len(throttle.steps) == 3


@pytest.fixture
def repairs(node):
    """Return the state of the repairs of a node with three damaged replicas."""
    damage = [repair_pb2.ReplicaDamage(group=1, missing_bodies=1)]
    for group in (2, 3, 4):
        damage.append(repair_pb2.ReplicaDamage(group=group, lost_bodies=2))
        for position in (SECOND, FIRST):
            node.repairer.missing.add(group, position).is_lost = True
    return SimpleNamespace(
        bodies=node.repairer,
        list_damage=lambda: damage,
        list_waiting_groups=lambda: [5],
        list_rebuilding_groups=lambda: [6],
        quarantine_reason="a table is lost",
        damage="shard 2 has lost bodies",
        counters=SimpleNamespace(completed=7),
        copies=SimpleNamespace(kept_names=["kept-1"]),
        files=SimpleNamespace(counts=SimpleNamespace(read=lambda: {"body": 8, "table": 1})),
    )


@pytest.mark.parametrize("list_bodies", [False, True])
async def test_lost_bodies_are_listed_on_request(store, repairs, monkeypatch, list_bodies):
    """The limit applies to all replicas together."""
    monkeypatch.setattr(body_audit, "LOST_LISTED_MAX", 3)
    service = AuditService(store, None, repairs, BackgroundBudget(), None)
    lost = [
        pb.LostBodies(group=2, positions=encode(FIRST, SECOND)),
        pb.LostBodies(group=3, positions=encode(FIRST)),
    ]
    response = await service.ListDamage(pb.ListDamageRequest(list_bodies=list_bodies), None)
    assert response == pb.ListDamageResponse(
        damaged_replicas=repairs.list_damage(),
        repairing=repairs.quarantine_reason,
        damage=repairs.damage,
        lost=lost if list_bodies else [],
    )


@pytest.mark.parametrize("begin", [False, True])
async def test_the_status_of_the_scrub_omits_no_finding(store, repairs, begin):
    """`check repair` takes an empty field for the absence of damage."""
    begun = []
    progress = {"begun_ms": 1, "completed_ms": 2, "completed_bytes": 3, "read_bytes": 4}
    state = ScrubState(passes=5, errors=6, **progress)
    scrub = SimpleNamespace(state=state, running=True, begin=lambda: begun.append(True))
    packs = SimpleNamespace(list_problems=lambda: ["lost"], list_unchecked=lambda: ["unchecked"])
    service = AuditService(store, scrub, repairs, BackgroundBudget(), packs)
    assert await service.Scrub(pb.ScrubRequest(begin=begin), None) == pb.ScrubResponse(
        passes=5,
        errors=6,
        running=True,
        waiting=[5],
        fetching=[6],
        repairing=repairs.quarantine_reason,
        damage=repairs.damage,
        repairs_completed=7,
        kept_copies=["kept-1"],
        damaged_replicas=repairs.list_damage(),
        lost_packs=["lost"],
        unchecked_packs=["unchecked"],
        disk_repairs=9,
        **progress,
    )
    assert bool(begun) is begin
