"""Installs the wheel into empty virtual environments, and runs the programs of those.

uv resolves each installation from the metadata of the wheel, as pip does for a user. It takes the
versions from requirements.lock, and links the files from its cache, so it downloads each only once.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path

ROOT = Path(__file__).parents[3]
POLL_INTERVAL_S = 0.1
STOP_DEADLINE_S = 60.0
# This program imports the modules that its arguments name, and all modules of a named package.
IMPORT_PROGRAM = """
import importlib, pkgutil, sys

def load(name):
    module = importlib.import_module(name)
    for each in pkgutil.iter_modules(getattr(module, "__path__", ()), name + "."):
        if not each.name.endswith("__main__") and "!" + each.name not in sys.argv:
            load(each.name)

for name in sys.argv[1:]:
    if not name.startswith("!"):
        load(name)
"""


class InstalledEnvironment:
    """A virtual environment with only mailraft, some of its extras, and what those require.

    Its programs inherit only the variables in `variables`, so they cannot import from the checkout.
    """

    def __init__(self, directory: Path, variables: Mapping[str, str]) -> None:
        self.directory = directory
        self.variables = {"PATH": os.defpath, "HOME": str(directory), **variables}

    def install(self, wheel: Path, extras: str, python: str = sys.executable) -> None:
        """Create the environment. `extras` is a list with commas, and may be empty."""
        environment = self.directory / "venv"
        requirement = f"{wheel}[{extras}]" if extras else str(wheel)
        constraints = f"--constraints={ROOT / 'requirements.lock'}"
        self._run_uv("venv", f"--python={python}", str(environment))
        self._run_uv("pip", "install", f"--python={environment}", constraints, requirement)

    async def run(self, program: str, *arguments: str, stdin: str = "", status: int = 0) -> str:
        """Run a program, check its exit status, and return its output and its errors."""
        async with self._start(program, arguments, subprocess.PIPE) as process:
            output, _ = await process.communicate(stdin.encode())
        assert process.returncode == status, output.decode()
        return output.decode()

    async def run_command(self, line: str, *, stdin: str = "", status: int = 0) -> str:
        """Run `mailraft` with the words of a line."""
        return await self.run("mailraft", *line.split(), stdin=stdin, status=status)

    async def import_modules(self, *names: str) -> None:
        """Import modules and whole packages of mailraft, except the names that start with `!`."""
        full_names = [
            f"!mailraft.{name[1:]}" if name.startswith("!") else f"mailraft.{name}"
            for name in names
        ]
        await self.run("python", "-c", IMPORT_PROGRAM, *full_names)

    @asynccontextmanager
    async def serve(self, line: str, ready_text: str) -> AsyncIterator[str]:
        """Run a server command, and yield its output as soon as that contains `ready_text`."""
        log_path = self.directory / "server.log"
        with log_path.open("wb") as log:
            async with self._start("mailraft", tuple(line.split()), log.fileno()) as process:
                while ready_text not in log_path.read_text("utf-8"):
                    assert process.returncode is None, log_path.read_text("utf-8")
                    await asyncio.sleep(POLL_INTERVAL_S)
                yield log_path.read_text("utf-8")
        assert "ModuleNotFoundError" not in log_path.read_text("utf-8")

    @asynccontextmanager
    async def _start(
        self, program: str, arguments: tuple[str, ...], output: int
    ) -> AsyncIterator[asyncio.subprocess.Process]:
        process = await asyncio.create_subprocess_exec(
            self.directory / "venv/bin" / program,
            *arguments,
            cwd=self.directory,
            env=self.variables,
            stdin=subprocess.PIPE,
            stdout=output,
            stderr=subprocess.STDOUT,
        )
        try:
            yield process
        finally:
            await _stop(process)

    def _run_uv(self, *arguments: str) -> None:
        command = [sys.executable, "-m", "uv", "--quiet", *arguments]
        subprocess.run(command, cwd=self.directory, check=True)


async def _stop(process: asyncio.subprocess.Process) -> None:
    with suppress(ProcessLookupError):
        process.terminate()
    try:
        await asyncio.wait_for(process.communicate(), STOP_DEADLINE_S)
    finally:
        with suppress(ProcessLookupError):
            process.kill()
