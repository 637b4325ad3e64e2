"""Tests how the load test uses Locust, without a cluster.

The runner is imported in each test, so that collecting this file does not import gevent.
"""

# ruff: noqa: PLC0415

import os
import subprocess
import sys

import pytest

from mailraft.cluster.loadtest.plan import LoadPlan
from mailraft.cluster.loadtest.result import LoadTestResult
from mailraft.cluster.loadtest.statistics import RequestSample, SampleBatch

pytestmark = pytest.mark.slow


@pytest.fixture
def runner(monkeypatch):
    """Yield a local runner without users."""
    from mailraft.cluster.loadtest.runner.environment import create_environment

    monkeypatch.setattr(sys, "argv", ["mailraft"])
    runner = create_environment().create_local_runner()
    yield runner
    runner.quit()


def test_importing_locust_prints_no_warning(tmp_path):
    """The substitute warns as Locust 2.48 does with geventhttpclient 2.7."""
    (tmp_path / "locust.py").write_text(
        "import warnings\n"
        "warnings.simplefilter('always')\n"
        "warnings.warn('ConnectionError is deprecated', DeprecationWarning)\n"
        "print('imported')\n"
    )
    command = [sys.executable, "-c", "import mailraft.cluster.loadtest.runner, locust"]
    variables = os.environ | {"PYTHONPATH": str(tmp_path)}
    output = subprocess.check_output(command, env=variables, stderr=subprocess.STDOUT)
    assert output == b"imported\n"


@pytest.mark.parametrize(
    ("state", "shown"), [("cleanup", "running"), ("stopping", "running"), ("stopped", "stopped")]
)
def test_the_page_polls_until_the_load_has_stopped(runner, state, shown):
    """The page polls only while the load is spawning or running."""
    from mailraft.cluster.loadtest.runner.web_page import LocustWebPage

    page = LocustWebPage(runner.environment, "127.0.0.1", 0)
    page.server.close()
    runner.update_state(state)
    browser = runner.environment.web_ui.app.test_client()
    assert browser.get("/stats/requests", base_url=page.url).json["state"] == shown


def test_latencies_are_rounded(runner):
    """Locust can print the maximum, with all its digits, as a percentile."""
    from mailraft.cluster.loadtest.runner.environment import report_to_locust

    report_to_locust(runner.environment, RequestSample("read", 45.6543210987, 0, ""))
    assert runner.stats.total.max_response_time == 45.65


@pytest.mark.parametrize("is_restarted", [False, True])
def test_the_report_explains_a_restart(runner, tmp_path, is_restarted):
    """A new test on the page clears Locust's tables, but not the totals above them."""
    from mailraft.cluster.loadtest.runner.environment import report_to_locust
    from mailraft.cluster.loadtest.runner.reports import LoadReporter

    runner.environment.host = "127.0.0.1:7400"
    runner.environment.create_web_ui("127.0.0.1", 0, delayed_start=True)
    sample = RequestSample("read", 5.0, 0, "")
    result = LoadTestResult(LoadPlan(), 1)
    result.statistics.add(SampleBatch(samples=[sample]))
    report_to_locust(runner.environment, sample)
    if is_restarted:
        runner.stats.clear_all()
    LoadReporter(runner, result, tmp_path).write_result()
    report = (tmp_path / "report.html").read_text("utf-8")
    assert report.count("last start or reset") == int(is_restarted)


def test_the_measurement_does_not_wait_for_a_dead_worker(runner):
    """Only the exit of the agent's own process ends the wait."""
    from mailraft.cluster.loadtest.runner.agent import LoadAgent
    from mailraft.cluster.loadtest.runner.environment import STOPPED
    from mailraft.cluster.loadtest.runner.roster import AgentRoster

    roster = AgentRoster(runner, LoadTestResult(LoadPlan(), 1), 1)
    LoadAgent(runner, bridge=None, find_target=None).join()
    assert roster.is_waiting_for(STOPPED, exited_pids=[os.getppid()])
    assert not roster.is_waiting_for(STOPPED, exited_pids=[os.getpid()])
