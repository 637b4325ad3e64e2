"""Tests of the fair queue in front of a simulated server, whose clock is virtual."""

import asyncio
import itertools
import math
import random
import statistics
from collections import Counter, defaultdict
from types import SimpleNamespace

import pytest

from mailraft.wire import errors
from mailraft.wire.fairness import fair_queue, seat_limit, usage
from mailraft.wire.fairness.fair_queue import FairQueue
from virtual_time import pass_virtual_time, run_in_virtual_time

CAPACITY = 500
ACCOUNTS = [f"user{number}" for number in range(100)]


class Server:
    """Each bulkhead works on one call at a time, which then travels for `link_s`."""

    def __init__(self, link_s=0.002):
        self.now = asyncio.get_running_loop().time
        self.queue = FairQueue(now=self.now)
        self.link_s = link_s
        self.service_s = 1 / CAPACITY
        self.stuck = set()
        self.outcomes = defaultdict(list)
        self._free_s = Counter()
        self._random = random.Random(1)
        self._tasks = set()

    async def call(self, caller, accounts, budget_s, bulkhead=0):
        account = self._random.choice(accounts)
        started_s = self.now()
        outcome = "ok"
        try:
            async with (
                asyncio.timeout(budget_s),
                self.queue.admit(caller, account, "call", budget_s, bulkhead),
            ):
                if account in self.stuck:
                    await asyncio.Event().wait()
                self._free_s[bulkhead] = max(self._free_s[bulkhead], self.now()) + self.service_s
                await pass_virtual_time(self._free_s[bulkhead] - self.now() + self.link_s)
        except errors.OverloadedError:
            outcome = "refused"
        except TimeoutError:
            outcome = "expired"
        self.outcomes[caller, accounts[0]].append((started_s, self.now() - started_s, outcome))
        return outcome

    def keep_busy(self, count, *arguments):
        async def repeat():
            while True:
                if await self.call(*arguments) != "ok":
                    await pass_virtual_time(1)

        for _ in range(count):
            self._spawn(repeat())

    def offer(self, per_s, *arguments):
        async def generate():
            while True:
                self._spawn(self.call(*arguments))
                await pass_virtual_time(self._random.expovariate(per_s))

        self._spawn(generate())

    def count(self, key, start_s, end_s):
        return Counter(each for at_s, _, each in self.outcomes[key] if start_s <= at_s < end_s)

    def list_durations(self, key, start_s, outcome="ok"):
        found = self.outcomes[key]
        return [took_s for at_s, took_s, each in found if at_s >= start_s and each == outcome]

    def _spawn(self, work):
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


def simulate(start, duration_s, **options):
    """Start the load on a new server, and return the server after the duration."""

    async def run():
        server = Server(**options)
        await server.call("first", ["first"], 1)
        start(server)
        await asyncio.sleep(duration_s)
        return server

    return run_in_virtual_time(run())


@pytest.mark.parametrize("link_s", [0.002, 0.4])
def test_a_caller_who_is_alone_gets_the_whole_server(link_s):
    """The limit grows until the server is busy, however far away its replicas are."""
    server = simulate(lambda s: s.keep_busy(1000, "one", ACCOUNTS, 20), 12, link_s=link_s)
    outcomes = server.count(("one", "user0"), 4, 8)
    assert set(outcomes) == {"ok"}
    assert outcomes["ok"] >= 0.95 * 4 * CAPACITY


def test_a_burst_that_can_be_served_in_time_is_not_refused():
    """A long queue is no reason for a refusal while its calls meet their deadlines."""

    async def run():
        server = Server()
        await asyncio.gather(*(server.call("one", ACCOUNTS, 5) for _ in range(3 * CAPACITY)))
        return server.count(("one", "user0"), 0, 1)

    assert run_in_virtual_time(run()) == {"ok": 3 * CAPACITY}


