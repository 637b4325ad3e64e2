"""What holds for all tests."""

import gc
import signal

import pytest

import both_cores
from mailraft.node.services import derive_again


@pytest.fixture(autouse=True, scope="session")
def no_deriving_again() -> None:
    """Five seconds after its start a node notes in each log that no mail is to be read again. Tests
    that compare log positions would depend on how long they take.
    """
    derive_again.PAUSE_S = 3_600.0


@pytest.fixture(autouse=True)
def the_cores_agree():
    """Whatever a test has the native core do in this process, Python does too."""
    with both_cores.compared():
        yield


def pytest_configure() -> None:
    """A shell ignores SIGINT in background jobs, and children inherit that: tests press Ctrl-C."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_collection_finish() -> None:
    """Keep thousands of collected tests out of full garbage collections. Those would stop the nodes
    that run in this process for longer than an election timeout.
    """
    gc.collect()
    gc.freeze()
