"""The cached rows of a state view never differ from the rows on disk."""

from __future__ import annotations

import random
from itertools import product

import pytest

from engine_machines import GROUP, StoreMachine, append, apply, command
from mailraft.node.common.interfaces import Delete, DeleteRange, Effect, Put
from mailraft.node.engine import keys, view

PREFIXES = [keys.account_prefix(number, b"user%d" % number) for number in range(4)]
ROWS = [
    make(prefix)
    for prefix in PREFIXES
    for make in (
        keys.account_record,
        lambda prefix: keys.mailbox_record(prefix, 1),
        lambda prefix: keys.mailbox_role(prefix, 1),
        lambda prefix: keys.message_record(prefix, 1),
    )
]


def test_a_read_returns_the_latest_write(
    machine: StoreMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A view returns the latest value of a cached row after puts, deletes and range deletes."""
    monkeypatch.setattr(view, "CACHED_ROWS_MAX", 7)
    rng, rows, read = random.Random(1), dict[bytes, bytes](), machine.store.view(GROUP)
    for index in range(2, 200):
        effects: list[Effect] = []
        for key in rng.sample(ROWS, 4):
            if rng.random() < 0.7:
                rows[key] = rng.randbytes(rng.choice((1, 400, view.CACHED_ROW_BYTES_MAX + 1)))
                effects.append(Put(key, rows[key]))
            else:
                rows.pop(key, None)
                effects.append(Delete(key))
        if not rng.randrange(20):
            effects = [DeleteRange(*keys.account_rows(PREFIXES[0])), *effects]
            put = {effect.key for effect in effects if isinstance(effect, Put)}
            for key in [key for key in rows if key.startswith(PREFIXES[0]) and key not in put]:
                del rows[key]
        machine.store.write([append(command(index)), apply(index, *effects)])
        for key in rng.sample(ROWS, 8):
            assert read.get(key) == rows.get(key)
    assert len(read._cache) <= 7


def test_only_short_rows_of_accounts_and_mailboxes_are_cached(machine: StoreMachine) -> None:
    """The cache holds only short account and mailbox rows, so message reads evict nothing."""
    long = keys.mailbox_record(PREFIXES[0], 2)
    puts = [Put(key, b"x") for key in ROWS]
    puts.append(Put(long, bytes(view.CACHED_ROW_BYTES_MAX + 1)))
    machine.store.write([append(command(2)), apply(2, *puts)])
    read = machine.store.view(GROUP)
    for key in (*ROWS, long):
        assert read.get(key)
    assert set(read._cache) == {key for key in ROWS if key[key[2] + 3] in {1, 2, 4}}


def test_a_pinned_view_shows_nothing_that_is_written_later(
    machine: StoreMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A pinned view ignores later writes in gets and in scans, even when they are interleaved."""
    monkeypatch.setattr(view, "SCAN_BATCH_ROWS", 3)
    rows = {key: b"then" + key for key in sorted(ROWS)[1:-1]}
    machine.store.write([append(command(2)), apply(2, *map(Put, rows, rows.values(), strict=True))])
    pinned = machine.store.view(GROUP).pin()
    later = DeleteRange(min(ROWS), max(ROWS)), *(Put(key, b"now") for key in ROWS[::2])
    machine.store.write([append(command(3)), apply(3, *later)])
    assert pinned.get_many(ROWS) == [rows.get(key) for key in ROWS]
    for start, end in product(ROWS, ROWS):
        wanted = [(key, value) for key, value in rows.items() if start <= key < end]
        assert [(key, pinned.get(key)) for key, _ in pinned.scan(start, end)] == wanted
        assert list(pinned.scan(start, end, reverse=True)) == wanted[::-1]
