"""The number of attempts follows the backlog, within the limits on memory and on the relay."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from prometheus_client import CollectorRegistry

from mailraft.accounts.queue.entries import EntryRef
from mailraft.client import errors
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.gateway.outgoing import release
from mailraft.gateway.outgoing.release import SUBMISSION_POLICY, SubmissionHandler
from mailraft.gateway.outgoing.release_status import ReleaseStatus
from mailraft.gateway.queue.attempt import EntryProcessor, LargeEntryLimitError, Outcome
from mailraft.gateway.queue.attempt_limit import AttemptLimit
from mailraft.gateway.queue.claim import SMALL_PAYLOAD_MAX_BYTES
from mailraft.gateway.queue.runner import QueueRunner
from mailraft.wire import memory
from released_mail import ANNA, BOB, CAROL, DAVE, ReleaseSite, run_release_site
from virtual_time import in_virtual_time, pass_virtual_time
from waiting import wait_until

SUCCESS = Outcome("done", "", allows_more=True)
LARGE_BODY = b"\r\n" + b"A line of text\r\n" * (SMALL_PAYLOAD_MAX_BYTES // 8)


class SlowProcessor:
    """Ends each attempt after one second with `result`, and records how many run together."""

    def __init__(self) -> None:
        self.result: Outcome | Exception = SUCCESS
        self.active = 0
        self.active_max = 0
        self.started = 0

    async def process(self, _ref: EntryRef, _new_entry: object) -> Outcome:
        self.started += 1
        self.active += 1
        self.active_max = max(self.active_max, self.active)
        await pass_virtual_time(1)
        self.active -= 1
        if isinstance(self.result, Exception):
            raise self.result
        return self.result


@asynccontextmanager
async def run_queue(processor: SlowProcessor, backlog: int) -> AsyncIterator[QueueRunner]:
    """Run a queue for submissions that has some entries, and whose polls find nothing."""
    metrics = GatewayMetrics(CollectorRegistry())
    runner = QueueRunner(AsyncMock(), "submit", processor, SUBMISSION_POLICY, metrics)
    runner._run_poll = AsyncMock(return_value=False)
    for number in range(backlog):
        runner.offer(EntryRef(ANNA, "", "submit", str(number)))
    runner.start()
    try:
        yield runner
    finally:
        await runner.stop(0)


@in_virtual_time
async def test_the_attempts_follow_the_backlog() -> None:
    """Their number doubles in each round up to the maximum, and falls when the backlog is gone."""
    processor = SlowProcessor()
    async with run_queue(processor, 16 + 32 + 64 + 64) as runner:
        await pass_virtual_time(0.5)
        active = []
        for _ in range(5):
            active.append(processor.active)
            await pass_virtual_time(1)
        assert active == [16, 32, 64, 64, 0]
        assert runner._limit.value == 16


@pytest.mark.parametrize(
    "result",
    [
        Outcome("done", ""),
        Outcome("deferred", ""),
        errors.UnavailableError("the shard has no leader"),
    ],
)
@in_virtual_time
async def test_only_unhindered_successes_add_attempts(result: Outcome | Exception) -> None:
    """A busy relay, a deferral and an error of the store cause no further claims."""
    processor = SlowProcessor()
    processor.result = result
    async with run_queue(processor, 100):
        await pass_virtual_time(10)
    assert (processor.started, processor.active_max) == (100, 16)


@in_virtual_time
async def test_an_outage_of_the_relay_ends_the_further_attempts() -> None:
    """After their pause, the attempts resume at the lowest number."""
    processor = SlowProcessor()
    async with run_queue(processor, 1_000):
        await pass_virtual_time(2.5)
        assert processor.active == 64
        processor.result = Outcome("deferred", "", is_service_down=True)
        await pass_virtual_time(SUBMISSION_POLICY.service_down_pause_s)
        assert processor.active == 0
        await pass_virtual_time(1)
        assert processor.active == 16


@in_virtual_time
async def test_a_shutdown_lets_attempts_finish_and_starts_no_others() -> None:
    """An attempt that was interrupted might be repeated."""
    processor = SlowProcessor()
    async with run_queue(processor, 100) as runner:
        await pass_virtual_time(0.5)
        await runner.stop(10)
    assert (processor.started, processor.active) == (16, 0)


@pytest.mark.parametrize(("budget_mib", "expected"), [(300, 16), (1_152, 32), (4_096, 64)])
def test_a_small_memory_budget_lowers_the_maximum(
    monkeypatch: pytest.MonkeyPatch, budget_mib: int, expected: int
) -> None:
    """The attempts shrink with the budget as caches do, but never below their usual number."""
    monkeypatch.setattr(memory.process_budget, "limit_bytes", budget_mib * memory.MIB)
    limit = AttemptLimit(SUBMISSION_POLICY)
    for _ in range(100):
        limit.increase()
    assert limit.value == expected


@pytest.fixture
async def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ReleaseSite]:
    """Yield a site whose gateways begin with their most attempts, as after a backlog."""
    initialize = AttemptLimit.__init__

    def begin_at_maximum(limit: AttemptLimit, policy: object) -> None:
        initialize(limit, policy)
        limit.value = limit._maximum

    monkeypatch.setattr(AttemptLimit, "__init__", begin_at_maximum)
    monkeypatch.setattr(release, "TRANSFER_WAIT_MAX_S", 3_600)
    async with run_release_site(tmp_path) as running:
        yield running


@pytest.fixture
def results(monkeypatch: pytest.MonkeyPatch) -> list[Outcome | Exception]:
    """Return a list that receives the outcome of each attempt, or the error that postpones it."""
    recorded: list[Outcome | Exception] = []
    process = EntryProcessor.process

    async def record(*arguments: object) -> Outcome | None:
        try:
            outcome = await process(*arguments)
        except LargeEntryLimitError as error:
            recorded.append(error)
            raise
        if outcome is not None:
            recorded.append(outcome)
        return outcome

    monkeypatch.setattr(EntryProcessor, "process", record)
    return recorded


def count_transfers(monkeypatch: pytest.MonkeyPatch) -> list[None]:
    """Return a list that grows when an attempt begins its transfer or has to wait for it."""
    transfers: list[None] = []
    transfer = SubmissionHandler._transfer

    async def record(*arguments: object) -> None:
        transfers.append(None)
        await transfer(*arguments)

    monkeypatch.setattr(SubmissionHandler, "_transfer", record)
    return transfers


async def test_further_attempts_put_no_more_mail_at_risk_of_being_sent_twice(
    site: ReleaseSite, results: list[Outcome], monkeypatch: pytest.MonkeyPatch
) -> None:
    """While the store cannot record what the relay has accepted, no further mail is relayed."""
    store_sent = ReleaseStatus.store_sent
    is_store_back = asyncio.Event()
    stalled = []

    async def stall(status: ReleaseStatus) -> None:
        stalled.append(status)
        await is_store_back.wait()
        await store_sent(status)

    monkeypatch.setattr(ReleaseStatus, "store_sent", stall)
    transfers = count_transfers(monkeypatch)
    await site.start_gateway(concurrency=2, concurrency_max=5)
    for _ in range(2):
        await site.send(CAROL)
    await wait_until(lambda: len(stalled) == 2)
    for _ in range(3):
        await site.send(CAROL)
    await wait_until(lambda: len(transfers) == 5)
    assert len(site.relay.messages) == 2
    is_store_back.set()
    await wait_until(lambda: len(results) == 5)
    assert len(site.relay.messages) == 5
    assert len(site.relay.connections) <= 2
    assert sorted(each.allows_more for each in results) == [False, False, False, True, True]


async def test_mail_that_waits_too_long_for_its_transfer_is_deferred(
    site: ReleaseSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A further attempt does not keep its claim for as long as the relay stalls."""
    await site.start_gateway(concurrency=1, concurrency_max=2)
    gate = site.relay.gates["."] = asyncio.Event()
    await site.send(CAROL)
    await wait_until(lambda: site.relay.waiting)
    monkeypatch.setattr(release, "TRANSFER_WAIT_MAX_S", 0)
    waiting = await site.send(DAVE)

    async def is_deferred() -> bool:
        return "deferred" in [each.state for each in await site.list_entries()]

    await wait_until(is_deferred)
    assert await site.read_status(waiting) == ["DEFERRED 4.0.0"]
    gate.set()
    await site.flush()
    assert await site.read_status(waiting) == ["RELAYED 2.0.0"]
    assert len(site.relay.messages) == 2


