"""Runs `mailraft` command lines in the test's own process."""

from __future__ import annotations

import functools
import shlex
from unittest import mock

import typer
from typer.testing import CliRunner, Result

from mailraft.cluster.cli import app

# CliRunner builds the whole command tree for every call, which takes longer than most commands.
_get_command = functools.cache(typer.main.get_command)


def run_line(line: str, stdin: str = "") -> Result:
    """Run a command line and return its result. An unexpected exception propagates."""
    with mock.patch("typer.testing._get_command", _get_command):
        return CliRunner().invoke(app, shlex.split(line), input=stdin, catch_exceptions=False)
