"""Tests that every command has an example, JSON output and, if it changes a cluster, a dry run."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import typer

from mailraft.cluster.cli import app

# These commands run a process until it is stopped, and their output is a log.
PROCESSES = {"gateway", "node", "router"}
# These commands need no dry run, because they are read-only.
READ_ONLY = {
    *("locate", "top", "hot", "slow-log", "version", "node list", "node status", "account show"),
    *("account log-name", "mail export", "mail list", "mail fetch", "cluster status", "shard list"),
    *("shard show", "rebalance plan", "job list", "job show", "alarm list", "check hash"),
    *("check perf", "check blobs", "check health", "backup list", "backup verify", "settings get"),
    *("config check", "audit tail", "certs list", "upgrade status", "downgrade validate"),
    *("alias list", "account list", "mailbox list", "mail search", "mail watch", "index status"),
    *("sieve list", "sieve get", "sieve errors", "sieve test", "queue list", "domain list"),
    *("who", "backup list-keys"),
}
# These commands need no dry run, because they only add mail or files and do not reconfigure a
# cluster.
ADDITIVE = {
    *("up", "account create", "mail import", "mail deliver", "backup stream", "config map"),
    *("certs init", "account password", "alias set"),
}


def iter_commands(group: Any, path: tuple[str, ...] = ()) -> Iterator[tuple[str, Any]]:
    """Yield the full name and object of every runnable command, including runnable groups."""
    for name, each in group.commands.items():
        is_group = hasattr(each, "commands")
        if not is_group or each.invoke_without_command:
            yield " ".join((*path, name)), each
        if is_group:
            yield from iter_commands(each, (*path, name))


def _get_options(command: Any) -> set[str]:
    return {option for parameter in command.params for option in parameter.opts}


ALL_COMMANDS = dict(iter_commands(typer.main.get_command(app)))


def test_each_command_has_an_example() -> None:
    """The help of every command contains an example that invokes that command."""
    assert len(ALL_COMMANDS) > 50
    without = [
        name
        for name, each in ALL_COMMANDS.items()
        if f"Example: mailraft {name}" not in (each.help or "")
    ]
    assert not without


def test_each_command_has_json_output() -> None:
    """Every command accepts --output, except those that run a process."""
    without = {
        name for name, each in ALL_COMMANDS.items() if not _get_options(each) >= {"-o", "--output"}
    }
    assert without <= PROCESSES


def test_each_modifying_command_has_a_dry_run() -> None:
    """Every command has --dry-run unless it is listed here as harmless, and those lists are
    exact.
    """
    without = {name for name, each in ALL_COMMANDS.items() if "--dry-run" not in _get_options(each)}
    assert without - PROCESSES == READ_ONLY | ADDITIVE
