"""Fixtures and hooks that apply to all tests."""

import gc
import signal

import pytest

import native_comparison
from mailraft.node.services import reparse


@pytest.fixture(autouse=True, scope="session")
def postpone_reparsing() -> None:
    """Postpone the background task that parses stored messages again.

    Five seconds after it starts, a node records in each log that no message needs to be parsed
    again. Tests that compare log positions would otherwise depend on how long they take.
    """
    reparse.PAUSE_S = 3_600.0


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


def pytest_configure() -> None:
    """Restore SIGINT for tests that press Ctrl-C.

    A shell ignores the signal in background jobs, and child processes inherit that.
    """
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_collection_finish() -> None:
    """Exclude the thousands of collected tests from full garbage collections.

    Such a collection would pause the nodes that run in this process for longer than an election
    timeout.
    """
    gc.collect()
    gc.freeze()
