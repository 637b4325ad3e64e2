"""Tests that spools keep incoming messages intact and stay within the gateway's budget."""

from __future__ import annotations

import random
import tempfile
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import Mock

import pytest

from mailraft.common import temporary_files
from mailraft.gateway.common.spool import MIB, SpoolBudget, SpooledMessage, SpoolFullError


async def test_memory_stays_within_the_budget_and_data_intact() -> None:
    """Spools respect the memory limit, and any range reads back intact from memory, the file or
    both.
    """
    rng, budget = random.Random(1), SpoolBudget(memory_max_bytes=50_000)
    with ExitStack() as stack:
        spools = [(stack.enter_context(budget.open()), bytearray(b"head")) for _ in range(8)]
        for _ in range(200):
            (spool, expected), data = rng.choice(spools), rng.randbytes(rng.randrange(9_000))
            await spool.write(data)
            expected += data
            assert budget.memory_bytes <= 50_000
        for spool, expected in spools:
            message = SpooledMessage([b"head", b"", spool.get_extent_from(0)])
            assert message.open().read() == expected
            for _ in range(50):
                start, count = rng.randrange(len(expected)), rng.randrange(40_000)
                assert message.read(start, count) == expected[start : start + count]
    assert (budget.memory_bytes, budget.total_bytes) == (0, 0)


async def test_one_account_cannot_use_up_the_total() -> None:
    """An account's spool limit covers all its connections, and leaves capacity for other
    senders.
    """
    budget = SpoolBudget(total_max_bytes=300, account_max_bytes=100)
    with budget.open("alice") as first, budget.open("alice") as second, budget.open() as lmtp:
        await first.write(bytes(100))
        with pytest.raises(SpoolFullError, match="this account"):
            await second.write(b"x")
        await lmtp.write(bytes(200))
        with pytest.raises(SpoolFullError, match="too much mail"):
            await lmtp.write(b"x")
        first.close()
        await second.write(bytes(100))


async def test_large_messages_are_buffered_on_a_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without TMPDIR, the file is in /var/tmp, because /tmp may be in memory."""
    monkeypatch.delenv("TMPDIR", raising=False)
    create = Mock(wraps=tempfile.TemporaryFile)
    monkeypatch.setattr(tempfile, "TemporaryFile", create)
    with SpoolBudget().open() as spool:
        await spool.write(bytes(2 * MIB))
    assert create.call_args.kwargs["dir"] == Path("/var/tmp")


async def test_without_a_temporary_directory_memory_is_the_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A gateway that cannot create temporary files still accepts messages that fit in memory."""
    monkeypatch.setattr(temporary_files, "_DEFAULT_DIRECTORIES", ())
    monkeypatch.delenv("TMPDIR", raising=False)
    monkeypatch.chdir("/proc")  # The last resort is the working directory.
    with SpoolBudget(memory_max_bytes=3 * MIB).open() as spool:
        await spool.write(bytes(3 * MIB))
        with pytest.raises(SpoolFullError, match="temporary file"):
            await spool.write(b"x")
