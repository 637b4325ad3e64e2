"""Fixtures and hooks that apply to all tests."""

import functools
import gc
import os
import re
import signal
from collections.abc import Iterable, Iterator
from unittest import mock

import pytest
import typer
from hypothesis.internal.conjecture import providers
from tools.impact import execution_map, inventory

import native_comparison
import quick_start
import repeated_timeouts
from mailraft.node.services import reparse
from mailraft.wire import feature_levels
from suite_parts import SuitePart

# The tests cover the formats of the next release. A fixture would come too late for constants.
os.environ.setdefault(feature_levels.OPEN_LEVEL_VARIABLE, "1")

MODELS = re.compile(r"tests/(sim|contract)/(?!security/)")
# `make test` runs the tests up to the first duration, and the quickest of a file up to the second.
QUICK_MS = 90
QUICKEST_OF_FILE_MS = 500
# On a slow machine, beside another suite's cluster, a test may run at this share of its speed.
SPEED_SHARE_MIN = 0.04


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
    """Add the option that the Makefile uses."""
    parser.addoption("--part", help="run only one part of the selected tests, such as 2/5")


def pytest_configure(config: pytest.Config) -> None:
    """Register the plugins, and remove influences of the environment."""
    # Hypothesis would draw constants from every imported module. The inputs of a seeded test would
    # then depend on the other tests of its process, and each process would parse the whole source.
    providers._get_local_constants = functools.cache(providers.Constants)
    config.pluginmanager.register(repeated_timeouts)
    if part := config.getoption("part"):
        config.pluginmanager.register(SuitePart.parse(part))
    # Some tests press Ctrl-C. A shell ignores SIGINT in background jobs, and children inherit that.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Add the markers that decide the suite of a test, before pytest selects tests by them."""
    durations_by_file = execution_map.read_durations_ms(config.rootpath / execution_map.MAP)
    for item in items:
        test = inventory.name_test(item.nodeid)
        durations_ms = durations_by_file.get(inventory.get_file(test), {})
        # A new test counts as quick, so that it is not left out before it has been measured.
        duration_ms = durations_ms.get(execution_map.compute_id(test), 0)
        if item.get_closest_marker("slow") is None:
            if _is_quick(duration_ms, durations_ms.values()):
                item.add_marker("quick")
        elif MODELS.match(test):
            item.add_marker("nightly")
        if test.startswith(inventory.ACCESS_CONTROL):
            item.add_marker("every_commit")
        if duration_ms and item.get_closest_marker("timeout") is None:
            _extend_timeout(item, duration_ms / 1000)


def _is_quick(duration_ms: int, durations_of_file_ms: Iterable[int]) -> bool:
    if duration_ms <= QUICK_MS:
        return True
    return duration_ms <= QUICKEST_OF_FILE_MS and duration_ms == min(durations_of_file_ms)


def _extend_timeout(item: pytest.Item, duration_s: float) -> None:
    """Keep a test that computes for a long time from being taken for one that hangs."""
    if item.config.getoption("timeout") is None:
        default_s = float(item.config.getini("timeout"))
        item.add_marker(pytest.mark.timeout(default_s + duration_s / SPEED_SHARE_MIN))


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
