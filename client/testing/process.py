"""Runs `mailraft test-kit` as a child process."""

from __future__ import annotations

import json
import selectors
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from importlib.util import find_spec
from typing import IO, Final

from mailraft.client.testing.kit import KitClient, KitError

START_DEADLINE_S: Final = 180.0
STOP_DEADLINE_S: Final = 30.0
ERROR_MAX_BYTES: Final = 16 * 1024


@contextmanager
def start_kit(arguments: Sequence[str] = ()) -> Iterator[KitClient]:
    """Run a test kit during the block. `arguments` are further options of `mailraft test-kit`.

    The kit also stops if this process is killed. Raises KitError if the kit does not start.
    """
    if find_spec("rocksdict") is None:
        raise KitError(
            "the test kit needs Python 3.14 and mailraft[test-kit]: install it in this "
            "environment, or in another one whose `mailraft test-kit -- COMMAND` runs your tests"
        )
    # -P: a module of the service in the working directory must not shadow one of ours.
    command = [sys.executable, "-P", "-m", "mailraft.cluster.cli", "test-kit", *arguments]
    with (
        tempfile.TemporaryFile() as errors,
        subprocess.Popen(
            [*command, "--json", "--with-parent"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=errors,
            start_new_session=True,  # After Ctrl-C, the tests' cleanup still needs the cluster.
        ) as process,
    ):
        assert process.stdout is not None
        try:
            line = _read_first_line(process.stdout)
            if not line:
                raise KitError(f"the test kit has not started: {_read_error(errors)}")
            yield KitClient(json.loads(line)["url"])
        finally:
            _stop(process)


def _read_first_line(output: IO[bytes]) -> bytes:
    with selectors.DefaultSelector() as selector:
        selector.register(output, selectors.EVENT_READ)
        if not selector.select(START_DEADLINE_S):
            raise KitError(f"the test kit is not ready after {START_DEADLINE_S:g} s")
    return output.readline()


def _read_error(errors: IO[bytes]) -> str:
    errors.seek(0)
    text = errors.read(ERROR_MAX_BYTES).decode(errors="replace").strip()
    try:
        error = json.loads(text)["error"]
    except ValueError:  # Only the errors of the command itself are JSON.
        return text or "it has exited without an error message"
    return ": ".join(filter(None, (error["message"], error["hint"])))


def _stop(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    try:
        process.wait(STOP_DEADLINE_S)
    except subprocess.TimeoutExpired:
        process.kill()
