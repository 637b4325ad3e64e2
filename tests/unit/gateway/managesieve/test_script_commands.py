"""The ManageSieve commands for scripts (RFC 5804 sections 2.5 to 2.12)."""

from __future__ import annotations

import asyncio
import codecs
import threading

import pytest

import imap_gateway
from listeners import run_listener
from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.accounts.scripts import store as scripts
from mailraft.accounts.scripts import validation
from mailraft.accounts.scripts.error_log import ERRORS_DOCUMENT, ScriptFailure, append_failure
from mailraft.client import AsyncClient, PutDocument, errors
from mailraft.common.current_account import current_account
from mailraft.gateway.auth.logins import LoginManager
from mailraft.gateway.managesieve.server import ManageSieveServer
from mailraft.gateway.managesieve.settings import ManageSieveOptions
from mailraft.wire.fairness.executor import FairExecutor
from managesieve_client import PASSWORD_HASH, connect

SCRIPT = 'require "fileinto";\r\nfileinto "Grüße";\r\n'.encode()


async def test_a_script_is_stored_activated_renamed_and_deleted(sieve, store):
    """Each command has the effect and the response code that the RFC specifies."""
    assert await sieve.ok("LISTSCRIPTS") == []
    await sieve.ok('SETACTIVE ""')
    for command in ('GETSCRIPT "a"', 'SETACTIVE "a"', 'DELETESCRIPT "a"', 'RENAMESCRIPT "a" "b"'):
        assert (await sieve(command)).result == "NO NONEXISTENT"
    await sieve.ok('PUTSCRIPT "a"', SCRIPT)
    await sieve.ok('putscript "b" "keep;"')
    await sieve.ok('SETACTIVE "a"')
    assert await sieve.ok("LISTSCRIPTS") == [[b"a", b"ACTIVE"], [b"b"]]
    assert (await sieve('DELETESCRIPT "a"')).result == "NO ACTIVE"
    assert (await sieve('RENAMESCRIPT "a" "b"')).result == "NO ALREADYEXISTS"
    await sieve.ok('RENAMESCRIPT "a" "c"')
    assert await sieve.ok("LISTSCRIPTS") == [[b"b"], [b"c", b"ACTIVE"]]
    assert await sieve.ok('GETSCRIPT "c"') == [[SCRIPT]]
    await sieve.ok('SETACTIVE ""')
    await sieve.ok('DELETESCRIPT "b"')
    await sieve.ok('DELETESCRIPT "c"')
    assert (await store.get_account("alice")).documents == 0


async def test_an_invalid_script_replaces_nothing(sieve, store):
    """Errors have the form from which Roundcube takes line numbers, and nothing is stored."""
    await sieve.ok('PUTSCRIPT "a"', SCRIPT)
    response = await sieve('PUTSCRIPT "a"', b'keep;\r\n  explode;\r\nfileinto "x";\r\n')
    first, second = response.text.splitlines()
    assert response.result == "NO"
    assert first.startswith("a: line 2: column 3: ")
    assert second.startswith("a: line 3: column 1: ")
    assert (await sieve("CHECKSCRIPT", b"\nexplode;")).text.startswith("line 2: column 1: ")
    assert (await sieve('PUTSCRIPT "a"', b"")).text == "the script is empty"
    await sieve.ok("CHECKSCRIPT", b"keep;")
    assert await sieve.ok('GETSCRIPT "a"') == [[SCRIPT]]
    await scripts.AccountScripts(store, "alice").put("imported", b"explode;", validate=False)
    assert (await sieve('SETACTIVE "imported"')).text.startswith("imported: line 1: ")


async def test_scripts_as_editors_save_them(sieve):
    """Byte order marks and UTF-16 are converted, and other encodings are named as the cause."""
    text = SCRIPT.decode()
    accepted = [text.encode(each) for each in ("utf-8-sig", "utf-16", "utf-32")]
    for data in (*accepted, codecs.BOM_UTF16_BE + text.encode("utf-16-be")):
        await sieve.ok('PUTSCRIPT "a"', data)
        assert await sieve.ok('GETSCRIPT "a"') == [[SCRIPT]]
    for data, cause in (
        (text.encode("latin-1"), "line 2: the byte 0xFC is not valid UTF-8"),
        (text.encode("utf-16-le"), "UTF-16 or binary"),
        (text.encode("utf-16")[:-1], "begins as UTF-16 but is damaged"),
    ):
        assert cause in (await sieve('PUTSCRIPT "a"', data)).text


async def test_script_names(sieve):
    """Names of 128 characters and with quotes are kept, and forbidden ones are refused."""
    names = sorted([b'a "b" \\ {5+}', "\N{POSTBOX}".encode() * 128, b".."])
    for name in names:
        await sieve.ok("PUTSCRIPT", name, b"keep;")
    await sieve.ok(rb'SETACTIVE "a \"b\" \\ {5+}"')
    for name in (b"", b"a/b", b"a\r\nOK", "\u2028".encode(), b"\xff", b"x" * 513):
        response = await sieve("PUTSCRIPT", name, b"keep;")
        assert (response.result, "name" in response.text) == ("NO", True)
    assert [line[0] for line in await sieve.ok("LISTSCRIPTS")] == names


