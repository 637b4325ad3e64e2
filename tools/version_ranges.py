"""Tests the ends of the version ranges in pyproject.toml, each in an environment below build/.

- `lowest` installs the lowest allowed version of every direct runtime dependency.
- `newest` installs the newest allowed version of every runtime dependency, as pip does for a user.
- `newest-client` also ignores the pins of the extras for the packages of the base installation.

Further arguments are passed to pytest, and replace the default selection of tests.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tomllib
from pathlib import Path

from packaging.requirements import Requirement

from lock_entries import can_install_bonsai

ROOT = Path(__file__).parents[1]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
DEVELOPMENT_EXTRAS = ("test", "bench")
TEST_TOOLS = ("hypothesis", "psutil", "pytest", "pytest-asyncio", "pytest-timeout", "pytest-xdist")
CLIENT_TESTS = ("tests/unit/wire/test_grpc_wakeups.py", "tests/unit/client", "tests/unit/router")
# Together, these tests use each direct dependency.
TESTS = (
    "tests/unit/objects",
    "tests/unit/passwords/test_passwords.py",
    "tests/unit/wire/test_bodies.py",
    "tests/unit/wire/test_errors.py",
    "tests/unit/wire/test_trace_export.py",
    "tests/unit/gateway/auth/test_hook.py",
    "tests/unit/gateway/auth/test_oauth.py",
    "tests/unit/gateway/outgoing/test_smtp.py",
    "tests/unit/gateway/test_addresses.py",
    "tests/unit/web/test_sso.py",
    "tests/unit/sieve/test_matching.py",
    "tests/unit/router/server/test_service.py",
    "tests/unit/migrate/test_imap_login.py",
    "tests/unit/cluster/process/test_settings.py",
    "tests/unit/cluster/cli/test_cli.py",
    "tests/unit/cluster/cli/test_command_tree.py",
    "tests/unit/cluster/cli/test_top.py",
    "tests/unit/cluster/backup/test_cli.py",
)


def list_runtime_requirements() -> list[str]:
    """Return the requirements of the base installation and of every extra that users install."""
    extras = PROJECT["optional-dependencies"]
    groups = [each for name, each in extras.items() if name not in DEVELOPMENT_EXTRAS]
    requirements = {each for group in (PROJECT["dependencies"], *groups) for each in group}
    skipped = ("mailraft",) if can_install_bonsai() else ("mailraft", "bonsai")
    return sorted(each for each in requirements if not each.startswith(skipped))


def list_locked_test_tools() -> list[str]:
    """Return the test tools at the versions in requirements.lock."""
    lock = (ROOT / "requirements.lock").read_text("utf-8")
    return re.findall(rf"^(?:{'|'.join(TEST_TOOLS)})==\S+", lock, re.MULTILINE)


def list_development_requirements() -> list[str]:
    """Return the further packages that the tests of the project's own tools import."""
    extras = PROJECT["optional-dependencies"]
    requirements = [each for name in DEVELOPMENT_EXTRAS for each in extras[name]]
    return [each for each in requirements if Requirement(each).name != PROJECT["name"]]


def run_uv(*arguments: str | Path) -> None:
    subprocess.run([sys.executable, "-m", "uv", *arguments], cwd=ROOT, check=True)


def create_environment(versions: str) -> Path:
    """Install the dependencies and this checkout, and return the path of the interpreter."""
    environment = ROOT / "build" / versions
    python = environment / "bin/python"
    # An installed version that is still allowed would not be replaced.
    shutil.rmtree(environment, ignore_errors=True)
    run_uv("venv", "--quiet", "--seed", "--python", sys.executable, environment)
    install = ("pip", "install", "--python", python)
    resolution = "lowest-direct" if versions == "lowest" else "highest"
    requirements = *list_runtime_requirements(), *list_locked_test_tools()
    run_uv(*install, "--resolution", resolution, *requirements)
    if versions != "lowest":
        # The constraints keep a test tool from holding back a runtime dependency.
        constraints = environment / "constraints.txt"
        constraints.write_bytes(subprocess.check_output([python, "-m", "pip", "freeze"]))
        run_uv(*install, "--quiet", "--constraints", constraints, *list_development_requirements())
    if versions == "newest-client":
        run_uv(*install, "--upgrade", *PROJECT["dependencies"])
    # Another editable installation would rebuild the native core that this checkout is using.
    [packages] = environment.glob("lib/python*/site-packages")
    for path in Path(sysconfig.get_path("purelib")).glob("*mailraft*"):
        (packages / path.name).symlink_to(path)
    _, _, program = Path(sys.executable).with_name("mailraft").read_text("utf-8").partition("\n")
    command = python.with_name("mailraft")
    command.write_text(f"#!{python}\n{program}", "utf-8")
    command.chmod(0o755)
    return python


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("versions", choices=["lowest", "newest", "newest-client"])
    parser.add_argument("tests", nargs=argparse.REMAINDER)
    arguments = parser.parse_args()
    python = create_environment(arguments.versions)
    default_tests = CLIENT_TESTS if arguments.versions == "newest-client" else TESTS
    path = f"{python.parent}{os.pathsep}{os.environ['PATH']}"
    command = [python, "-m", "pytest", "-q", *(arguments.tests or default_tests)]
    return subprocess.run(
        command, cwd=ROOT, env=os.environ | {"PATH": path}, check=False
    ).returncode


if __name__ == "__main__":
    sys.exit(main())
