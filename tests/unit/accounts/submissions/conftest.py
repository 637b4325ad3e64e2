"""The fixtures for the tests of submissions."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from sending_site import ANN, BOB, SendingSite, run_sending_site


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[SendingSite]:
    """Yield a store with the accounts of Ann and Bob, which have only an INBOX."""
    async with run_sending_site(tmp_path / "node") as site:
        await site.client.create_account(ANN)
        await site.client.create_account(BOB)
        yield site
