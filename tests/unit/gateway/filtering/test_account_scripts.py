"""Tests of concurrent changes to an account's scripts, and of the record of run-time errors."""

from __future__ import annotations

import asyncio

import pytest

from mailraft.accounts.scripts import error_log
from mailraft.accounts.scripts import store as scripts
from mailraft.accounts.scripts.error_log import ScriptFailure, append_failure, parse_failures
from mailraft.accounts.scripts.script_errors import (
    InvalidScriptError,
    ScriptActiveError,
    ScriptExistsError,
    ScriptNotFoundError,
    TooManyScriptsError,
)
from mailraft.accounts.scripts.store import AccountScripts
from mailraft.client import AsyncClient


def run_before_next_write(client, rival_change):
    """Make another gateway's change complete between the reads and the next write of a client."""
    write = client.write_documents

    async def write_late(*arguments, **options):
        del client.write_documents
        await rival_change()
        return await write(*arguments, **options)

    client.write_documents = write_late


async def test_a_change_is_checked_again_after_another_one(node):
    """A change that another gateway overtakes behaves as if it had started afterwards."""
    async with AsyncClient(node, insecure=True) as slow, AsyncClient(node, insecure=True) as fast:
        mine, rival = AccountScripts(slow, "alice"), AccountScripts(fast, "alice")
        run_before_next_write(slow, lambda: rival.put("a", b"keep;"))
        with pytest.raises(ScriptExistsError):
            await mine.put("a", b"stop;", replace=False)
        run_before_next_write(slow, lambda: rival.activate("a"))
        with pytest.raises(ScriptActiveError):
            await mine.delete("a")
        run_before_next_write(slow, lambda: rival.put("a", b"discard;"))
        await mine.rename("a", "b")
        assert await rival.get_active() == ("b", b"discard;")
        await rival.deactivate()
        run_before_next_write(slow, lambda: rival.delete("b"))
        with pytest.raises(ScriptNotFoundError):
            await mine.activate("b")
        assert (await mine.list(), await mine.get_active()) == ([], None)


async def test_concurrent_uploads_respect_the_limit(node, monkeypatch):
    """Of ten concurrent uploads, exactly as many succeed as the limit allows."""
    monkeypatch.setattr(scripts, "SCRIPTS_MAX", 6)
    async with AsyncClient(node, insecure=True) as client:
        account = AccountScripts(client, "alice")
        uploads = (account.put(f"s{number}", b"keep;", activate=True) for number in range(10))
        results = await asyncio.gather(*uploads, return_exceptions=True)
        assert sum(isinstance(each, TooManyScriptsError) for each in results) == 4
        assert sorted(each.active for each in await account.list()) == [False] * 5 + [True]


def test_the_error_log_is_bounded():
    """The log keeps the latest distinct errors, and a repeated error displaces no other."""
    content = b""
    for number in [*range(15), *[7] * 20]:
        content = append_failure(content, ScriptFailure(number, "a", "x" * 10_000, line=number))
    failures = parse_failures(content)
    assert [each.line for each in failures] == [5, 6, 8, 9, 10, 11, 12, 13, 14, 7]
    assert (failures[-1].count, len(failures[-1].message)) == (21, error_log.TEXT_MAX_CHARS)


@pytest.mark.parametrize("content", [b"\xff", b"{}", b"[1]", b'[{"time_ms":1e999}]', b"[" * 9_999])
def test_a_damaged_error_log_is_replaced(content):
    """Content that another client of the API wrote does not prevent recording an error."""
    failure = ScriptFailure(1, "a", "failed")
    assert parse_failures(append_failure(content, failure)) == [failure]


async def test_the_active_script_cannot_include_a_faulty_one(node):
    """Includes are checked when a script becomes active, so scripts can be stored in any order."""
    async with AsyncClient(node, insecure=True) as client:
        stored = AccountScripts(client, "alice")
        main = b'require "include"; include :global "site";\ninclude "part";'
        await stored.put("main", main)
        with pytest.raises(InvalidScriptError, match=r'^main: line 2: .* "part" does not exist'):
            await stored.activate("main")
        await stored.put("part", b'require "include"; include "main";')
        with pytest.raises(InvalidScriptError, match=r"^part: line 1: .* includes itself"):
            await stored.activate("main")
        await stored.put("part", b"keep", validate=False)
        with pytest.raises(InvalidScriptError, match=r"^part: line 1: .* expected"):
            await stored.activate("main")
        await stored.put("part", b"keep;")
        await stored.activate("main")
        with pytest.raises(InvalidScriptError, match="includes itself"):
            await stored.put("main", b'require "include"; include "main";')
        assert await stored.get_active() == ("main", main)
