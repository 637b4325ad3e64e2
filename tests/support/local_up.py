"""Runs `mailraft up` as a process, and other commands against it in the test's own process."""

from __future__ import annotations

import imaplib
import json
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import takewhile
from pathlib import Path
from typing import Any

from typer.testing import Result

from cli_runner import run_line
from commands import COMMAND

DEADLINE_S = 60


@contextmanager
def run_up(
    directory: Path, nodes: int, *, shards: int = 1, web: bool = False, smtp_relay: str = ""
) -> Iterator[dict[str, Any]]:
    """Run a cluster in DIRECTORY/.mailraft on free ports, and yield the addresses it prints."""
    ports = [f"--{each}port=0" for each in ("", "imap-", "lmtp-", "sieve-", "pop3-")]
    command = [*COMMAND, "up", f"--nodes={nodes}", f"--shards={shards}", "--json", *ports]
    command.append("--web-port=0" if web else "--no-web")
    if smtp_relay:
        command.append(f"--smtp-relay={smtp_relay}")
    with subprocess.Popen(command, cwd=directory, stdout=subprocess.PIPE, text=True) as up:
        try:
            yield json.loads("".join(takewhile("}\n".__ne__, up.stdout)) + "}")
        finally:
            up.send_signal(signal.SIGINT)
            up.communicate(timeout=DEADLINE_S)


def invoke(line: str, *, stdin: str = "", status: int = 0) -> Result:
    """Run a command line against the cluster in the current directory, and check its status."""
    result = run_line(line, stdin)
    assert result.exit_code == status, (line, result.output, result.exception)
    return result


def invoke_json(line: str) -> Any:
    """Run a command line that must succeed, and return its JSON output."""
    return json.loads(invoke(f"{line} --json").stdout)


@contextmanager
def log_in(address: str, user: str, password: str) -> Iterator[imaplib.IMAP4]:
    """Yield an authenticated IMAP connection, which the server may close."""
    host, port = address.split(":")
    imap = imaplib.IMAP4(host, int(port), timeout=DEADLINE_S)
    try:
        imap.login(user, password)
        yield imap
    finally:
        imap.shutdown()
