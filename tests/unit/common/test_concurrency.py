"""Tests of the wait for shared work."""

import asyncio
import gc

import pytest

from mailraft.common.concurrency import wait_shielded


@pytest.mark.parametrize("has_other_caller", [False, True])
async def test_a_failure_after_a_cancellation_is_not_logged(has_other_caller, caplog):
    """The work continues without the cancelled caller, and its error reaches the other one."""
    work = asyncio.get_running_loop().create_future()
    callers = [asyncio.create_task(wait_shielded(work)) for _ in range(1 + has_other_caller)]
    await asyncio.sleep(0)
    callers[0].cancel()
    await asyncio.wait(callers[:1])
    assert not work.done()
    work.set_exception(ConnectionRefusedError())
    await asyncio.sleep(0)
    if has_other_caller:
        with pytest.raises(ConnectionRefusedError):
            await callers[1]
    del work, callers
    gc.collect()
    assert not caplog.records
