"""Tests the ledger, the schedule, the statistics and the verdict of a load test."""

import pytest

from mailraft.cluster.loadtest.ledger import LedgerComparison, MailboxLedger, MailCounts
from mailraft.cluster.loadtest.plan import LoadPlan
from mailraft.cluster.loadtest.result import LoadTestResult
from mailraft.cluster.loadtest.schedule import RequestSchedule
from mailraft.cluster.loadtest.statistics import RequestSample, RunStatistics, SampleBatch

SUCCESS = RequestSample("read", 5.0, 100, "")
FAILURE = RequestSample("read", 0.1, 0, "OVERLOADED")


@pytest.mark.parametrize(
    ("stored", "differences"),
    [
        ([0, 1], {}),
        ([2, 1, 0], {}),
        ([0], {"lost": 1}),
        ([0, 2], {"lost": 1}),
        ([0, 0], {"lost": 1, "duplicated": 1}),
        ([0, 1, 2, 2], {"duplicated": 1}),
        ([0, 1, 3, None], {"unexpected": 2}),
    ],
)
def test_each_message_is_compared(stored, differences):
    """The acknowledged messages 0 and 1 must be stored once, and message 2 at most once."""
    ledger = MailboxLedger()
    ledger.acknowledge(ledger.allocate())
    ledger.acknowledge(ledger.allocate())
    ledger.allocate()
    comparison = LedgerComparison(ledger)
    for number in stored:
        comparison.add_stored(number)
    assert comparison.counts == MailCounts(acknowledged=2, unacknowledged=1, **differences)


def test_a_slow_server_does_not_slow_the_schedule():
    """Each of the 40 requests of ten seconds is started, dropped, or still waiting at the end."""
    schedule = RequestSchedule(rate=4, delay_max_s=2)
    schedule.start(100)
    assert [schedule.take(now_s) for now_s in (100, 100, 102)] == [100, 100.25, 100.5]
    assert schedule.dropped == 0
    assert schedule.take(105) == 103
    schedule.stop(110)
    assert (schedule.dropped, schedule.backlog) == (28, 8)


def test_percentiles_cover_the_successes_of_one_interval():
    """Quick failures do not lower the latency, and idle time does not lower the rate."""
    statistics = RunStatistics()
    samples = [SUCCESS._replace(latency_ms=each) for each in range(1, 101)]
    statistics.add(SampleBatch(samples + [FAILURE] * 500, dropped=7))
    statistics.end_interval(3, 3, users=1)
    statistics.end_interval(6, 3, users=0)
    statistics.add(SampleBatch([SUCCESS]))
    statistics.end_interval(9, 3, users=1)
    keys = ("requests", "failures", "dropped", "p50_ms", "p99_ms", "max_ms")
    history = [[each[key] for key in keys] for each in statistics.history]
    assert history == [[600, 500, 7, 50, 99, 100], [1, 0, 0, 5, 5, 5]]
    assert statistics.duration_s == 6


@pytest.mark.parametrize(
    ("batch", "values", "problem"),
    [
        (SampleBatch(), {}, "no request was made"),
        (SampleBatch([FAILURE]), {}, "1 OVERLOADED"),
        (SampleBatch([SUCCESS], dropped=1), {}, "dropped"),
        (SampleBatch([SUCCESS]), {"mail": MailCounts(lost=1)}, "lost"),
        (SampleBatch([SUCCESS]), {"mail": MailCounts(duplicated=1)}, "duplicated"),
        (SampleBatch([SUCCESS]), {"mail": MailCounts(unexpected=1)}, "unexpected"),
        (SampleBatch([SUCCESS]), {"mail": MailCounts(unreadable_accounts=1)}, "unreadable"),
        (SampleBatch([SUCCESS]), {"unchecked_processes": 1}, "not checked"),
        (SampleBatch([SUCCESS]), {"is_interrupted": True}, "interrupted"),
        (SampleBatch([SUCCESS]), {"errors": ["cannot delete"]}, "cannot delete"),
    ],
)
def test_one_problem_fails_the_test(batch, values, problem):
    """Both the JSON result and the HTML report name the problem."""
    result = LoadTestResult(LoadPlan(), **{"unchecked_processes": 0} | values)
    result.statistics.add(batch)
    assert not result.to_json()["passed"]
    [found] = result.to_json()["problems"]
    assert problem in found
    assert found in result.annotate_report("<head></head><body></body>")


def test_runs_and_processes_have_their_own_accounts():
    """No name occurs twice among two runs of two processes."""
    plans = [LoadPlan(accounts=3), LoadPlan(accounts=3)]
    names = {name for plan in plans for index in (0, 1) for name in plan.list_account_ids(index)}
    assert len(names) == 12
