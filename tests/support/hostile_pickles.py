"""Pickles that create a marker file if they are ever unpickled.

They are written by hand, so that this module does not import `pickle`, whose absence is tested.
"""

from __future__ import annotations

import base64
import struct
import zlib
from pathlib import Path

# Unless it is opened in raw mode, RocksDict unpickles values that start with this byte.
ROCKSDICT_MARK = b"\x06"
# A command in pysyncobj's log starts with its type: regular, no-op, membership or version.
PYSYNCOBJ_COMMANDS = (b"\x00", b"\x01", b"\x02", b"\x03")


def build_text_pickle(marker: Path) -> str:
    """Return a protocol 0 pickle that creates the marker file.

    It is ASCII, so it fits text fields.
    """
    return f"cbuiltins\nopen\n(V{marker}\nVw\ntR."


def build_binary_pickle(marker: Path) -> bytes:
    """Return a protocol 4 pickle that creates the marker file."""
    words = [
        b"\x8c" + bytes([len(word)]) + word
        for word in (b"builtins", b"open", str(marker).encode(), b"w")
    ]
    return b"\x80\x04" + words[0] + words[1] + b"\x93" + words[2] + words[3] + b"\x86R."


def build_token_pickle(marker: Path) -> str:
    """Return a pickle that is encoded like an opaque token of the API."""
    return "1" + base64.urlsafe_b64encode(build_binary_pickle(marker)).rstrip(b"=").decode()


def build_framed_pickle(marker: Path) -> bytes:
    """Return a pickle as pysyncobj sends it over TCP: compressed, with a length prefix."""
    compressed = zlib.compress(build_binary_pickle(marker), 3)
    return struct.pack("i", len(compressed)) + compressed


def build_all_pickles(marker: Path) -> list[bytes]:
    """Return the pickle in every encoding that a known library would unpickle."""
    plain = [build_text_pickle(marker).encode(), build_binary_pickle(marker)]
    marked = [mark + plain[1] for mark in (ROCKSDICT_MARK, *PYSYNCOBJ_COMMANDS)]
    return [*plain, *marked, build_framed_pickle(marker)]
