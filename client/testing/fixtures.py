"""The pytest plugin of the test kit.

A conftest.py enables it with this line:

    pytest_plugins = ["mailraft.client.testing.fixtures"]

An entry point was rejected, because it would load gRPC into every test run in the environment.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Final

import pytest

from mailraft.client.testing.kit import URL_VARIABLE, KitClient, KitError
from mailraft.client.testing.process import start_kit

_OPTIONS_KEY: Final = "mailraft_kit_options"


def pytest_addoption(parser: pytest.Parser) -> None:
    """Declare the plugin's key in the configuration of pytest."""
    parser.addini(_OPTIONS_KEY, "options of `mailraft test-kit`, such as --nodes=1", type="args")


@pytest.fixture(scope="session")
def mailraft_kit_session(pytestconfig: pytest.Config) -> Iterator[KitClient]:
    """Yield the one test kit of the session, without a reset.

    Under `mailraft test-kit -- pytest`, that is the kit which is already running.
    """
    url = os.environ.get(URL_VARIABLE)
    if not url:
        with start_kit(pytestconfig.getini(_OPTIONS_KEY)) as kit:
            yield kit
    elif int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1")) > 1:
        raise KitError(
            f"parallel workers would reset the kit of {URL_VARIABLE} during each other's tests: "
            "run pytest without `mailraft test-kit`, so that each worker starts its own"
        )
    else:
        yield KitClient(url)


@pytest.fixture
def mailraft_kit(mailraft_kit_session: KitClient) -> KitClient:
    """Return the session's test kit, with all nodes running, and without accounts or mail."""
    mailraft_kit_session.reset()
    return mailraft_kit_session
