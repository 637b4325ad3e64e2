"""Starts `mailraft` processes by forking, so that they share one import of their modules.

Most of a server's start is spent on imports. gRPC and asyncio do not survive a fork once they are
in use, so a helper process is forked before that, and it forks each server on request. The fork
server of `multiprocessing` was rejected, because it is a new interpreter that repeats the imports.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import IO, Any, Final, NoReturn

from mailraft.cluster.errors import ClusterError

REQUEST_MAX_BYTES: Final = 64 * 1024
REPLY_DEADLINE_S: Final = 60.0
EXIT_POLL_S: Final = 0.005


class ForkServer:
    """A helper process that forks children, each of which runs `main` with its own arguments.

    Create it before this process starts a thread, an event loop or a gRPC channel. However this
    process ends, the helper kills the remaining children, even frozen ones, and calls `clean_up`.
    """

    def __init__(self, main: Callable[[], None], clean_up: Callable[[], None]) -> None:
        self._lock = threading.Lock()
        self._socket, helper_socket = socket.socketpair(type=socket.SOCK_SEQPACKET)
        # The helper would otherwise repeat the buffered output.
        sys.stdout.flush()
        sys.stderr.flush()
        self._pid = os.fork()
        if not self._pid:
            self._socket.close()
            _exit_after(_ForkHelper(helper_socket, main, clean_up).serve)
        helper_socket.close()
        self._socket.settimeout(REPLY_DEADLINE_S)

    def start(
        self, arguments: Sequence[str], variables: Mapping[str, str], log: IO[bytes]
    ) -> ForkedProcess:
        """Fork a child with further environment variables, and with a pipe as standard input."""
        read_end, write_end = os.pipe()
        try:
            request = {"arguments": arguments, "variables": variables}
            pid = self._call(request, [read_end, log.fileno()])
        except BaseException:
            os.close(write_end)
            raise
        finally:
            os.close(read_end)
        assert pid is not None
        return ForkedProcess(pid, self._reap, os.fdopen(write_end, "wb"))

    def set_dependent(self, pid: int | None) -> None:
        """Name a process that gets SIGTERM if this one is killed.

        Pass None as soon as it has been reaped, because another process can then get its ID.
        """
        self._call({"dependent": pid})

    def close(self) -> None:
        """End the helper, and wait until it has killed its children and cleaned up."""
        self._socket.close()
        ForkedProcess(self._pid, _reap_child).wait()

    def _reap(self, pid: int) -> int | None:
        return self._call({"reap": pid})

    def _call(self, request: Mapping[str, object], files: Sequence[int] = ()) -> int | None:
        try:
            with self._lock:
                socket.send_fds(self._socket, [json.dumps(request).encode()], files)
                reply = self._socket.recv(REQUEST_MAX_BYTES)
        except OSError as error:
            raise ClusterError(f"the fork server does not respond: {error}") from error
        if not reply:
            raise ClusterError("the fork server has exited")
        result: int | None = json.loads(reply)
        return result


class ForkedProcess:
    """A forked process, with those methods of subprocess.Popen that a local cluster needs.

    `reap` returns the exit status. The process ID cannot be reused before that, so a signal never
    reaches another process.
    """

    def __init__(
        self, pid: int, reap: Callable[[int], int | None], stdin: IO[bytes] | None = None
    ) -> None:
        self.pid = pid
        self.stdin = stdin
        self._reap = reap
        self._status: int | None = None
        self._lock = threading.RLock()

    def poll(self) -> int | None:
        with self._lock:
            if self._status is None:
                self._status = self._reap(self.pid)
            return self._status

    def wait(self, timeout: float = REPLY_DEADLINE_S) -> int:
        deadline = time.monotonic() + timeout
        while (status := self.poll()) is None:
            if time.monotonic() > deadline:
                raise subprocess.TimeoutExpired(f"process {self.pid}", timeout)
            time.sleep(EXIT_POLL_S)
        return status

    def send_signal(self, number: int) -> None:
        with self._lock:
            if self.poll() is None:
                os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


class _ForkHelper:
    """The code of the helper process."""

    def __init__(
        self, connection: socket.socket, main: Callable[[], None], clean_up: Callable[[], None]
    ) -> None:
        self._connection = connection
        self._main = main
        self._clean_up = clean_up
        self._children: set[int] = set()
        self._dependent: int | None = None

    def serve(self) -> None:
        os.setsid()  # A signal to the parent's process group must not prevent the cleanup.
        try:
            with suppress(ConnectionError):
                self._answer_requests()
        finally:
            if self._dependent is not None:
                with suppress(ProcessLookupError, PermissionError):
                    os.kill(self._dependent, signal.SIGTERM)
            for pid in self._children:
                os.kill(pid, signal.SIGKILL)
                os.waitpid(pid, 0)
            self._clean_up()

    def _answer_requests(self) -> None:
        while True:
            data, files, _, _ = socket.recv_fds(self._connection, REQUEST_MAX_BYTES, 2)
            if not data:
                return
            reply = self._execute(json.loads(data), files)
            self._connection.send(json.dumps(reply).encode())

    def _execute(self, request: Mapping[str, Any], files: Sequence[int]) -> int | None:
        if "reap" in request:
            return self._reap(request["reap"])
        if "dependent" in request:
            self._dependent = request["dependent"]
            return None
        return self._fork(request, files)

    def _reap(self, pid: int) -> int | None:
        status = _reap_child(pid)
        if status is not None:
            self._children.remove(pid)
        return status

    def _fork(self, request: Mapping[str, Any], files: Sequence[int]) -> int:
        pid = os.fork()
        if not pid:
            _exit_after(lambda: self._run_child(request, files))
        self._children.add(pid)
        for each in files:
            os.close(each)
        return pid

    def _run_child(self, request: Mapping[str, Any], files: Sequence[int]) -> None:
        self._connection.close()
        stdin, log = files
        os.dup2(stdin, 0)
        os.dup2(log, 1)
        os.dup2(log, 2)
        os.close(stdin)
        os.close(log)
        os.environ.update(request["variables"])
        sys.argv[1:] = request["arguments"]
        self._main()


def _reap_child(pid: int) -> int | None:
    reaped, status = os.waitpid(pid, os.WNOHANG)
    return os.waitstatus_to_exitcode(status) if reaped else None


def _exit_after(function: Callable[[], None]) -> NoReturn:
    """Run a function in a forked process, which must never return into its parent's code."""
    status = 1
    try:
        function()
        status = 0
    except SystemExit as error:
        status = error.code if isinstance(error.code, int) else int(error.code is not None)
    except BaseException:  # noqa: BLE001
        traceback.print_exc()
    finally:
        with suppress(OSError, ValueError):
            sys.stdout.flush()
            sys.stderr.flush()
        os._exit(status)