async def test_large_mail_keeps_to_the_lowest_number_of_attempts(
    site: ReleaseSite, results: list[Outcome | Exception]
) -> None:
    """A further large entry stays unclaimed, is tried only once meanwhile, and needs no poll."""
    await site.start_gateway(concurrency=1, concurrency_max=5, poll_interval_s=3_600)
    gate = site.relay.gates["."] = asyncio.Event()
    await site.send(CAROL, rest=LARGE_BODY)
    await wait_until(lambda: site.relay.waiting)
    await site.send(DAVE, rest=LARGE_BODY)
    await wait_until(lambda: results)
    assert sorted(each.entry.attempts for each in await site.list_entries()) == [0, 1]
    gate.set()
    await wait_until(lambda: len(results) == 3)
    assert isinstance(results[0], LargeEntryLimitError)
    assert [(each.status, each.allows_more) for each in results[1:]] == [("done", False)] * 2
    assert len(site.relay.messages) == 2


async def test_local_mail_needs_no_turn_for_its_transfer(
    site: ReleaseSite, results: list[Outcome], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every attempt delivers at once, because a repeated local delivery stores no copy."""
    store_sent = ReleaseStatus.store_sent
    all_delivered = asyncio.Barrier(3)

    async def wait_for_others(status: ReleaseStatus) -> None:
        await all_delivered.wait()
        await store_sent(status)

    monkeypatch.setattr(ReleaseStatus, "store_sent", wait_for_others)
    await site.start_gateway(has_relay=False, concurrency=1, concurrency_max=3)
    for _ in range(3):
        await site.send(BOB)
    await wait_until(lambda: len(results) == 3)
    assert len(await site.read_inbox(BOB)) == 3
