"""Run the commands of a runbook exactly as written, so that page and test cannot diverge.

The commands come from code blocks marked `console rehearsed`:

    $ mailraft check health                   on the workstation
    mail2# systemctl stop mailraft-node@2     as root on that host
    > give up mail2-1                         input for the prompt of the preceding command

Runbooks use the host names and directories of docs/mail-server.md. Each rehearsal supplies local
replacements for them.
"""

from __future__ import annotations

import asyncio
import os
import re
import shlex
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import commands

PAGES = Path(__file__).parents[2] / "docs" / "runbooks"
COMMAND_S_MAX = 240.0
UNTIL_S_MAX = 120.0
_BLOCK = re.compile(r"^```console rehearsed\n(.*?)^```$", re.MULTILINE | re.DOTALL)
_LINE = re.compile(r"(?P<host>[a-z0-9]*)[$#] (?P<command>.+)")
_UNTIL = re.compile(r"until (?P<command>.+); do sleep (?P<pause>\d+); done")
_FOR = re.compile(r"for (?P<name>\w+) in (?P<values>[^;]+); do (?P<command>.+); done")
# The programs other than mailraft that a rehearsal may really start.
_TOOLS = frozenset({"chown", "cp", "df", "install", "mv", "rm", sys.executable})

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
    duration_s: float = 0.0


def parse_steps(page: str) -> list[RunbookStep]:
    """Return the commands of a runbook's rehearsed blocks, in order."""
    parsed_steps: list[RunbookStep] = []
    for block in _BLOCK.findall((PAGES / f"{page}.md").read_text("utf-8")):
        for line in re.sub(r"\\\n +", "", block).splitlines():
            if line.startswith("> "):
                parsed_steps[-1].typed.append(line.removeprefix("> "))
                continue
            parsed = _LINE.fullmatch(line)
            assert parsed, f"{page}.md: not a command: {line!r}"
            parsed_steps.append(RunbookStep(parsed["host"], parsed["command"]))
    assert parsed_steps, f"{page}.md has no rehearsed commands"
    return parsed_steps


class Rehearsal:
    """A runner for the commands of runbooks, for which every host is the local machine.

    `desk` is the operator's working directory. `names` maps the hosts and paths used in a runbook
    to their local replacements.
    """

    def __init__(
        self,
        desk: Path,
        environment: Mapping[str, str],
        names: Mapping[str, str],
        control: Control | None = None,
    ) -> None:
        self._desk, self.names, self._control = desk, dict(names), control
        self._environment = environment

    async def run(
        self, page: str, *, expect: Mapping[str, int | None] | None = None, skip: str = ""
    ) -> AsyncIterator[RunbookStep]:
        """Run a runbook and yield each step after it has finished.

        `expect` maps commands, as written, to their expected nonzero exit status. None accepts any
        status. The commands that contain the text `skip` are left out.
        """
        for step in parse_steps(page):
            if skip and skip in step.command:
                continue
            await self.run_step(step, (expect or {}).get(step.command, 0))
            yield step

    async def run_step(self, step: RunbookStep, expect: int | None = 0) -> None:
        """Run one step, and assert its exit status unless `expect` is None."""
        print(f"\n{step.host}$ {step.command}", flush=True)
        start_s = time.monotonic()
        if loop := _UNTIL.fullmatch(step.command):
            await self._run_until_success(step, loop["command"], float(loop["pause"]))
        elif loop := _FOR.fullmatch(step.command):
            for value in loop["values"].split():
                await self._run_command(step, loop["command"].replace(f"${loop['name']}", value))
                if step.status:
                    break
        else:
            await self._run_command(step, step.command)
        step.duration_s = time.monotonic() - start_s
        print(step.output, end="", flush=True)
        assert expect in (None, step.status), (
            f"{step.command}: exit status {step.status}, expected {expect}"
        )

    async def _run_until_success(self, step: RunbookStep, command: str, pause_s: float) -> None:
        until_s = time.monotonic() + UNTIL_S_MAX
        while True:
            step.output = ""
            await self._run_command(step, command)
            if step.status == 0:
                return
            assert time.monotonic() < until_s, (
                f"no success within {UNTIL_S_MAX:.0f} s: {step.output}"
            )
            await asyncio.sleep(min(pause_s, 1.0))

    async def _run_command(self, step: RunbookStep, command: str) -> None:
        for name in sorted(self.names, key=len, reverse=True):
            command = command.replace(name, self.names[name])
        await self._run_words(step, shlex.split(command))

    async def _run_words(self, step: RunbookStep, words: list[str]) -> None:
        if words[0] == "systemctl" and self._control is not None:
            await self._control(*words[1:])
        else:
            await run_program(step, words, self._desk, self._environment)


async def run_program(
    step: RunbookStep,
    words: list[str],
    directory: Path,
    variables: Mapping[str, str],
    launcher: Sequence[str] = (),
) -> None:
    """Run a program with the input of a step, and record its output and exit status there."""
    program, *arguments = words
    assert program in {"mailraft", *_TOOLS}, f"runbooks may not use {program}"
    command = (*commands.COMMAND, *arguments) if program == "mailraft" else words
    result = await asyncio.to_thread(
        subprocess.run,
        (*launcher, *command),
        cwd=directory,
        env={**os.environ, **variables},
        input="".join(f"{line}\n" for line in step.typed),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=COMMAND_S_MAX,
        check=False,
    )
    step.output += result.stdout
    step.status = result.returncode
