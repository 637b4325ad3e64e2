"""Loads the native core, which is built from core/ if a C++ compiler is present at install.

Its functions are pure and run without the GIL. Each returns None if the native core is unavailable
or does not support the input. The caller then uses the Python implementation, which is the
reference for both.
"""

from __future__ import annotations

import ctypes
import logging
import sysconfig
from importlib import metadata
from pathlib import Path

from mailraft.common import file_status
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

_DIRECTORY = Path(__file__).with_name("core")
_OWN_BUILD = _DIRECTORY / f"libcore{sysconfig.get_config_var('EXT_SUFFIX')}"
# The library does not use Python's C API, so a bundle has one build for all versions of Python.
_BUILDS = sorted(_DIRECTORY.glob("libcore.*.so"))
PATH = _BUILDS[0] if _BUILDS and _OWN_BUILD not in _BUILDS else _OWN_BUILD
_DONE, _UNSUPPORTED = 0, 1
_BYTES = ctypes.c_char_p, ctypes.c_size_t
_ARGUMENTS = {
    "apply": _BYTES * 2,
    "check": (*_BYTES, ctypes.c_size_t),
    "commands": _BYTES * 2,
    "derive": _BYTES,
    "results": _BYTES,
}


class _NativeOutput(ctypes.Structure):
    _fields_ = (
        ("status", ctypes.c_int),
        ("data", ctypes.POINTER(ctypes.c_char)),
        ("size", ctypes.c_size_t),
        ("owner", ctypes.c_void_p),
    )


class NativeCore:
    """The ctypes binding of the native core's shared library.

    `unavailable_reason` explains why the library is not used, and is empty if it is in use.
    """

    def __init__(self, path: Path) -> None:
        self.unavailable_reason = ""
        self.load(path)

    def load(self, path: Path, *, check_build: bool = True) -> None:
        """Load the shared library at `path`, or record why it cannot be used.

        Pass check_build=False for a library that setup.py did not build, such as one with
        sanitizers.
        """
        if not file_status.exists(path):
            self.unavailable_reason = (
                "the library was not built because no C++17 compiler was present during "
                "installation"
            )
            return
        try:
            self._library = ctypes.CDLL(str(path))
        except OSError as error:
            self.unavailable_reason = f"the library cannot be loaded: {error}"
            return
        # The native core applies log entries. A build from another version could write different
        # bytes than the Python code on other replicas.
        if check_build and not _is_current(self._library):
            self.unavailable_reason = (
                "the library was built from another version; reinstall mailraft"
            )
            return
        for name, arguments in _ARGUMENTS.items():
            function = getattr(self._library, f"mailraft_{name}")
            function.argtypes, function.restype = arguments, _NativeOutput
        # This call is too short to be worth releasing the GIL.
        self._free = ctypes.PyDLL(str(path)).mailraft_free
        self._free.argtypes, self._free.restype = (ctypes.c_void_p,), None
        self.unavailable_reason = ""

    @property
    def name(self) -> str:
        """The name of the implementation in use: "native" or "python"."""
        return "python" if self.unavailable_reason else "native"

    def apply(self, payload: bytes, rows: NativeRows) -> NativeApplied | None:
        """Apply the commands of a log entry to `rows`, without writing anything.

        The result contains either the rows to write or the keys of further rows that are needed.
        """
        if self.unavailable_reason:
            return None
        serialized_rows = rows.SerializeToString()
        output_bytes = self._take_output(
            self._library.mailraft_apply(
                payload, len(payload), serialized_rows, len(serialized_rows)
            )
        )
        return None if output_bytes is None else NativeApplied.FromString(output_bytes)

    def check_deliveries(self, request: bytes, first: int) -> NativeChecked | None:
        """Validate the consecutive fast-path deliveries of a request, starting at index `first`.

        `request` is a serialized DeliverMessagesRequest.
        """
        if self.unavailable_reason:
            return None
        output_bytes = self._take_output(self._library.mailraft_check(request, len(request), first))
        return None if output_bytes is None else NativeChecked.FromString(output_bytes)

    def build_commands(self, request: bytes, contents: NativeOpened) -> NativeCommands | None:
        """Build the shard commands for the deliveries that check_deliveries() accepted."""
        serialized_contents = contents.SerializeToString()
        output_bytes = self._take_output(
            self._library.mailraft_commands(
                request, len(request), serialized_contents, len(serialized_contents)
            )
        )
        return None if output_bytes is None else NativeCommands.FromString(output_bytes)

    def derive(self, raw: bytes) -> NativeDerived | None:
        if self.unavailable_reason:
            return None
        output_bytes = self._take_output(self._library.mailraft_derive(raw, len(raw)))
        return None if output_bytes is None else NativeDerived.FromString(output_bytes)

    def build_results(self, reply: bytes) -> NativeResults | None:
        """Convert a serialized DeliverReply to a serialized RecipientResult per recipient."""
        if self.unavailable_reason:
            return None
        output_bytes = self._take_output(self._library.mailraft_results(reply, len(reply)))
        return None if output_bytes is None else NativeResults.FromString(output_bytes)

    def _take_output(self, output: _NativeOutput) -> bytes | None:
        if output.status != _DONE:
            if output.status != _UNSUPPORTED:
                log.error("the native core failed; falling back to the Python implementation")
            return None
        try:
            output_bytes: bytes = output.data[: output.size]
            return output_bytes
        finally:
            self._free(output.owner)


def _is_current(library: ctypes.CDLL) -> bool:
    function = getattr(library, "mailraft_build_id", None)
    if function is None:  # The library was built before 0.5.0.
        return False
    function.argtypes, function.restype = (), ctypes.c_char_p
    try:
        version = metadata.version("mailraft")
    except metadata.PackageNotFoundError:
        return False
    return build_id.is_current(function().decode(errors="replace"), version)


core = NativeCore(PATH)
