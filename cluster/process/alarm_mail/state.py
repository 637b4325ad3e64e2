"""Keeps the ledgers of a host in a file, so that a restart repeats no mail."""

from __future__ import annotations

import logging
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from pydantic import BaseModel, Field

from mailraft.cluster.directory_lock import lock_directory
from mailraft.cluster.errors import FolderInUseError
from mailraft.cluster.process.alarm_mail.ledger import AlarmLedger
from mailraft.common import private_files

log = logging.getLogger(__name__)

DIRECTORY_NAME: Final = "alarm-mail"
FILE_NAME: Final = "state.json"


class AlarmMailState(BaseModel):
    """Everything that a gateway must know while the cluster does not respond."""

    shared: AlarmLedger = Field(default_factory=AlarmLedger)
    shared_version: int = Field(default=0, ge=0, lt=2**63)
    outage: AlarmLedger = Field(default_factory=AlarmLedger)  # No other host can share this one.
    outside_domain: str = ""  # The cluster has last confirmed that it does not host this domain.


class AlarmStateFile:
    """The state in a directory, if there is one. A failure of the disk never stops the mail.

    The methods of this class block.
    """

    def __init__(self, directory: Path | None) -> None:
        self._directory = directory
        self._lock = ExitStack()
        self._saved = ""
        self._is_failing = False

    def try_lock(self) -> bool:
        """Return whether this process mails for its host, whose gateways share the directory."""
        if self._directory is None:
            return True
        try:
            self._lock.enter_context(lock_directory(self._directory, "another gateway has it"))
        except FolderInUseError:
            return False
        except OSError as error:
            log.warning("cannot lock %s, so alarms may be mailed twice: %s", self._directory, error)
        return True

    def load(self) -> AlarmMailState:
        """Return the saved state, or an empty one if there is none that can be read."""
        if self._directory is not None:
            path = self._directory / FILE_NAME
            try:
                return AlarmMailState.model_validate_json(path.read_bytes())
            except FileNotFoundError:
                pass
            except (OSError, ValueError) as error:
                log.warning("cannot read %s, so alarms may be mailed again: %s", path, error)
        return AlarmMailState()

    def save(self, state: AlarmMailState) -> None:
        """Write the state if it has changed."""
        text = state.model_dump_json()
        if self._directory is None or text == self._saved:
            return
        path = self._directory / FILE_NAME
        try:
            private_files.replace(path, text.encode())
        except OSError as error:
            if not self._is_failing:
                log.warning("cannot write %s, so a restart may repeat mail: %s", path, error)
            self._is_failing = True
            return
        self._saved = text
        self._is_failing = False

    def close(self) -> None:
        """Release the lock."""
        self._lock.close()
