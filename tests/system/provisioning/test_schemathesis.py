"""Schemathesis finds no server error and no deviation from the OpenAPI document."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

import pytest

from mailraft.accounts.administration.authority import AdminAuthority
from web_site import run_web_site

SEED = os.environ.get("MAILRAFT_FUZZ_SEED", "1")
EXAMPLES = os.environ.get("MAILRAFT_API_EXAMPLES", "10")
SCHEMATHESIS = Path(sys.executable).with_name("schemathesis")
HOOKS = Path(__file__).with_name("fuzzing_hooks.py")
# A schema cannot state which ETag is current (412), or that an alias must not form a loop (422).
# The status 400, with which the server refuses what the schema does not allow, is still a failure.
CONFIGURATION = """
[checks.positive_data_acceptance]
expected-statuses = ["2xx", "403", "404", "409", "412", "422"]
"""


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("domains", [None, ("example.org",)], ids=["global", "limited"])
async def test_the_api_conforms_to_its_document(tmp_path, domains):
    """All checks pass in all phases, on a store that also has unusual names."""
    (tmp_path / "schemathesis.toml").write_text(CONFIGURATION)
    async with run_web_site(tmp_path) as site:
        for name in ("alice", "bob", '<b>"x"</b>', "line\nbreak"):
            await site.add_user(f"{name}@example.org")
        await site.store.set_alias("info@example.org", ["alice@example.org"])
        token = (await site.use_token(AdminAuthority(domains))).headers["Authorization"]
        process = await asyncio.create_subprocess_exec(
            *(SCHEMATHESIS, "run", f"{site.url}/api/v1/openapi.json", "--url", site.url),
            *("--checks", "all", "--seed", SEED, "--max-examples", EXAMPLES),
            *("--header", f"Authorization: {token}", "--request-timeout", "60"),
            *("--suppress-health-check", "too_slow"),
            cwd=tmp_path,
            # The other variables are left out, because they can name a proxy.
            env={"PATH": os.environ["PATH"], "SCHEMATHESIS_HOOKS": str(HOOKS)},
        )
        try:
            assert await process.wait() == 0, f"seed {SEED}"
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()
