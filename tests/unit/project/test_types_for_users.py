"""Tests that users who install mailraft from a checkout get its type annotations."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
PACKAGES = (
    *("accounts", "client", "cluster", "common", "gateway", "migrate", "mime", "node"),
    *("objects", "passwords", "proto", "router", "sieve", "web", "wire"),
)
PROGRAM = """
from mailraft.client import Ack, AsyncClient

async def send(mail: AsyncClient) -> str:
    receipt = await mail.deliver(b"x", to=["alice"], ack=Ack.ALL)
    await mail.deliver(b"x", to=["alice"], akc=Ack.ALL)
    return receipt.recipients[0].message_id
"""


@pytest.mark.slow
@pytest.mark.timeout(180)
@pytest.mark.parametrize("build", ["build_wheel", "build_editable"])
def test_misspelled_argument_is_a_type_error(tmp_path: Path, build: str) -> None:
    """After `pip install .` or `pip install -e .`, mypy detects a misspelled argument of the
    client.
    """
    tree, site = tmp_path / "tree", tmp_path / "site"
    skipped = shutil.ignore_patterns("__pycache__")
    for package in PACKAGES:
        shutil.copytree(ROOT / package, tree / package, ignore=skipped)
    for file in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / file, tree)
    build_program = f"from setuptools import build_meta; build_meta.{build}({str(tmp_path)!r})"
    subprocess.run([sys.executable, "-c", build_program], cwd=tree, check=True, capture_output=True)
    (wheel,) = tmp_path.glob("*.whl")
    with zipfile.ZipFile(wheel) as content:
        content.extractall(site)
    directories = [site, *(Path(each.read_text("utf-8").strip()) for each in site.glob("*.pth"))]
    (tmp_path / "program.py").write_text(PROGRAM, "utf-8")
    result = subprocess.run(
        [sys.executable, "-m", "mypy", "--strict", "--follow-imports=silent", "program.py"],
        cwd=tmp_path,
        env={**os.environ, "MYPYPATH": os.pathsep.join(map(str, directories))},
        capture_output=True,
        text=True,
        check=False,
    )
    # The other lines concern untyped packages in the directories of MYPYPATH.
    messages = [line for line in result.stdout.splitlines() if line.startswith("program.py:")]
    (error,) = [line for line in messages if "error:" in line]
    assert 'Unexpected keyword argument "akc" for "deliver"' in error
