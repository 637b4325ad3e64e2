"""Provides a running site with three users, and services with limited certificates."""

from __future__ import annotations

import itertools

import pytest

from api_site import run_api_site
from mailraft.cluster.ops.certs import authority
from mailraft.gateway.auth import throttle
from mailraft.wire.server.access import Role


@pytest.fixture
async def site(tmp_path, monkeypatch):
    """Yield a site without a gateway, so that each test can start one with its own options."""
    monkeypatch.setattr(throttle, "FAILURE_DELAY_MAX_S", 0.0)
    async with run_api_site(tmp_path, gateways=0) as running:
        yield running


@pytest.fixture(autouse=True)
async def admin(site):
    """Return an operator's client. Two users are in example.org, and one is in example.net."""
    client = site.connect("admin")
    for name in ("anna@example.org", "ben@example.org", "carl@example.net"):
        await client.create_account(name)
    return client


@pytest.fixture
def connect_service(site):
    """Return a function that connects a service, given the limits of its certificate."""
    numbers = itertools.count(1)

    def connect(**limits):
        name = f"desk{next(numbers)}"
        authority.issue(site.certs, name, Role.SERVICE, **limits)
        return site.connect(name, via="router")

    return connect