@pytest.mark.parametrize("factor", [2, 4])
def test_an_overload_is_noticed_before_a_call_has_waited_in_vain(factor):
    """A queue that kept growing until then would hold only calls that can no longer succeed."""
    server = simulate(lambda s: s.offer(factor * CAPACITY, "one", ACCOUNTS, 2), 6, link_s=0.3)
    refused = [each for each in server.outcomes["one", "user0"] if each[2] == "refused"]
    assert {took_s for _, took_s, _ in refused[: fair_queue.MISSES_MIN]} == {0}


def test_the_calls_that_arrive_during_a_failover_are_served():
    """Hardly any call starts for 1.5 s, but each can still meet its deadline of 2 s."""

    def start(server):
        server.offer(CAPACITY / 2, "one", ACCOUNTS, 2)
        server._free_s[0] = server.now() + 1.5

    server = simulate(start, 4)
    assert set(server.count(("one", "user0"), 0, 3)) == {"ok"}


def test_unread_refusals_keep_a_caller_overloaded_only_while_they_continue():
    """Its calls would otherwise pile up again every few seconds, or a later burst be refused."""
    now_s = 0.0
    queue = FairQueue(now=lambda: now_s, usage=usage.UsageLedger())
    seats = [queue.admit("one", "alice", "call", 0.1) for _ in range(fair_queue.MISSES_MIN)]
    now_s += 0.1
    for seat in seats:
        seat.release(succeeded=False)
    for _ in range(100):
        now_s += 0.1
        assert queue.is_overloaded("one")
        queue.record_unread_refusal("one")
    now_s += 1
    assert not queue.is_overloaded("one")


def test_one_hasty_call_does_not_make_a_burst_look_like_an_overload():
    """Its refusal says nothing about the calls that have more time."""

    async def run():
        server = Server()
        server.keep_busy(200, "one", ["steady"], 2)
        await asyncio.sleep(1)
        assert await server.call("one", ["steady"], 0.01) == "refused"
        return await asyncio.gather(*(server.call("one", ["steady"], 2) for _ in range(400)))

    assert set(run_in_virtual_time(run())) == {"ok"}


def test_an_overloaded_queue_does_not_start_calls_that_would_end_too_late():
    """They would expire in service, and take the capacity from those that can succeed."""
    server = simulate(lambda s: s.offer(2 * CAPACITY, "one", ACCOUNTS, 2), 8, link_s=0.5)
    outcomes = server.count(("one", "user0"), 4, 6)
    assert not outcomes["expired"]
    assert outcomes["ok"] >= 0.8 * 2 * CAPACITY


@pytest.mark.parametrize(
    ("unread_at", "is_overloaded"),
    [
        pytest.param(lambda time_s: 400 * time_s, True, id="twice the capacity"),
        pytest.param(lambda time_s: 600 - 400 * time_s, False, id="a burst"),
        pytest.param(lambda _: 600, False, id="a fixed number of threads"),
    ],
)
def test_only_a_growing_queue_of_unread_calls_is_an_overload(unread_at, is_overloaded):
    """The server reads 400 calls per second, which may each take 2 s."""
    now_s = 0.0
    queue = FairQueue(now=lambda: now_s)
    for step in range(1, 100):
        now_s = step / 100
        wait_s = now_s if unread_at(0) else now_s / 2
        ahead = round(400 * wait_s)
        unread = round(unread_at(now_s))
        queue.record_read_wait("one", wait_s, 2, unread_before=ahead, unread=unread)
    assert queue.is_overloaded("one") is is_overloaded
    assert not queue.is_overloaded("other")


@pytest.mark.parametrize("factor", [2, 4])
def test_overload_is_refused_at_once_and_leaves_the_capacity(factor):
    """No call expires in service, and most refused calls have not waited at all."""
    server = simulate(lambda s: s.offer(factor * CAPACITY, "one", ACCOUNTS, 1), 6)
    outcomes = server.count(("one", "user0"), 2, 5)
    assert outcomes["ok"] >= 0.9 * 3 * CAPACITY
    assert not outcomes["expired"]
    assert statistics.median(server.list_durations(("one", "user0"), 2, "refused")) == 0


