"""The examples of the README and the manual run against `mailraft up`, and print what they state.

A page's `python` blocks are one program, in which a comment after `print` states the output. Its
`sh tested` blocks are one script, in which `# prints: TEXT` states a part of the output. The
language whose block comes first runs first. Only the default ports are replaced.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from local_up import run_up
from manual.pages import ROOT, Repository

PYTHON, SHELL = "python", "sh tested"
PAGES = Repository().pages
PORTS = {"7400": "router", "1143": "imap", "2424": "lmtp", "1110": "pop3", "4190": "managesieve"}
TESTED_PAGES = [
    pytest.param(path, marks=() if f"```{PYTHON}\n" in page.text else pytest.mark.slow)
    for path, page in PAGES.items()
    if re.search(f"```(?:{PYTHON}|{SHELL})\n", page.text)
]


def run_program(command: list[str], directory: Path) -> str:
    """Run a program as in the activated virtual environment, and return its output."""
    # A developer's MAILRAFT_SERVER must not direct the examples at a real cluster.
    environment = {name: value for name, value in os.environ.items() if "MAILRAFT_" not in name}
    environment["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    process = subprocess.run(
        command,
        cwd=directory,
        env=environment,
        input="",
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert process.returncode == 0, process.stderr
    return process.stdout


def check_python(code: str, directory: Path) -> None:
    """Run the program twice, because a reader will, and compare all of its output."""
    printed = re.findall(r"^ *print\(.*\)  # (.+)$", code, re.MULTILINE)
    assert printed
    for _ in range(2):
        output = run_program([sys.executable, "-W", "error", "-c", code], directory)
        assert output.splitlines() == printed


def check_shell(code: str, directory: Path) -> None:
    """Run the script, in which every command must succeed, and find the stated output in order."""
    output = run_program(["bash", "-euxo", "pipefail", "-c", code], directory)
    for expected in re.findall(r"# prints: (.+)", code):
        assert expected in output
        output = output.partition(expected)[2]


def test_the_client_example_is_short() -> None:
    """The first README example stays at about ten lines, so that a newcomer can read it quickly."""
    first = next(each for each in PAGES["README.md"].list_code() if each.info == PYTHON)
    assert len([line for line in first.text.splitlines() if line.strip()]) <= 11


@pytest.mark.timeout(300)
@pytest.mark.parametrize("path", TESTED_PAGES)
def test_examples_run_as_printed(path: str, tmp_path: Path) -> None:
    """The examples of a page run on a new cluster, beside the sample mail of a checkout."""
    checks = {PYTHON: check_python, SHELL: check_shell}
    programs: dict[str, str] = {}
    for block in PAGES[path].list_code():
        if block.info in checks:
            programs[block.info] = programs.get(block.info, "") + block.text
    (tmp_path / "tests").symlink_to(ROOT / "tests")
    with run_up(tmp_path, nodes=3) as addresses:
        ports = {port: addresses[name].rpartition(":")[2] for port, name in PORTS.items()}
        for language, code in programs.items():
            local = re.sub(r"\b\d{4}\b", lambda number: ports.get(number[0], number[0]), code)
            checks[language](local, tmp_path)
