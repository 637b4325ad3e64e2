"""The reasons for which an operation on the Sieve scripts of an account is refused."""

from __future__ import annotations


class ScriptStoreError(Exception):
    """An operation on the scripts of an account was refused, and nothing was changed."""


class ScriptNotFoundError(ScriptStoreError):
    """The account has no script with this name."""

    def __init__(self, name: str) -> None:
        super().__init__(f'the script "{name}" does not exist')


class NoActiveScriptError(ScriptStoreError):
    """An operation needs the active script, and the account has none."""

    def __init__(self) -> None:
        super().__init__("the account has no active script")


class ScriptExistsError(ScriptStoreError):
    """The account already has a script with this name."""

    def __init__(self, name: str) -> None:
        super().__init__(f'the script "{name}" already exists')


class ScriptActiveError(ScriptStoreError):
    """The active script cannot be deleted."""

    def __init__(self, name: str) -> None:
        super().__init__(f'the script "{name}" is active and cannot be deleted')


class InvalidScriptNameError(ScriptStoreError):
    """A script name is empty or too long, or contains a forbidden character."""


class InvalidScriptError(ScriptStoreError):
    """A script is empty, is not UTF-8, or does not compile."""


class ScriptQuotaError(ScriptStoreError):
    """The scripts of the account would exceed a limit."""


class ScriptTooLargeError(ScriptQuotaError):
    """A script exceeds the size limit."""


class TooManyScriptsError(ScriptQuotaError):
    """The account already has the maximum number of scripts."""
