"""Tests that every command has an example, JSON output and, if it changes a cluster, a dry run."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
import typer

from mailraft.cluster.cli import app
from mailraft.cluster.cli.released_options import RELEASED_SPELLINGS

# These commands run a process until it is stopped, and their output is a log.
PROCESSES = {"gateway", "node", "router", "web"}
# These commands need no dry run, because they are read-only.
READ_ONLY = {
    *("share list", "group list", "admin list", "token list"),
    "account review",
    *("locate", "top", "hot", "slow-log", "version", "node list", "node status", "account show"),
    *(
        "account log-name",
        "account renames",
        "account resolve",
        "mail list",
        "mail fetch",
        "cluster status",
        "shard list",
    ),
    *("shard show", "rebalance plan", "job list", "job show", "alarm list", "check hash"),
    "check safe-to-stop",
    *("check blobs", "check health", "backup list", "backup verify", "settings get"),
    "audit deletions",
    *("config check", "audit tail", "certs list", "upgrade status", "downgrade validate"),
    *(
        "alias list",
        "account list",
        "mailbox expiry",
        "mailbox list",
        "migration compare",
        "mail search",
        "mail watch",
        "index status",
    ),
    "out-of-office show",
    *("sieve list", "sieve get", "sieve errors", "sieve test", "queue list", "domain list"),
    "certs revocations",
    "domain show",
    "domain dns",
    *("who", "backup list-keys", "cold check", "cold status", "check packs"),
}
# These spellings mean the same as an option that other commands have, so no command may offer them.
SYNONYMS = {
    **dict.fromkeys(("--stdin", "--password", "--pass"), "--password-stdin"),
    **dict.fromkeys(("--count", "--max", "--lines"), "--limit"),
    **dict.fromkeys(("--folder", "--directory"), "--dir"),
    **dict.fromkeys(("--seconds", "--duration"), "--for"),
    **dict.fromkeys(("--simulate", "--validate-only", "--check"), "--dry-run"),
    **dict.fromkeys(("--assume-yes", "--no-confirm"), "--yes"),
    **dict.fromkeys(("--all-accounts", "--every"), "--all"),
    **dict.fromkeys(("--pattern", "--glob"), "--match"),
    **dict.fromkeys(("--deadline", "--wait-for"), "--timeout"),
    "--overwrite": "--force",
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


def test_no_summary_is_cut_off() -> None:
    """The lists of commands wrap a summary that is longer than a line."""
    root = typer.main.get_command(app)
    for group in (root, root.commands["account"]):
        lines = group.get_help(typer.Context(group)).splitlines()
        assert [line for line in lines[1:] if line.endswith("...")] == []


def test_each_command_has_json_output() -> None:
    """Every command accepts --output, except those that run a process."""
    without = {
        name for name, each in ALL_COMMANDS.items() if not _get_options(each) >= {"-o", "--output"}
    }
    assert without <= PROCESSES


def test_each_modifying_command_has_a_dry_run() -> None:
    """Every command has --dry-run unless it is read-only or runs processes."""
    without = {name for name, each in ALL_COMMANDS.items() if "--dry-run" not in _get_options(each)}
    assert without - PROCESSES - {"up", "test-kit"} == READ_ONLY


def test_one_option_has_one_spelling() -> None:
    """No help offers a synonym or two long names, and a short name always means the same."""
    long_names: dict[str, str] = {}
    for name, command in ALL_COMMANDS.items():
        for each in command.params:
            if each.param_type_name != "option" or each.hidden:
                continue
            [long_name] = [spelling for spelling in each.opts if spelling.startswith("--")]
            assert long_name not in SYNONYMS, f"{name}: use {SYNONYMS[long_name]}"
            for short_name in set(each.opts) - {long_name}:
                assert long_names.setdefault(short_name, long_name) == long_name, name


def test_each_command_that_reads_a_password_has_password_stdin() -> None:
    """A command with "password" in its name or in an option accepts --password-stdin."""
    readers = {
        name: "--password-stdin" in _get_options(each)
        for name, each in ALL_COMMANDS.items()
        if "password" in " ".join([name, *_get_options(each)])
    }
    assert {"account create", "account password", "mail import"} <= readers.keys()
    del readers["up"]  # It only passes the name of a password file to its gateway.
    assert all(readers.values()), readers


@pytest.mark.parametrize("name", RELEASED_SPELLINGS)
def test_released_spellings_work_but_are_hidden(name: str) -> None:
    """A released spelling sets the same value as the current one, and is not in the help."""
    command = ALL_COMMANDS[name]
    required = ["alice" for each in command.params if each.required]
    default = command.make_context(name, list(required))
    for released, current in RELEASED_SPELLINGS[name].items():
        value = [] if current == "--password-stdin" else ["3"]
        old, new = (command.make_context(name, [*required, e, *value]) for e in (released, current))
        assert old.params == new.params != default.params
        assert released not in default.get_help()
