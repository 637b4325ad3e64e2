"""Small runs of the load benchmark and of bench/locustfile.py."""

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
KINDS = ("receive", "list", "read", "flag")
EVENTS = ("node killed", "node added", "shard split")


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_load_benchmark_changes_the_cluster_and_checks_the_mail() -> None:
    """All events complete, no request fails, and each acknowledged message is stored once."""
    arguments = ["--requests", "2000", "--users", "8", "--workers", "2", "--stubs"]
    process = subprocess.run(
        [sys.executable, "-m", "bench", "load", *arguments],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=290,
        check=False,
    )
    assert process.returncode == 0, process.stderr[-2_000:]
    text = process.stdout
    assert all(f"| {kind} |" in text for kind in KINDS + EVENTS), text
    assert "| failed after all retries | 0 |" in text
    assert "| lost | 0 |" in text
    assert "| duplicated | 0 |" in text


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
