"""The examples in the README and in docs/client.md run and print the documented output."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from mailraft.cluster.local.cluster import LocalCluster

ROOT = Path(__file__).parents[3]
PRINTED_ADDRESS, PRINTED_CERTS = "127.0.0.1:7400", ".mailraft/certs"


def read_examples(page: str) -> list[str]:
    """Return the Python code blocks of a Markdown page."""
    text = (ROOT / page).read_text(encoding="utf-8")
    return re.findall(r"^```python\n(.*?)^```", text, re.MULTILINE | re.DOTALL)


def test_the_client_example_is_short() -> None:
    """The first README example stays at about ten lines, so that a newcomer can read it quickly."""
    lines = [line for line in read_examples("README.md")[0].splitlines() if line.strip()]
    assert len(lines) <= 11


@pytest.mark.timeout(120)
@pytest.mark.parametrize("page", ["README.md", "docs/client.md"])
def test_examples_run_as_printed(page: str, cluster: LocalCluster) -> None:
    """The code blocks of a page run twice as one program, and each print matches its comment.

    Only the address and the certificate directory are replaced with those of the test cluster.
    """
    code = "\n".join(read_examples(page))
    assert PRINTED_ADDRESS in code
    assert PRINTED_CERTS in code
    printed = re.findall(r"^ *print\(.*\)  # (.+)$", code, re.MULTILINE)
    assert printed
    code = code.replace(PRINTED_ADDRESS, cluster.router_address)
    code = code.replace(PRINTED_CERTS, str(cluster.certs_folder))
    for _ in range(2):
        process = subprocess.run(
            [sys.executable, "-W", "error", "-c", code],
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert process.returncode == 0, process.stderr
        assert process.stdout.splitlines() == printed
