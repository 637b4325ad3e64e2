"""The pytest plugin that closes the two ways in which a test can outlast its timeout."""

import signal

import pytest


@pytest.hookimpl(wrapper=True)
def pytest_timeout_set_timer():
    """Repeat the signal of a timeout until the test ends.

    An event loop swallows the exception if it is raised in a callback or a background task. The
    test would then wait forever.
    """
    result = yield
    timeout_s, _ = signal.getitimer(signal.ITIMER_REAL)
    signal.setitimer(signal.ITIMER_REAL, timeout_s, timeout_s)
    return result


@pytest.hookimpl(wrapper=True)
def pytest_exception_interact(node):
    """Keep the timer after a failure, at which pytest-timeout stops it for a possible debugger.

    A failure can leave a server in a state in which its fixture waits forever for it to stop.
    """
    handler = signal.getsignal(signal.SIGALRM)
    _, timeout_s = signal.getitimer(signal.ITIMER_REAL)
    result = yield
    if timeout_s and not node.config.getoption("usepdb"):
        signal.signal(signal.SIGALRM, handler)
        signal.setitimer(signal.ITIMER_REAL, timeout_s, timeout_s)
    return result
