"""Tests that compiling scripts counts against the limits, whatever the cache retains."""

import asyncio
import threading

import pytest
import pytest_asyncio

from filtered_mail import DELIVERED, User, make_message, run_filtering_gateway
from imap_gateway import run_single_node
from mailraft.accounts.scripts.script_errors import ScriptQuotaError
from mailraft.accounts.scripts.store import AccountScripts
from mailraft.client import AsyncClient
from mailraft.gateway.filtering import scheduler, script_cache
from mailraft.gateway.filtering.options import FilterOptions

pytestmark = pytest.mark.asyncio(loop_scope="module")

FILE = 'require "fileinto"; fileinto "A";'


def pad(script, size_bytes):
    """Return a script that a comment extends to a size."""
    return (script + "#").ljust(size_bytes)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node(tmp_path_factory):
    """Yield the address of a node, and a client of it."""
    async with (
        run_single_node(tmp_path_factory.mktemp("node")) as address,
        AsyncClient(address, insecure=True) as store,
    ):
        yield address, store


@pytest.fixture
def compiled(monkeypatch):
    """Return the names of the scripts that gateways compile, each of which seems to take 3 s."""
    names, original, record = [], script_cache.compile_script, script_cache._Compilation
    monkeypatch.setattr(
        script_cache,
        "compile_script",
        lambda source, name, **options: names.append(name) or original(source, name, **options),
    )
    monkeypatch.setattr(script_cache, "_Compilation", lambda _, time_s: record(3, time_s))
    monkeypatch.setattr(script_cache, "EXEMPT_TIME_SHARE", 1e-12)
    return names


@pytest.mark.slow
async def test_included_scripts_have_a_total_size(node, compiled):
    """What exceeds the limit cannot be activated and is never compiled, and the mail is kept."""
    address, store = node
    main = 'require "include";' + "".join(f'include "{name}";' for name in "abcd") + "discard;"
    user = await User.create(store, main)
    for name in "abcd":
        await user.save(pad("", 1_000_000), name)
    with pytest.raises(ScriptQuotaError, match="in total"):
        await AccountScripts(store, user.name).activate("main")
    async with run_filtering_gateway(address) as gateway:
        for _ in range(3):
            assert await gateway.send(make_message(), user.address) == [DELIVERED]
    assert (compiled, await user.count_messages()) == (["main", *"abc"], {"INBOX": 3})
    assert ["in total" in each for each in await user.read_errors()] == [True]


async def test_an_evicted_script_is_not_compiled_for_each_message(node, compiled, monkeypatch):
    """Its messages are kept with an error until a compilation is exempt from the limit again."""
    address, store = node
    user = await User.create(store, pad(FILE, 1_000), ["A"])
    async with run_filtering_gateway(address, FilterOptions(cache_bytes=0)) as gateway:
        for _ in range(3):
            assert await gateway.send(make_message(), user.address) == [DELIVERED]
    assert (compiled, await user.count_messages()) == (["main"], {"A": 1, "INBOX": 2})
    assert "sieve_cache_bytes" in (await user.read_errors())[0]
    monkeypatch.setattr(script_cache, "EXEMPT_TIME_SHARE", 1e12)
    async with run_filtering_gateway(address, FilterOptions(cache_bytes=0)) as gateway:
        for _ in range(2):
            await gateway.send(make_message(), user.address)
    assert await user.count_messages() == {"A": 3, "INBOX": 2}


async def test_the_error_of_a_large_script_is_cached(node, compiled):
    """A script that does not compile needs almost no memory, and keeps reporting its own error."""
    address, store = node
    user = await User.create(store, pad("nonsense;", 100_000))
    async with run_filtering_gateway(address, FilterOptions(cache_bytes=10_000)) as gateway:
        for _ in range(2):
            await gateway.send(make_message(), user.address)
    assert (compiled, await user.read_errors()) == (["main"], ['unknown command "nonsense"'])


@pytest.mark.slow
async def test_large_scripts_leave_the_workers_to_other_users(node, monkeypatch):
    """A compilation that outlasts its delivery blocks no other account, and serves the retry."""
    address, store = node
    started, release, original = [], threading.Event(), script_cache.compile_script

    def compile_slowly(source, name, **options):
        if len(source) > script_cache.WORKER_COMPILE_MAX_BYTES:
            started.append(len(source))
            release.wait(60)
        return original(source, name, **options)

    monkeypatch.setattr(script_cache, "compile_script", compile_slowly)
    sizes = [200_000 + number for number in range(scheduler.WORKERS_MAX)]
    heavy = [await User.create(store, pad(FILE, size), ["A"]) for size in sizes]
    light = await User.create(store, pad(FILE, 1_000), ["A"])
    async with run_filtering_gateway(address) as gateway:
        try:
            with monkeypatch.context() as patch:
                patch.setattr(scheduler, "WORKER_TIMEOUT_S", 0.5)
                sends = (gateway.send(make_message(), user.address) for user in heavy)
                assert all(reply.startswith("4") for [reply] in await asyncio.gather(*sends))
            assert await gateway.send(make_message(), light.address) == [DELIVERED]
        finally:
            release.set()
        for user in heavy:
            assert await gateway.send(make_message(), user.address) == [DELIVERED]
            assert await user.count_messages() == {"A": 1}
    assert sorted(started) == sizes
