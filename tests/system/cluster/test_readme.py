"""What the README and the page of client recipes show runs as printed, and prints what they say."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from mailraft.cluster.ops.local.cluster import LocalCluster

ROOT = Path(__file__).parents[3]
PRINTED_ADDRESS, PRINTED_CERTS = "127.0.0.1:7400", ".mailraft/certs"


def examples(page: str) -> list[str]:
    """Its blocks of Python."""
    text = (ROOT / page).read_text(encoding="utf-8")
    return re.findall(r"^```python\n(.*?)^```", text, re.MULTILINE | re.DOTALL)


def test_the_client_example_is_short() -> None:
    """The first example is about ten lines: what a newcomer reads before deciding to stay."""
    lines = [line for line in examples("README.md")[0].splitlines() if line.strip()]
    assert len(lines) <= 11


@pytest.mark.timeout(120)
@pytest.mark.parametrize("page", ["README.md", "docs/client.md"])
def test_examples_run_as_printed(page: str, cluster: LocalCluster) -> None:
    """All blocks of a page as one program, twice: what a line prints is the comment behind it.

    Only the address and the folder of the running cluster are put in for the printed ones.
    """
    code = "\n".join(examples(page))
    assert PRINTED_ADDRESS in code
    assert PRINTED_CERTS in code
    printed = re.findall(r"^ *print\(.*\)  # (.+)$", code, re.MULTILINE)
    assert printed
    code = code.replace(PRINTED_ADDRESS, cluster.router_address)
    code = code.replace(PRINTED_CERTS, str(cluster.certs_folder))
    for _ in range(2):
        done = subprocess.run(
            [sys.executable, "-W", "error", "-c", code],
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        assert done.stdout.splitlines() == printed
