"""Fixtures and hooks that apply to all tests."""

import functools
import gc
import os
import re
import signal
from collections.abc import Iterator
from unittest import mock

import pytest
import typer
from hypothesis.internal.conjecture import providers

import native_comparison
import quick_start
import recorded_costs
import repeated_timeouts
from long_test_turns import LongTestTurns
from mailraft.node.services import reparse
from mailraft.wire import feature_levels
from suite_parts import SuitePart

# The tests cover the formats of the next release. A fixture would come too late for constants.
os.environ.setdefault(feature_levels.OPEN_LEVEL_VARIABLE, "1")

MODELS = re.compile(r"tests/(sim|contract)/(?!security/)")
# Beside the processes of another suite's cluster, a test may get only this share of a core.
CORE_SHARE_MIN = 0.1


@pytest.fixture(autouse=True, scope="session")
def postpone_reparsing() -> None:
    """Postpone the background task that parses stored messages again.

    Five seconds after it starts, a node records in each log that no message needs to be parsed
    again. Tests that compare log positions would otherwise depend on how long they take.
    """
    reparse.PAUSE_S = 3_600.0


@pytest.fixture(autouse=True, scope="session")
def start_nodes_quickly() -> Iterator[None]:
    """Shorten the start of the nodes in this process."""
    with quick_start.start_nodes_quickly():
        yield


@pytest.fixture(autouse=True, scope="session")
def build_commands_once() -> Iterator[None]:
    """Keep the command tree, which CliRunner takes longer to build than most commands to run."""
    with mock.patch("typer.testing._get_command", functools.cache(typer.main.get_command)):
        yield


@pytest.fixture(autouse=True)
def compare_native_core():
    """Check every operation of the native core in this process against the Python reference."""
    with native_comparison.compare_with_python():
        yield


@pytest.fixture(autouse=True, scope="session")
def hide_the_default_cluster(tmp_path_factory: pytest.TempPathFactory):
    """Keep the commands under test away from a cluster that this user has set up."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CONFIG_HOME", str(tmp_path_factory.mktemp("config")))
        patch.delenv("MAILRAFT_CLUSTER", raising=False)
        yield


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the options that the Makefile uses."""
    parser.addoption("--part", help="run only one part of the selected tests, such as 2/5")
    parser.addoption("--turn", type=int, help="run only the long tests that this seed draws")
    parser.addoption(
        "--record-costs",
        action="store_true",
        help="update tests/data/costs.txt, by which `make test` chooses its tests",
    )


def pytest_configure(config: pytest.Config) -> None:
    """Register the plugins, and remove influences of the environment."""
    # Hypothesis would draw constants from every imported module. The inputs of a seeded test would
    # then depend on the other tests of its process, and each process would parse the whole source.
    providers._get_local_constants = functools.cache(providers.Constants)
    config.pluginmanager.register(repeated_timeouts)
    if part := config.getoption("part"):
        config.pluginmanager.register(SuitePart.parse(part))
    if (seed := config.getoption("turn")) is not None:
        config.pluginmanager.register(LongTestTurns(seed))
    if config.getoption("record_costs"):
        import cost_recording  # noqa: PLC0415  # Other runs need not import coverage.py.

        config.pluginmanager.register(cost_recording.LineTracer())
        config.pluginmanager.register(cost_recording.CostMeter())
        if not hasattr(config, "workerinput"):
            recorder = cost_recording.CostRecorder(is_complete="tests/unit" in config.args)
            config.pluginmanager.register(recorder)
    # Some tests press Ctrl-C. A shell ignores SIGINT in background jobs, and children inherit that.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark the quick and the nightly tests, before pytest selects tests by their markers."""
    records = recorded_costs.read_records()
    for item in items:
        is_slow = item.get_closest_marker("slow") is not None
        if recorded_costs.is_quick(item.nodeid, is_slow, records):
            item.add_marker("quick")
        elif is_slow and MODELS.match(item.nodeid):
            item.add_marker("nightly")
        record = records.get(recorded_costs.name_function(item.nodeid))
        if record and item.get_closest_marker("timeout") is None:
            _extend_timeout(item, record.cost_ms / 1000)


def _extend_timeout(item: pytest.Item, cost_s: float) -> None:
    """Keep a test that computes for a long time from being taken for one that hangs."""
    if item.config.getoption("timeout") is None:
        default_s = float(item.config.getini("timeout"))
        item.add_marker(pytest.mark.timeout(default_s + cost_s / CORE_SHARE_MIN))


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Exclude the thousands of collected tests from garbage collections.

    These would slow the imports, and would later pause the nodes that run in this process for
    longer than an election timeout.
    """
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    """Fail a skipped test where skips are forbidden, so that CI cannot lose tests unnoticed."""
    return _fail_if_skipped((yield))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report():
    """Apply the same rule to a module that skips itself while it is imported."""
    return _fail_if_skipped((yield))


def _fail_if_skipped(report):
    is_skipped = report.skipped and not hasattr(report, "wasxfail")
    if is_skipped and os.environ.get("FORBID_SKIPPED_TESTS"):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        # No installation can make such a test run.
        if not reason.startswith("not applicable: "):
            report.outcome, report.longrepr = "failed", f"this test must not be skipped: {reason}"
    return report