@pytest.mark.parametrize(
    ("quiet", "busy_accounts"), [("quiet", ["busy"]), ("quiet", ACCOUNTS), ("busy", ["busy"])]
)
def test_a_quiet_caller_or_account_hardly_waits_for_a_busy_one(quiet, busy_accounts):
    """A quiet call waits for a few calls instead of 400, and the server stays busy."""

    def start(server):
        server.keep_busy(400, "busy", busy_accounts, 20)
        server.offer(10, quiet, ["quiet"], 20)

    server = simulate(start, 5)
    assert set(server.count((quiet, "quiet"), 0, 5)) == {"ok"}
    assert statistics.median(server.list_durations((quiet, "quiet"), 1)) < 8 / CAPACITY
    assert server.count(("busy", busy_accounts[0]), 1, 4)["ok"] >= 0.9 * 3 * CAPACITY


def test_quiet_accounts_have_a_few_seats_beside_a_busy_account(monkeypatch):
    """They do not wait for the end of its long calls, and cannot bypass the limit of the caller."""

    async def run():
        queue = FairQueue(now=asyncio.get_running_loop().time)
        for _ in range(fair_queue.QUIET_RATIO):
            queue.admit("imap", "busy", "call", 20)
        queue.admit("lmtp", "quiet", "call", 20)
        seats = [queue.admit("imap", each, "call", 20) for each in ("busy", "a", "b", "c")]
        return [each.started_s is not None for each in seats]

    monkeypatch.setattr(fair_queue, "BUSY_SEATS_MIN", fair_queue.QUIET_RATIO)
    assert run_in_virtual_time(run()) == [False, True, True, False]


@pytest.mark.parametrize("quiet", ["quiet", "busy"])
@pytest.mark.parametrize(("width", "started"), [(1, 6), (2, 3), (3, 2), (6, 1), (100, 1)])
def test_large_requests_take_several_seats_beside_a_quiet_caller_or_account(quiet, width, started):
    """They all start while nobody needs protection, and return all their seats when they end."""

    async def run():
        queue = FairQueue(now=asyncio.get_running_loop().time)
        size_bytes = width * fair_queue.SEAT_BYTES - 1
        seats = [queue.admit("busy", "busy", "call", 20, size_bytes=size_bytes) for _ in range(8)]
        assert all(each.started_s is not None for each in seats)
        queue.admit(quiet, "quiet", "call", 20).release()
        later = [queue.admit("busy", "busy", "call", 20, size_bytes=size_bytes) for _ in range(8)]
        for each in seats:
            each.release()
        return sum(each.started_s is not None for each in later)

    assert run_in_virtual_time(run()) == started


@pytest.mark.parametrize(("count", "is_quiet"), [(1, False), (2, True)])
def test_two_large_requests_make_a_caller_busy(count, is_quiet):
    """A single one does not, however large it is, and the earlier ones leave no trace."""

    async def run():
        queue = FairQueue(now=asyncio.get_running_loop().time)
        queue.admit("importer", "a", "call", 20, size_bytes=50_000_000).release()
        for _ in range(3):
            queue.admit("third", "c", "call", 20)
        for _ in range(count):
            queue.admit("importer", "a", "call", 20, size_bytes=50_000_000)
        return queue.admit("webmail", "b", "call", 20).is_quiet

    assert run_in_virtual_time(run()) == is_quiet


@pytest.mark.parametrize("account", ["busy", "other"])
def test_small_requests_do_not_wait_for_a_large_one(account):
    """It counts as one call against them, whether they start at once or from the queue."""

    async def run():
        queue = FairQueue(now=asyncio.get_running_loop().time)
        large = [queue.admit("busy", "busy", "call", 20, size_bytes=10_000_000) for _ in range(2)]
        queue.admit("quiet", "quiet", "call", 20).release()
        large[0].release()
        small = [queue.admit("busy", account, "call", 20) for _ in range(7)]
        waiting = queue.admit("busy", "third", "call", 20, size_bytes=10_000_000)
        counts = []
        for ending in small[:3]:
            counts.append(sum(each.started_s is not None for each in small))
            ending.release()
        assert waiting.started_s is None
        large[1].release()
        assert waiting.started_s is not None
        return counts

    assert run_in_virtual_time(run()) == [5, 6, 7]


