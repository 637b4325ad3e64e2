"""Provides copies of the Node and Go examples that are ready to run."""

import shutil
import subprocess
from pathlib import Path

import pytest

from mailraft.client.contract import write_contract

ROOT = Path(__file__).parents[3]
NODE_MODULES = ROOT / "build/node-example/node_modules"


def copy_example(name: str, target: Path) -> Path:
    """Copy the source of an example, and write the API's files into the copy."""
    built = shutil.ignore_patterns("api", "build", "node_modules", ".mailraft")
    shutil.copytree(ROOT / "examples" / name, target / name, ignore=built)
    write_contract(target / name / "api")
    return target / name


@pytest.fixture
def node_example(tmp_path: Path) -> Path:
    """Return the directory of the Node example with its dependencies."""
    if not NODE_MODULES.exists():
        pytest.skip("gRPC for Node is not installed: install npm, and run `make examples`")
    directory = copy_example("node", tmp_path)
    (directory / "node_modules").symlink_to(NODE_MODULES)
    return directory


@pytest.fixture
def go_example(tmp_path: Path) -> Path:
    """Return the directory of the compiled Go example."""
    if not (shutil.which("go") and shutil.which("protoc-gen-go-grpc")):
        pytest.skip("Go is not installed: install the packages that docs/inbox.md lists")
    directory = copy_example("go", tmp_path)
    subprocess.run([directory / "build.sh"], check=True)
    return directory