async def test_quotas(sieve, monkeypatch):
    """HAVESPACE and PUTSCRIPT agree on the limits, and a replaced script does not count."""
    monkeypatch.setattr(scripts, "SCRIPTS_MAX", 2)
    monkeypatch.setattr(scripts, "SCRIPTS_TOTAL_MAX_BYTES", 100)
    for name, size, result in (
        ("a", 60, "OK"),
        ("b", 41, "NO QUOTA"),
        ("b", 40, "OK"),
        ("a", 55, "OK"),
        ("c", 5, "NO QUOTA/MAXSCRIPTS"),
        ("a", validation.SCRIPT_MAX_BYTES + 1, "NO QUOTA/MAXSIZE"),
        ("a", 3 * validation.SCRIPT_MAX_BYTES, "NO QUOTA/MAXSIZE"),
    ):
        assert (await sieve(f'HAVESPACE "{name}" {size}')).result == result
        assert (await sieve(f'PUTSCRIPT "{name}"', b"keep;".ljust(size))).result == result
    await sieve.ok('RENAMESCRIPT "a" "c"')


async def test_the_user_reads_run_time_errors(sieve, store):
    """The recent errors are a download that consists of comments, whatever the message held."""
    assert await sieve.ok('GETSCRIPT "mailraft/errors"') == [[b"# No script has failed.\r\n"]]
    failure = ScriptFailure(86_400_000, "a", "too many\r\nredirects", 3, 5, "<1@example.org>")
    content = append_failure(append_failure(b"", failure), failure)
    await store.write_documents("alice", [PutDocument(ERRORS_DOCUMENT, content)])
    [[log]] = await sieve.ok('GETSCRIPT "mailraft/errors"')
    assert log == (
        b'# 1970-01-02T00:00:00Z script "a", line 3, column 5: too many??redirects '
        b"(occurrences: 2, last message: <1@example.org>)\r\n"
    )


async def test_compilation_blocks_no_other_session(start_server, monkeypatch):
    """While a large script compiles, another session can store a small one."""
    compile_script, started, finish = (
        validation.compile_script,
        threading.Event(),
        threading.Event(),
    )

    def compile_slowly(source, name):
        if name == "large":
            started.set()
            assert finish.wait(30)
        return compile_script(source, name)

    monkeypatch.setattr(validation, "compile_script", compile_slowly)
    port = await start_server()
    async with connect(port) as first, connect(port) as second:
        large = asyncio.create_task(first.ok('PUTSCRIPT "large"', b"keep;".ljust(100_000)))
        await asyncio.to_thread(started.wait, 30)
        await second.ok('PUTSCRIPT "small"', b"keep;")
        finish.set()
        await large


async def test_scripts_are_compiled_in_the_turn_of_their_account(sieve, monkeypatch):
    """The many scripts of one account therefore do not delay those of another."""
    owners = []
    submit = FairExecutor.submit

    def record(executor, *arguments):
        if executor is validation._SMALL_SCRIPT_THREAD:
            owners.append(current_account.get())
        return submit(executor, *arguments)

    monkeypatch.setattr(FairExecutor, "submit", record)
    await sieve.ok("CHECKSCRIPT", b"keep;")
    assert owners == ["alice"]


async def test_a_store_failure_is_temporary(sieve, monkeypatch):
    """A command gets TRYLATER while the store is unavailable, and the session continues."""

    async def fail(*_, **__):
        raise errors.NoLeaderError("no leader")

    with monkeypatch.context() as patch:
        patch.setattr(AsyncClient, "write_documents", fail)
        assert (await sieve('PUTSCRIPT "a"', SCRIPT)).result == "NO TRYLATER"
    await sieve.ok('PUTSCRIPT "a"', SCRIPT)


async def test_scripts_need_feature_level_4(tmp_path):
    """Before the upgrade is finalized there are no scripts, and PUTSCRIPT names the remedy."""
    async with (
        imap_gateway.run_single_node(tmp_path, feature_level=3) as address,
        AsyncClient(address, insecure=True) as store,
    ):
        await store.create_account("alice")
        await store.set_password("alice", PASSWORD_HASH)
        logins = LoginManager(store, AddressResolver(store))
        server = ManageSieveServer(store, logins, ManageSieveOptions(plain_login=True))
        async with run_listener(server.serve) as port, connect(port) as sieve:
            assert await sieve.ok("LISTSCRIPTS") == []
            assert "upgrade finalize" in (await sieve('PUTSCRIPT "a"', SCRIPT)).text


@pytest.mark.parametrize("command", ['PUTSCRIPT "b" "keep;"', 'GETSCRIPT "a"', "LISTSCRIPTS"])
async def test_a_session_never_reaches_a_recreated_account(sieve, store, command):
    """After the account is deleted and its name is used again, the old session gets BYE."""
    await store.delete_account("alice", force=True)
    await store.create_account("alice")
    successor = scripts.AccountScripts(store, "alice")
    await successor.put("a", SCRIPT)
    response = await sieve(command)
    assert (response.result, response.lines) == ("BYE", [])
    assert [each.name for each in await successor.list()] == ["a"]