def test_small_requests_do_not_delay_the_probe_of_a_large_one():
    """A large request may be stuck, so the next one starts after the shortest time of a probe."""

    async def run():
        queue = FairQueue(now=asyncio.get_running_loop().time)
        large = [queue.admit("busy", "busy", "call", 20, size_bytes=10_000_000) for _ in range(2)]
        queue.admit("quiet", "quiet", "call", 20).release()
        large[0].release()
        waiting = queue.admit("busy", "third", "call", 20, size_bytes=10_000_000)
        for _ in range(3):
            queue.admit("busy", "other", "call", 20)
        await pass_virtual_time(2.5 * seat_limit.PROBE_MIN_S)
        return waiting.started_s is not None

    assert run_in_virtual_time(run())


def test_a_quiet_caller_does_not_leave_distant_replicas_idle():
    """Calls that are on their way delay nobody, so the busy caller gets seats for them."""

    def start(server):
        server.keep_busy(400, "busy", ACCOUNTS, 20)
        server.offer(2, "quiet", ["quiet"], 20)

    server = simulate(start, 8, link_s=0.1)
    assert server.count(("busy", "user0"), 3, 6)["ok"] >= 0.8 * 3 * CAPACITY
    assert statistics.median(server.list_durations(("quiet", "quiet"), 3)) < 0.2


def test_the_first_calls_of_a_burst_do_not_take_the_seats_of_a_busy_caller():
    """They look like those of a quiet caller, but nobody needs protection afterwards."""

    async def run():
        server = Server()
        server.keep_busy(100, "busy", ACCOUNTS, 20)
        await asyncio.sleep(1)
        await asyncio.gather(*(server.call("other", ACCOUNTS, 20) for _ in range(40)))
        await asyncio.sleep(1)
        return sum(running for running, _ in server.queue.count_calls().values())

    assert run_in_virtual_time(run()) > 90


def test_slow_calls_do_not_collect_seats_through_probes():
    """Probes at a fixed interval would start such calls faster than the server completes them."""

    def start(server):
        server.service_s = 0.15
        server.keep_busy(100, "busy", ACCOUNTS, 100)
        server.offer(1, "quiet", ["quiet"], 100)

    server = simulate(start, 90)
    assert statistics.median(server.list_durations(("quiet", "quiet"), 40)) < 20 * 0.15


@pytest.mark.parametrize(
    ("caller", "accounts", "bulkhead"),
    [("other", ["calm"], 0), ("flood", ["calm"], 1), ("other", ACCOUNTS[1:], 0)],
)
def test_a_flood_causes_no_refusal_for_another_caller_or_bulkhead(caller, accounts, bulkhead):
    """A call is refused only because of its own queue."""

    def start(server):
        server.offer(3 * CAPACITY, "flood", ACCOUNTS, 0.5)
        server.offer(CAPACITY / 5, caller, accounts, 2, bulkhead)

    server = simulate(start, 4)
    assert set(server.count((caller, accounts[0]), 0, 3)) == {"ok"}
    assert server.count(("flood", "user0"), 0, 3)["refused"] > CAPACITY


def test_a_flood_for_one_account_causes_no_refusal_for_another():
    """The accounts of one caller have queues of their own."""

    def start(server):
        server.offer(3 * CAPACITY, "one", ["flooded"], 1)
        server.offer(20, "one", ACCOUNTS, 1)

    server = simulate(start, 4)
    assert set(server.count(("one", "user0"), 0, 3)) == {"ok"}
    assert server.count(("one", "flooded"), 0, 3)["refused"] > CAPACITY


