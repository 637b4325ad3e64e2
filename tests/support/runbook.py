"""Run the commands of a runbook exactly as written, so that page and test cannot diverge.

The commands come from code blocks marked `console rehearsed`:

    $ mailraft check health                   on the operator's machine
    n2# systemctl stop mailraft-node@2        as root on a node's host
    > give up n2                              input for the prompt of the preceding command

Runbooks use the host names and directories of docs/operations.md. Each rehearsal supplies local
replacements for them.
"""

from __future__ import annotations

import asyncio
import os
import re
import shlex
import subprocess
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

import commands

PAGES = Path(__file__).parents[2] / "docs" / "runbooks"
COMMAND_S_MAX = 240.0
UNTIL_S_MAX = 120.0
_BLOCK = re.compile(r"^```console rehearsed\n(.*?)^```$", re.MULTILINE | re.DOTALL)
_LINE = re.compile(r"(?P<host>[a-z0-9]*)[$#] (?P<command>.+)")
_UNTIL = re.compile(r"until (?P<command>.+); do sleep (?P<pause>\d+); done")
# The programs other than mailraft and systemctl that a runbook may use.
_TOOLS = frozenset({"cp", "df", "install", "mv", "rm", "scp"})
_REMOTE = re.compile(r"(?<=\s)[a-z0-9]+:(?=/)")

# The replacement for systemctl, called with the action and the unit name.
Control = Callable[[str, str], Awaitable[None]]


@dataclass(slots=True)
class RunbookStep:
    """One runbook command with its host, its typed input, its output and its exit status."""

    host: str
    command: str
    typed: list[str] = field(default_factory=list)
    output: str = ""
    status: int = 0


def parse_steps(page: str) -> list[RunbookStep]:
    """Return the commands of a runbook's rehearsed blocks, in order."""
    parsed_steps: list[RunbookStep] = []
    for block in _BLOCK.findall((PAGES / f"{page}.md").read_text("utf-8")):
        for line in block.splitlines():
            if line.startswith("> "):
                parsed_steps[-1].typed.append(line.removeprefix("> "))
                continue
            parsed = _LINE.fullmatch(line)
            assert parsed, f"{page}.md: not a command: {line!r}"
            parsed_steps.append(RunbookStep(parsed["host"], parsed["command"]))
    assert parsed_steps, f"{page}.md has no rehearsed commands"
    return parsed_steps


class Rehearsal:
    """A runner for the commands of runbooks.

    `desk` is the operator's working directory. `names` maps the hosts and paths used in a runbook
    to their local replacements.
    """

    def __init__(
        self,
        desk: Path,
        environment: Mapping[str, str],
        names: Mapping[str, str],
        control: Control,
    ) -> None:
        self._desk, self._names, self._control = desk, dict(names), control
        self._environment = {**os.environ, **environment}

    async def run(
        self, page: str, *, expect: Mapping[str, int | None] | None = None
    ) -> AsyncIterator[RunbookStep]:
        """Run a runbook and yield each step after it has finished.

        `expect` maps commands, as written, to their expected nonzero exit status. None accepts any
        status.
        """
        for step in parse_steps(page):
            print(f"\n{step.host}$ {step.command}", flush=True)
            await self._run_step(step)
            print(step.output, end="", flush=True)
            wanted = (expect or {}).get(step.command, 0)
            assert wanted in (None, step.status), (
                f"{step.command}: exit status {step.status}, expected {wanted}"
            )
            yield step

    async def _run_step(self, step: RunbookStep) -> None:
        until = _UNTIL.fullmatch(step.command)
        if until is None:
            await self._run_command(step, step.command)
            return
        until_s = time.monotonic() + UNTIL_S_MAX
        while True:
            await self._run_command(step, until["command"])
            if step.status == 0:
                return
            assert time.monotonic() < until_s, (
                f"no success within {UNTIL_S_MAX:.0f} s: {step.output}"
            )
            await asyncio.sleep(min(float(until["pause"]), 1.0))

    async def _run_command(self, step: RunbookStep, command: str) -> None:
        command = _REMOTE.sub("", command)  # every host is the local machine
        for name in sorted(self._names, key=len, reverse=True):
            command = command.replace(name, self._names[name])
        program, *arguments = shlex.split(command)
        if program == "systemctl":
            action, unit = arguments
            await self._control(action, unit)
            return
        if program == "mailraft":
            program, *arguments = (*commands.COMMAND, *arguments)
        else:
            assert program in _TOOLS, f"runbooks may not use {program}"
            program = "cp" if program == "scp" else program
        result = await asyncio.to_thread(
            subprocess.run,
            (program, *arguments),
            cwd=self._desk,
            env=self._environment,
            input="".join(f"{line}\n" for line in step.typed),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=COMMAND_S_MAX,
            check=False,
        )
        step.output, step.status = result.stdout, result.returncode
