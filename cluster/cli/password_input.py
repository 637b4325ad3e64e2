"""The --password-stdin option, which every command that reads a password has."""

from __future__ import annotations

import sys
from typing import Annotated

import typer

from mailraft.cluster.errors import SettingsError

PasswordStdinOption = Annotated[
    bool, typer.Option("--password-stdin", help="Read the password from standard input.")
]


def read_password_line() -> str:
    """Return the first line of standard input. Raises SettingsError if it is empty."""
    if password := sys.stdin.readline().removeprefix("\ufeff").rstrip("\r\n"):
        return password
    raise SettingsError("the password on standard input is empty")