def test_two_busy_callers_get_equal_shares():
    """Three times as many waiting calls do not get more turns."""

    def start(server):
        server.keep_busy(1500, "large", ACCOUNTS, 20)
        server.keep_busy(500, "small", ACCOUNTS, 20)

    server = simulate(start, 12)
    ended = {
        name: sum(at_s + took_s > 8 and each == "ok" for at_s, took_s, each in found)
        for (name, _), found in server.outcomes.items()
    }
    assert ended["small"] == pytest.approx(ended["large"], rel=0.1)


@pytest.mark.parametrize("has_rival", [False, True])
def test_calls_that_are_stuck_do_not_keep_the_seats(has_rival):
    """The calls for a shard without a majority do not block those for the other shards."""

    def start(server):
        server.stuck.update(ACCOUNTS[:25])
        server.keep_busy(600, "one", ACCOUNTS[:25], 30)
        server.offer(50, "one", ACCOUNTS[25:], 10)
        if has_rival:
            server.offer(2, "quiet", ["quiet"], 10)

    server = simulate(start, 15)
    assert set(server.count(("one", ACCOUNTS[25]), 0, 14)) == {"ok"}
    assert max(server.list_durations(("one", ACCOUNTS[25]), 10)) < 0.1


def test_probes_continue_while_calls_stay_stuck():
    """The interval stops doubling, or a long outage of one shard would block the other shards."""
    limit = seat_limit.SeatLimit(seats_min=1, now_s=0.0)
    for running in range(20):
        now_s = running * seat_limit.PROBE_MAX_S
        assert limit.has_capacity(running, now_s)
        limit.record_start(running, now_s)
        assert not limit.has_capacity(running + 1, now_s)


def test_every_way_to_leave_returns_the_seat():
    """Successes, failures, refusals and cancellations leave an empty queue behind."""
    ledger = usage.UsageLedger()

    async def run():
        queue = FairQueue(now=asyncio.get_running_loop().time, usage=ledger)
        chooser = random.Random(2)

        async def call():
            names = (chooser.choice("aaaaaaaaab"), chooser.choice(["", "x", "x", "x", "y"]))
            budget_s = chooser.choice([0.0, 0.1, 5, math.inf])
            size_bytes = chooser.choice([0, 0, 1_000_000, 10_000_000])
            bulkhead = chooser.choice([0, 1])
            async with queue.admit(*names, "call", budget_s, bulkhead, size_bytes=size_bytes):
                await asyncio.sleep(chooser.random())
                if chooser.random() < 0.2:
                    raise errors.InternalError

        tasks = [asyncio.create_task(call()) for _ in range(3000)]
        for task in chooser.sample(tasks, 1000):
            await asyncio.sleep(chooser.choice([0, 0.003]))
            task.cancel()
        ends = await asyncio.gather(*tasks, return_exceptions=True)
        return queue, {type(each) for each in ends}

    queue, ends = run_in_virtual_time(run())
    expected = {type(None), asyncio.CancelledError, errors.OverloadedError, errors.InternalError}
    assert ends == expected
    assert queue.count_calls() == {}
    assert not queue.has_backlog("a")
    assert {(each.running, each.waiting) for each in ledger.totals.values()} == {(0, 0)}
    assert [(each.running, each.demand) for each in queue._bulkheads.values()] == [(0, 0), (0, 0)]
    assert {(each.held_seats, each.wanted_seats) for each in queue._callers.values()} == {(0, 0)}


def test_the_records_of_callers_and_accounts_are_bounded():
    """Many short-lived callers use bounded memory, and do not displace a steady one."""
    ledger = usage.UsageLedger()
    queue = FairQueue(now=lambda: 0.0, usage=ledger)
    for number, name in zip(range(10_000), itertools.cycle(["steady", None]), strict=False):
        queue.admit(name or str(number), name or str(number), str(number), 1, number).release()
    assert max(map(len, (queue._callers, queue._bulkheads))) <= fair_queue.TRACKED_MAX
    assert len(ledger.totals) == usage.CALLERS_MAX + 1
    assert ledger.totals["steady"].calls == 5_000
    assert sum(each.calls for each in ledger.totals.values()) == 10_000


