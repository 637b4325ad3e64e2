"""Runs the `credential_process` of an AWS profile, and keeps its credentials until they expire."""

from __future__ import annotations

import json
import math
import shlex
import subprocess
import threading
import time
from dataclasses import dataclass, field
from datetime import UTC, datetime

from mailraft.objects.aws_config import AwsConfigError

PROCESS_TIMEOUT_S = 60.0
# Credentials are renewed this long before they expire, so that they outlast a slow request.
RENEW_BEFORE_S = 600.0
RETRY_AFTER_S = 10.0


@dataclass(frozen=True, slots=True)
class ProcessCredentials:
    access_key_id: str
    secret_access_key: str = field(repr=False)
    session_token: str = field(repr=False)
    expires_s: float  # This is a Unix time, or infinity.


class CredentialProcess:
    """A command that prints credentials in version 1 of the format of the AWS tools."""

    def __init__(self, command: str) -> None:
        self._command = command
        self._current: ProcessCredentials | None = None
        self._failure = ""
        self._last_run_s = -math.inf
        self._next_run_s = -math.inf
        self._mutex = threading.Lock()

    def get(self) -> ProcessCredentials:
        """Return valid credentials, running the command if necessary. Raises AwsConfigError."""
        with self._mutex:
            # A clock that was set back must not postpone the renewal.
            if not self._last_run_s <= time.time() < self._next_run_s:
                self._last_run_s = time.time()
                self._renew()
            if self._current is None or time.time() >= self._current.expires_s:
                cause = self._failure or "returned credentials that have expired"
                raise AwsConfigError(f"the credential_process of the AWS profile {cause}")
            return self._current

    def _renew(self) -> None:
        try:
            self._current, self._failure = _parse(_run(self._command)), ""
        except AwsConfigError as error:
            # The previous credentials stay in use until they expire.
            self._failure, self._next_run_s = str(error), time.time() + RETRY_AFTER_S
            return
        expires_s = self._current.expires_s
        self._next_run_s = max(expires_s - RENEW_BEFORE_S, (time.time() + expires_s) / 2)


def _run(command: str) -> bytes:
    """Return the output of the command. No error quotes its arguments, which may hold a secret."""
    try:
        result = subprocess.run(
            shlex.split(command),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=PROCESS_TIMEOUT_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise AwsConfigError(f"did not finish within {PROCESS_TIMEOUT_S:g} s") from None
    except (OSError, ValueError) as error:
        raise AwsConfigError(f"cannot be started: {error}") from None
    if result.returncode:
        detail = " ".join(result.stderr.decode(errors="replace").split())[-200:]
        raise AwsConfigError(f"exited with status {result.returncode}: {detail}".rstrip(": "))
    return result.stdout


def _parse(output: bytes) -> ProcessCredentials:
    try:
        fields = json.loads(output)
        key_id, secret = fields["AccessKeyId"], fields["SecretAccessKey"]
        token, expires_s = fields.get("SessionToken") or "", math.inf
        if fields.get("Expiration"):
            expiry = datetime.fromisoformat(fields["Expiration"])
            expires_s = expiry.replace(tzinfo=expiry.tzinfo or UTC).timestamp()
        has_strings = all(isinstance(each, str) for each in (key_id, secret, token))
        if fields["Version"] == 1 and has_strings and key_id and secret:
            return ProcessCredentials(key_id, secret, token, expires_s)
    except ValueError, KeyError, TypeError:
        pass
    raise AwsConfigError("did not print a JSON object with Version 1 and valid credentials")
