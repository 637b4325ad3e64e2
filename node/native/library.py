"""Loads the native core, which the package builds from core/ where there is a compiler.

Its functions are pure, and run without the GIL. Each answers None for input that is unusual, and
where there is no core: then the Python code does the work, which is the rule for both.
"""

from __future__ import annotations

import ctypes
import logging
import sysconfig
from importlib import metadata
from pathlib import Path

from mailraft.internal.v1.native_pb2 import (
    NativeApplied,
    NativeChecked,
    NativeCommands,
    NativeDerived,
    NativeOpened,
    NativeResults,
    NativeRows,
)
from mailraft.node.native import build_id

log = logging.getLogger(__name__)

PATH = Path(__file__).with_name("core") / f"libcore{sysconfig.get_config_var('EXT_SUFFIX')}"
_DONE, _UNUSUAL = 0, 1
_BYTES = ctypes.c_char_p, ctypes.c_size_t
_ARGUMENTS = {
    "apply": _BYTES * 2,
    "check": (*_BYTES, ctypes.c_size_t),
    "commands": _BYTES * 2,
    "derive": _BYTES,
    "results": _BYTES,
}


class _Output(ctypes.Structure):
    _fields_ = (
        ("status", ctypes.c_int),
        ("data", ctypes.POINTER(ctypes.c_char)),
        ("size", ctypes.c_size_t),
        ("owner", ctypes.c_void_p),
    )


class Core:
    """The library at a path. why_not: why it is not used; empty if it is."""

    def __init__(self, path: Path) -> None:
        self.why_not = ""
        self.load(path)

    def load(self, path: Path, *, check_build: bool = True) -> None:
        """check_build: False for a library that setup.py did not build, such as a sanitized one."""
        if not path.exists():
            self.why_not = "no C++17 compiler built it when mailraft was installed"
            return
        try:
            self._library = ctypes.CDLL(str(path))
        except OSError as error:
            self.why_not = f"it cannot be loaded: {error}"
            return
        # The core applies log entries. With the rules of another version it could write other
        # bytes than the Python code on the other replicas.
        if check_build and not _is_current(self._library):
            self.why_not = "it was built from another version: install mailraft again"
            return
        for name, arguments in _ARGUMENTS.items():
            function = getattr(self._library, f"mailraft_{name}")
            function.argtypes, function.restype = arguments, _Output
        self._free = ctypes.PyDLL(str(path)).mailraft_free  # too short to give up the GIL for
        self._free.argtypes, self._free.restype = (ctypes.c_void_p,), None
        self.why_not = ""

    @property
    def name(self) -> str:
        """Which core runs."""
        return "python" if self.why_not else "native"

    def apply(self, payload: bytes, rows: NativeRows) -> NativeApplied | None:
        """What the commands of an entry do to these rows, or which others they need."""
        if self.why_not:
            return None
        given = rows.SerializeToString()
        made = self._take(self._library.mailraft_apply(payload, len(payload), given, len(given)))
        return None if made is None else NativeApplied.FromString(made)

    def check(self, request: bytes, first: int) -> NativeChecked | None:
        """The run of usual deliveries that begins at `first` in a DeliverMessagesRequest."""
        if self.why_not:
            return None
        made = self._take(self._library.mailraft_check(request, len(request), first))
        return None if made is None else NativeChecked.FromString(made)

    def commands(self, request: bytes, opened: NativeOpened) -> NativeCommands | None:
        """Of a run that check() has answered."""
        run = opened.SerializeToString()
        made = self._take(self._library.mailraft_commands(request, len(request), run, len(run)))
        return None if made is None else NativeCommands.FromString(made)

    def derive(self, raw: bytes) -> NativeDerived | None:
        if self.why_not:
            return None
        made = self._take(self._library.mailraft_derive(raw, len(raw)))
        return None if made is None else NativeDerived.FromString(made)

    def results(self, reply: bytes) -> NativeResults | None:
        """reply: a DeliverReply."""
        if self.why_not:
            return None
        made = self._take(self._library.mailraft_results(reply, len(reply)))
        return None if made is None else NativeResults.FromString(made)

    def _take(self, output: _Output) -> bytes | None:
        if output.status != _DONE:
            if output.status != _UNUSUAL:
                log.error("the native core failed; Python does this work instead")
            return None
        try:
            made: bytes = output.data[: output.size]
            return made
        finally:
            self._free(output.owner)


def _is_current(library: ctypes.CDLL) -> bool:
    function = getattr(library, "mailraft_build_id", None)
    if function is None:  # built before 0.5.0
        return False
    function.argtypes, function.restype = (), ctypes.c_char_p
    try:
        version = metadata.version("mailraft")
    except metadata.PackageNotFoundError:
        return False
    return build_id.is_current(function().decode(errors="replace"), version)


core = Core(PATH)