def test_callers_that_are_long_gone_leave_the_metrics(monkeypatch):
    """A caller with an open call stays, and one that returns continues its totals."""
    clock = SimpleNamespace(now_s=0.0, monotonic=lambda: clock.now_s)
    monkeypatch.setattr(usage, "time", clock)
    ledger = usage.UsageLedger()
    queue = FairQueue(now=lambda: 0.0, usage=ledger)

    def call(name):
        return queue.admit(name, name, "account", 1, 0)

    def count_calls():
        return {each.name: each.calls for each in ledger.list_totals()}

    call("yearly").release()
    stream = call("stream")
    for day in range(2 * usage.CALLERS_MAX):
        clock.now_s += usage.CALLER_IDLE_MAX_S
        call("daily").release()
        call(f"job-{day}").release()
    assert count_calls() == {"stream": 0, "daily": 512, "job-510": 1, "job-511": 1}
    stream.release()
    call("yearly").release()
    assert count_calls()["yearly"] == 2


def test_the_log_names_who_is_refused(monkeypatch, caplog):
    """The records have a bounded rate, and contain neither an address nor an account's name."""
    monkeypatch.setattr(usage, "name_account", str.upper)
    ledger = usage.UsageLedger()
    totals = ledger.find_totals(f"plaintext{usage.CONNECTION_SEPARATOR}127.0.0.1")
    for now_s, account in [(0, ""), (1, "alice"), (2, "alice"), (3, "bob"), (11, "carol")]:
        ledger.record_refusal(totals, account, now_s)
    _, second = caplog.records
    assert (second.refusals, second.caller, second.account) == (4, "plaintext", "ALICE")
    assert totals.refusals == 5


def test_the_log_reports_the_end_of_a_burst(caplog):
    """The first refusal is logged at once, and the others although no further one follows."""

    async def run():
        queue = FairQueue(now=asyncio.get_running_loop().time, usage=usage.UsageLedger())
        for _ in range(600):
            queue.record_refusal("busy")
        await asyncio.sleep(10 * usage.REPORT_INTERVAL_S)

    run_in_virtual_time(run())
    assert [each.refusals for each in caplog.records] == [1, 599]


def test_refusals_end_when_the_server_has_recovered():
    """A caller that always has some call open is not locked out by an outdated average."""

    async def run():
        server = Server(link_s=0.9)
        server.stuck.add("stuck")
        server.keep_busy(1, "one", ["stuck"], 1000, 1)
        server.offer(20, "one", ["patient"], 10)
        server.offer(20, "one", ACCOUNTS, 0.5)
        await asyncio.sleep(5)
        server.link_s = 0.002
        for task in list(server._tasks):
            if task.get_coro().__name__ == "generate":
                task.cancel()
        server.offer(20, "one", ACCOUNTS, 0.5)
        await asyncio.sleep(15)
        return server.count(("one", "user0"), 3, 5), server.count(("one", "user0"), 15, 19)

    before, after = run_in_virtual_time(run())
    assert set(before) == {"refused"}
    assert set(after) == {"ok"}


def test_quick_calls_for_another_resource_do_not_look_like_queueing():
    """A local read says nothing about the time that a read from a distant leader needs."""

    async def run():
        server = Server(link_s=0.1)
        server.keep_busy(400, "busy", ACCOUNTS, 20)
        for _ in range(8):
            async with server.queue.admit("quiet", "quiet", "call", 20, "local"):
                await asyncio.sleep(0.001)
            await asyncio.sleep(1)
        return server.count(("busy", "user0"), 3, 6)

    assert run_in_virtual_time(run())["ok"] >= 0.8 * 3 * CAPACITY
