"""The pytest plugin of the test kit.

A conftest.py enables it with this line:

    pytest_plugins = ["mailraft.client.testing.fixtures"]

An entry point was rejected, because it would load gRPC into every test run in the environment.
"""

from __future__ import annotations

import os
from collections.abc import Generator, Iterator
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Final

import pytest

from mailraft.client.testing.kit import URL_VARIABLE, KitClient, KitError, list_variables
from mailraft.client.testing.logs import ServerLogs
from mailraft.client.testing.process import start_kit

_OPTIONS_KEY: Final = "mailraft_kit_options"
_LOGS_KEY: Final = pytest.StashKey[ServerLogs]()


def pytest_addoption(parser: pytest.Parser) -> None:
    """Declare the plugin's key in the configuration of pytest."""
    parser.addini(_OPTIONS_KEY, "options of `mailraft test-kit`, such as --nodes=1", type="args")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Show what the servers have logged during a failed test, because the kit deletes its logs."""
    report = yield
    if report.failed and _LOGS_KEY in item.stash:
        for name, text in item.stash[_LOGS_KEY].read_new().items():
            report.sections.append((f"Captured log of mailraft {name}", text))
    return report


@pytest.fixture(scope="session")
def mailraft_kit_session(pytestconfig: pytest.Config) -> Iterator[KitClient]:
    """Yield the one test kit of the session, without a reset, and set its environment variables.

    Under `mailraft test-kit -- pytest`, that is the kit which is already running.
    """
    with _open_kit(pytestconfig) as kit, pytest.MonkeyPatch.context() as patch:
        # A test that runs the `mailraft` command would otherwise act on the developer's cluster.
        for name, value in list_variables(kit.addresses).items():
            patch.setenv(name, value)
        yield kit


@pytest.fixture
def mailraft_kit(mailraft_kit_session: KitClient, request: pytest.FixtureRequest) -> KitClient:
    """Return the session's test kit, with all nodes running, and without accounts or mail."""
    request.node.stash[_LOGS_KEY] = ServerLogs(Path(mailraft_kit_session.addresses["logs"]))
    mailraft_kit_session.reset()
    return mailraft_kit_session


def _open_kit(config: pytest.Config) -> AbstractContextManager[KitClient]:
    url = os.environ.get(URL_VARIABLE)
    if not url:
        return start_kit(config.getini(_OPTIONS_KEY))
    if int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1")) > 1:
        raise KitError(
            f"parallel workers would reset the kit of {URL_VARIABLE} during each other's tests: "
            "run pytest without `mailraft test-kit`, so that each worker starts its own"
        )
    return nullcontext(KitClient(url))
