"""The check of a replica reads each row once, in bounded steps, and names each damaged body."""

import pytest
from tests.unit.node.repair_model import (
    BODY_BYTES,
    COLD,
    FIRST,
    LAST_PART,
    RECENT,
    SECOND,
    THIRD,
    UNAPPLIED,
    UNUSED,
    MailStore,
    ManualTime,
)

from engine_machines import GROUP, INITIAL_CONFIGURATION, all_entries, append, command
from mailraft.node.common.interfaces import CompactLog, LogBase, LogCorruptError
from mailraft.node.common.throttle import StepSizer
from mailraft.node.engine import keys
from mailraft.node.engine.errors import FileDamagedError
from mailraft.node.repair import replica_check
from mailraft.node.repair.replica_check import check_log, check_rows
from mailraft.node.repair.scrub_progress import ScrubPosition


@pytest.fixture
def store():
    """Return a store with two log entries, eight applied bodies, a cold one and ten state rows."""
    return MailStore()


async def check(store, sizer=None, after_step=lambda: None):
    """Check the replica, and return the rows and bytes of each step, and the reported bodies."""
    steps = []
    reported = []
    position = ScrubPosition()
    async for step in check_rows(store, GROUP, position, lambda _, e: reported.append(e), sizer):
        steps.append(step)
        after_step()
        assert len(steps) < 100, "the check makes no progress"
    assert (position.section, position.key) == (2, "")
    return steps, reported


async def test_the_steps_account_for_all_that_was_read(store):
    """The throttle and the progress of a pass depend on these numbers."""
    log_bytes = sum(each.size_bytes for each in all_entries(store))
    state_bytes = sum(len(key) + len(value) for key, value in store.rows(GROUP))
    assert await check(store) == ([(2, log_bytes), (9, 8 * BODY_BYTES), (10, state_bytes)], [])


@pytest.mark.parametrize(
    ("limit", "value", "scale", "rows"),
    [
        ("STEP_ROWS", 4, 1.0, [2, 4, 4, 1, 4, 4, 2]),
        ("STEP_ROWS", 4, 2.0, [2, 8, 1, 8, 2]),
        ("STEP_BYTES", 2 * BODY_BYTES, 1.0, [1, 1, 2, 2, 2, 3, 0]),
        ("STEP_BYTES", 2 * BODY_BYTES, 2.0, [2, 4, 5, 0]),
    ],
)
async def test_a_step_is_bounded(store, monkeypatch, limit, value, scale, rows):
    """The sizer scales both limits. The cold body is a row without bytes."""
    monkeypatch.setattr(replica_check, limit, value)
    sizer = StepSizer()
    sizer.scale = scale
    steps, _ = await check(store, sizer)
    assert [count for count, _ in steps][: len(rows)] == rows


@pytest.mark.parametrize("fault", ["lose", "corrupt", "damage_blob"])
@pytest.mark.parametrize("step_rows", [1, 500])
async def test_each_damaged_body_is_reported_once(store, monkeypatch, fault, step_rows):
    """A new scan continues after an unreadable body, and still knows which bodies are cold."""
    monkeypatch.setattr(replica_check, "STEP_ROWS", step_rows)
    damaged = [FIRST, THIRD, LAST_PART]
    for position in damaged:
        getattr(store, fault)(position)
    _, reported = await check(store)
    assert reported == damaged


async def test_a_damaged_local_copy_of_a_cold_body_is_reported(store):
    """It would stop a snapshot until it is deleted."""
    store.corrupt(COLD)
    _, reported = await check(store)
    assert reported == [COLD]


@pytest.mark.parametrize("change", ["", "time", "generation"])
async def test_a_scan_is_replaced_when_it_is_old_or_obsolete(store, monkeypatch, change):
    """It would keep deleted files on the disk, and show a state that is no longer in use."""
    monkeypatch.setattr(replica_check, "STEP_ROWS", 1)
    time = ManualTime(monkeypatch, replica_check)
    steps = check_rows(store, GROUP, ScrubPosition(section=1), lambda *_: None)
    for _ in ("log", "first row"):
        await anext(steps)
    store.purge(SECOND)
    if change == "time":
        time.now_s += replica_check.ITERATOR_S_MAX
    if change == "generation":
        monkeypatch.setattr(store, "generation", lambda _: 2)
    assert sum([rows async for rows, _ in steps]) == (8 if change else 9)


@pytest.mark.parametrize("place", ["record", "body", "log"])
async def test_a_damaged_table_ends_the_check(store, place):
    """Its file may be restored, so neither a body nor the log counts as corrupt."""
    if place == "record":
        store.damage_row(keys.blob(*SECOND))
    elif place == "body":
        store.fail_reads(SECOND, FileDamagedError("damaged row of a table"))
    else:
        store.damage(keys.LOG, keys.log_entry(GROUP, UNUSED[0]))
    with pytest.raises(FileDamagedError, match="damaged row"):
        await check(store)


async def list_log_damage(store, after_step=lambda: None):
    """Check the log, and return the entries of each step, and the reported bodies."""
    counts = []
    reported = []
    async for count, _ in check_log(store, GROUP, lambda _, each: reported.append(each)):
        counts.append(count)
        after_step()
        assert len(counts) < 100, "the check makes no progress"
    return counts, reported


async def test_the_check_of_the_log_continues_after_damaged_bodies(store):
    """It reads single entries only until it has passed the damage, and ignores later entries."""
    store.write([append(*map(command, range(11, 16)))])
    store.lose(*UNAPPLIED)

    def extend_log():
        store.write([append(command(store.log_range(GROUP)[1] + 1))])

    assert await list_log_damage(store, extend_log) == ([1, 1, 1, 5], UNAPPLIED)


async def test_the_first_entry_of_the_log_is_checked(store):
    """The check begins right after the base."""
    store.corrupt(RECENT)
    assert await list_log_damage(store) == ([1, 1, 1], [RECENT])


async def test_a_log_whose_end_is_unknown_is_not_taken_for_empty(store):
    """The table with its last entry was damaged when the store was opened."""
    store.lose(UNAPPLIED[0])
    state = store._state(GROUP)
    state.last_index = store.get_base(GROUP).index
    state.lacks_last_index = True
    _, reported = await list_log_damage(store)
    assert reported == [UNAPPLIED[0]]


async def test_a_compaction_during_the_check_hides_no_damage(store, monkeypatch):
    """The damaged entry is the first one of the log when it is found."""
    read_entries = replica_check.disk_reads.read_entries

    async def compact_and_read(*arguments):
        if not arguments[4]:  # The check has begun to read single entries.
            store.write([CompactLog(GROUP, LogBase(RECENT[0], 1, INITIAL_CONFIGURATION))])
        return await read_entries(*arguments)

    monkeypatch.setattr(replica_check.disk_reads, "read_entries", compact_and_read)
    store.lose(UNAPPLIED[0])
    assert await list_log_damage(store) == ([1, 1], [UNAPPLIED[0]])


async def test_an_entry_with_a_wrong_but_intact_body_is_corrupt(store):
    """No body can be named, so the replica must be rebuilt."""
    store.replace_body(GROUP, *UNAPPLIED[0], store.read(FIRST))
    with pytest.raises(LogCorruptError, match="log entry 10"):
        await list_log_damage(store)
