"""A small run of `make load` with a master, workers, every request type and the final count."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from mailraft.cluster.local.cluster import LocalCluster, LocalOptions

ROOT = Path(__file__).parents[3]
KINDS = ("deliver", "list", "fetch", "flag", "search", "watch")


@pytest.mark.slow
@pytest.mark.timeout(180)
@pytest.mark.parametrize("options", [[], ["--stubs"]], ids=["client", "stubs"])
def test_users_of_all_kinds_load_a_cluster(options: list[str]) -> None:
    """No request fails, and the report covers each request type, retries and the message count."""
    arguments = ["--requests", "400", "--users", "8", "--workers", "1", *options]
    process = subprocess.run(
        [sys.executable, "-m", "bench", "load", *arguments],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=170,
        check=False,
    )
    assert process.returncode == 0, process.stderr[-2_000:]
    text = process.stdout
    assert all(f"| {kind} |" in text for kind in KINDS), text
    assert "Failed after all retries: 0." in text
    assert "each is stored once" in text
    assert "Retries by layer and reason" in text


@pytest.mark.slow
@pytest.mark.timeout(180)
@pytest.mark.parametrize("is_interrupted", [False, True])
async def test_locust_deletes_only_its_own_accounts(tmp_path: Path, is_interrupted: bool) -> None:
    """Locust leaves the cluster as it was, whether it finishes or is stopped with Ctrl-C."""
    async with (
        LocalCluster(tmp_path / "cluster", LocalOptions(1, 1)) as cluster,
        cluster.client() as mail,
    ):
        await cluster.wait_ready()
        await mail.create_account("load-1")
        env = {
            "MAILRAFT_SERVER": cluster.router_address,
            "MAILRAFT_CERTS": str(cluster.certs_folder),
            "MAILRAFT_STUBS": "1",
            "MAILRAFT_REQUESTS": "5000" if is_interrupted else "100",
            "LOCUST_SKIP_MONKEY_PATCH": "1",
        }
        options = "-f", "bench/locustfile.py", "--headless", "-u", "8", "-r", "8", "--only-summary"
        process = await asyncio.create_subprocess_exec(
            sys.executable,
            "-m",
            "locust",
            *options,
            cwd=ROOT,
            env=os.environ | env,
            stdout=subprocess.PIPE,
        )
        while is_interrupted and process.returncode is None:
            if len([each async for each in mail.list_accounts()]) > 30:
                process.send_signal(signal.SIGINT)
                break
            await asyncio.sleep(0.2)
        output, _ = await process.communicate()
        assert b"deleted the accounts load-" in output
        assert [each.account_id async for each in mail.list_accounts()] == ["load-1"]
