"""Trace the fsync and fdatasync calls of running processes with strace.

`strace -f -y -ttt -T` prints one line per system call, or two if threads interleave:

    4711 1750000000.100000 fdatasync(9</n1/data/db/000004.log>) = 0 <0.000500>
    4711 1750000000.200000 fdatasync(9</n1/data/db/000004.log> <unfinished ...>
    4712 1750000000.200100 fdatasync(9</n2/data/db/000004.log>) = 0 <0.000500>
    4711 1750000000.200700 <... fdatasync resumed>) = 0 <0.000700>
"""

from __future__ import annotations

import re
import shutil
import subprocess
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Self

ATTACH_DEADLINE_S = 30.0
POLL_S = 0.02
_LOG_SUFFIX = ".log"  # RocksDB's write-ahead log; its text log is named LOG

_LINE = re.compile(r"(?:\[pid +)?(?P<thread>\d+)\]? +(?P<time>\d+\.\d+) (?P<call>.*)")
_CALL = re.compile(r"f(?:data)?sync\(\d+<(?P<path>.*?)>(?P<rest>\).*| <unfinished \.\.\.>)")
_RESUMED = re.compile(r"<\.\.\. f(?:data)?sync resumed> ?(?P<rest>\).*)")
_SUCCEEDED = re.compile(r"\) += 0(?: \(DELAYED\))? <(?P<took>\d+\.\d+)>")


@dataclass(frozen=True, slots=True)
class FileSync:
    """One successful sync of a file, with start and end times on the scale of time.time()."""

    path: Path
    start_s: float
    end_s: float


def parse(transcript: str) -> list[FileSync]:
    """Return the successful syncs in order of completion, omitting partly traced calls."""
    syncs: list[FileSync] = []
    unfinished: dict[str, tuple[Path, float]] = {}  # the unfinished call of each thread
    for line in transcript.splitlines():
        parsed = _LINE.fullmatch(line)
        if parsed is None:
            continue
        thread, now_s = parsed["thread"], float(parsed["time"])
        call, resumed = _CALL.fullmatch(parsed["call"]), _RESUMED.fullmatch(parsed["call"])
        if call is not None:
            unfinished[thread] = Path(call["path"]), now_s
        rest = call["rest"] if call is not None else resumed["rest"] if resumed is not None else ""
        if rest.startswith(")") and thread in unfinished:
            path, start_s = unfinished.pop(thread)
            succeeded = _SUCCEEDED.fullmatch(rest)
            if succeeded is not None:
                # Use the later time, because strace may timestamp a line only when it processes it.
                syncs.append(
                    FileSync(path, start_s, max(now_s, start_s + float(succeeded["took"])))
                )
    return syncs


def find_synced_nodes(
    syncs: Iterable[FileSync], directories: Mapping[int, Path], sent_s: float, replied_s: float
) -> set[int]:
    """Return the nodes that synced their write-ahead log while a request was in progress.

    A sync counts if it started after the request was sent and ended before the reply arrived. The
    log of each node is looked for in that node's directory.
    """
    nodes = {directory: node for node, directory in directories.items()}
    return {
        nodes[sync.path.parent]
        for sync in syncs
        if sync.path.suffix == _LOG_SUFFIX
        and sync.path.parent in nodes
        and sent_s <= sync.start_s
        and sync.end_s <= replied_s
    }


class CannotTraceError(Exception):
    """Raised when strace is unavailable or cannot attach. The message gives the reason."""


class SyncTrace:
    """A context manager that attaches strace to running processes and detaches on exit.

    `delay_ms` slows down every sync, which exposes code that replies without waiting for it.
    Entering raises CannotTraceError if strace is missing or may not trace other processes.
    """

    def __init__(self, pids: Iterable[int], transcript: Path, *, delay_ms: int = 0) -> None:
        self._pids, self._transcript, self._delay_ms = list(pids), transcript, delay_ms
        self._messages = transcript.with_suffix(".stderr")
        self._strace: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Self:
        program = shutil.which("strace")
        if program is None:
            raise CannotTraceError("strace is not installed")
        command = [program, "-f", "-y", "-ttt", "-T", "-e", "trace=fdatasync,fsync"]
        if self._delay_ms:
            command += ["-e", f"inject=fdatasync,fsync:delay_enter={self._delay_ms * 1000}"]
        command += ["-o", str(self._transcript)]
        for pid in self._pids:
            command += ["-p", str(pid)]
        with self._messages.open("wb") as messages:
            self._strace = subprocess.Popen(command, stdin=subprocess.DEVNULL, stderr=messages)
        try:
            self._wait_attached()
        except BaseException:
            self._stop()
            raise
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._stop()

    @property
    def size_bytes(self) -> int:
        """The size of the strace output so far."""
        return self._transcript.stat().st_size

    def syncs(self) -> list[FileSync]:
        """Return the syncs traced so far. Calls that are just completing may be missing."""
        return parse(self._transcript.read_text("utf-8", "backslashreplace"))

    def _wait_attached(self) -> None:
        assert self._strace is not None
        until_s = time.monotonic() + ATTACH_DEADLINE_S
        while True:
            stderr = self._messages.read_text("utf-8", "replace")
            if all(f"Process {pid} attached" in stderr for pid in self._pids):
                return
            if self._strace.poll() is not None or time.monotonic() > until_s:
                raise CannotTraceError(f"strace cannot attach: {stderr.strip()}")
            time.sleep(POLL_S)

    def _stop(self) -> None:
        assert self._strace is not None
        self._strace.terminate()  # strace detaches from the processes before it exits
        self._strace.wait()
