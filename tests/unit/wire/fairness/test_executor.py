"""Tests of the thread pool whose threads the accounts get in turn."""

import asyncio
import gc
import os
import sys
import threading
import weakref
from functools import partial
from unittest import mock

import pytest

from mailraft.accounts.administration import passwords
from mailraft.accounts.administration.context import AdminContext
from mailraft.cluster.process import compose
from mailraft.wire.fairness.account_shares import current_account
from mailraft.wire.fairness.executor import DEFAULT_THREADS, NICE_INCREMENT, FairExecutor

TIMEOUT_S = 60


def submit(executor, account, function):
    """Submit a function for an account, and return the future of its result."""
    current_account.set(account)
    return asyncio.get_running_loop().run_in_executor(executor, function)


async def test_accounts_take_turns():
    """A quiet account does not wait for the whole queue of a busy one."""
    order = []
    is_queued = threading.Event()
    with FairExecutor(1, "test") as executor:
        # The thread would otherwise work through the queue before the quiet account has joined it.
        calls = [submit(executor, "busy", partial(is_queued.wait, TIMEOUT_S))]
        accounts = ["busy"] * 10 + ["quiet"]
        calls += [submit(executor, each, partial(order.append, each)) for each in accounts]
        is_queued.set()
        await asyncio.gather(*calls)
    assert sorted(order) == accounts
    assert order.index("quiet") == 0


async def test_a_thread_continues_while_the_event_loop_is_busy():
    """It takes the waiting functions in turns, and an account that has just run goes last."""
    started = threading.Event()
    released = threading.Event()
    finished = threading.Event()
    order = []
    with FairExecutor(1, "test") as executor:
        results = [submit(executor, "a", lambda: started.set() or released.wait(TIMEOUT_S))]
        assert started.wait(TIMEOUT_S)
        results += [submit(executor, each, partial(order.append, each)) for each in "aaabbc"]
        results.append(submit(executor, "a", finished.set))
        released.set()
        assert finished.wait(TIMEOUT_S)
        await asyncio.gather(*results)
    assert "".join(order) == "bcabaa"


def test_finished_and_cancelled_work_is_freed_at_once():
    """Its arguments can be large messages, so they must not wait for a garbage collection."""

    class Message:
        def fail(self):
            raise ValueError

    released = threading.Event()
    messages = [Message(), Message()]
    references = [weakref.ref(each) for each in messages]
    gc.disable()
    try:
        with FairExecutor(1, "test") as executor:
            executor.submit(released.wait, TIMEOUT_S)
            executor.submit(messages.pop().fail)
            executor.submit(messages.pop().fail).cancel()
            is_cancelled_work_freed = references[0]() is None
            released.set()
        assert is_cancelled_work_freed
        assert references[1]() is None
    finally:
        gc.enable()


def test_work_fails_after_a_shutdown():
    """Its caller would otherwise wait forever."""
    executor = FairExecutor(1, "test")
    executor.shutdown()
    for _ in range(3):
        assert isinstance(executor.submit(int).exception(TIMEOUT_S), RuntimeError)


async def test_cancelled_work_keeps_its_thread_only_if_it_has_started():
    """Cancelled work that waits never runs, and an error also releases the thread."""
    started = threading.Event()
    released = threading.Event()
    order = []

    def block():
        started.set()
        released.wait(TIMEOUT_S)

    with FairExecutor(2, "test", per_account_max=1) as executor:
        running = submit(executor, "busy", block)
        waiting = submit(executor, "busy", partial(order.append, "cancelled"))
        await asyncio.to_thread(started.wait, TIMEOUT_S)
        running.cancel()
        waiting.cancel()
        last = submit(executor, "busy", partial(order.append, "busy"))
        with pytest.raises(ValueError, match="invalid literal"):
            await submit(executor, "quiet", partial(int, "text"))
        await submit(executor, "quiet", partial(order.append, "quiet"))
        released.set()
        await last
    assert order == ["quiet", "busy"]


def test_a_pool_outlives_an_event_loop():
    """The slot of a function that ends after its loop is not lost."""
    released = threading.Event()

    async def abandon():
        submit(executor, "busy", partial(released.wait, TIMEOUT_S))

    async def compute():
        released.set()
        return await submit(executor, "busy", partial(int, "7"))

    with FairExecutor(1, "test") as executor:
        asyncio.run(abandon())
        assert asyncio.run(compute()) == 7


def test_an_account_cannot_fill_the_default_executor_of_a_server():
    """Another account gets a thread at once, and work without an account can use all of them."""
    released = threading.Event()

    async def serve():
        block = partial(released.wait, TIMEOUT_S)
        busy = [submit(None, "busy", block) for _ in range(2 * DEFAULT_THREADS)]
        await submit(None, "quiet", released.set)
        assert all(await asyncio.gather(*busy))
        meet = partial(threading.Barrier(DEFAULT_THREADS).wait, TIMEOUT_S)
        await asyncio.gather(*(submit(None, "", meet) for _ in range(DEFAULT_THREADS)))
        return 0

    assert compose._run(serve()) == 0


async def test_new_passwords_are_hashed_in_turns(monkeypatch):
    """One user's many changes of a password do not delay that of another user."""
    order = []
    # No hash ends before all of them have been requested.
    requested = threading.Event()

    def record(password, _salt):
        requested.wait(TIMEOUT_S)
        order.append(password)

    async def change(account):
        current_account.set(account)
        await passwords.hash_new_password(AdminContext(None, None), account, f"secret of {account}")

    monkeypatch.setattr(passwords.passwords, "hash_password", record)
    changes = asyncio.gather(*map(change, ["busy"] * 30 + ["quiet"]))
    await asyncio.sleep(0)
    requested.set()
    await changes
    assert order.index("secret of quiet") < 20


async def test_a_thread_yields_to_the_event_loop():
    """It has a lower priority, and the switch interval is short until the last function ends."""
    usual_s = sys.getswitchinterval()
    released = threading.Event()
    with FairExecutor(2, "test") as executor:
        started = threading.Event()
        blocked = submit(executor, "a", lambda: started.set() or released.wait(TIMEOUT_S))
        started.wait(TIMEOUT_S)
        thread_nice = await submit(executor, "b", partial(os.nice, 0))
        interval_s = sys.getswitchinterval()
        released.set()
        await blocked
    assert thread_nice == min(os.nice(0) + NICE_INCREMENT, 19)
    assert interval_s < usual_s / 10
    assert sys.getswitchinterval() == usual_s


async def test_a_thread_runs_if_its_priority_cannot_be_lowered(monkeypatch):
    """The systemd units of earlier releases forbid that system call in gateways."""
    monkeypatch.setattr(os, "setpriority", mock.Mock(side_effect=PermissionError))
    with FairExecutor(1, "test") as executor:
        assert await submit(executor, "a", partial(os.nice, 0)) == os.nice(0)
