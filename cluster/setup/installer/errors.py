"""The errors of the installer, which cannot import those of mailraft.cluster."""

from __future__ import annotations


class InstallError(Exception):
    """A step failed. `message` describes the problem and `hint` suggests a remedy."""

    exit_code = 1

    def __init__(self, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.message, self.hint = message, hint


class RefusedError(InstallError):
    """The bundle cannot be installed on this host as it is."""

    exit_code = 2


class QuorumError(InstallError):
    """A node cannot be restarted safely at present. The same command may succeed later."""

    exit_code = 3
