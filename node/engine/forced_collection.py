"""Makes one manual compaction collect blob garbage, without changing an option of the database.

Changing an option syncs three files while rocksdict holds the GIL, which stops the event loop.
RocksDB's CompactRangeOptions can enable the collection for one compaction instead, but rocksdict
0.3.29 has no setter for those two fields, so this module writes them with ctypes. It writes only
after it has recognized the whole structure. With any other build, the caller changes the option.
"""

from __future__ import annotations

import ctypes
import os
import struct
from typing import Final

from rocksdict import CompactOptions  # noqa: TID251

_POLICY_FORCE: Final = 0
_POLICY_DEFAULT: Final = 2
_CUTOFF_DEFAULT: Final = -1.0
_LEVEL_DEFAULT: Final = -1
_LEVEL_MARK: Final = 0x5A17C0DE  # This target level identifies the structure.


class _CompactRangeOptions(ctypes.Structure):
    """The structure of this name in RocksDB 9.8 (include/rocksdb/options.h)."""

    _fields_ = (
        ("exclusive_manual_compaction", ctypes.c_bool),
        ("change_level", ctypes.c_bool),
        ("target_level", ctypes.c_int),
        ("target_path_id", ctypes.c_uint32),
        ("bottommost_level_compaction", ctypes.c_int),
        ("allow_write_stall", ctypes.c_bool),
        ("max_subcompactions", ctypes.c_uint32),
        ("full_history_ts_low", ctypes.c_void_p),
        ("canceled", ctypes.c_void_p),
        ("blob_garbage_collection_policy", ctypes.c_int),
        ("blob_garbage_collection_age_cutoff", ctypes.c_double),
    )


def force_collection(options: CompactOptions, age_cutoff: float) -> bool:
    """Make a compaction rewrite this share of the blob files, or return False if it cannot."""
    options.set_target_level(_LEVEL_MARK)
    try:
        fields = _find_fields(options)
    finally:
        options.set_target_level(_LEVEL_DEFAULT)
    # The second level proves that the structure belongs to `options`, and is not freed memory.
    if fields is None or fields.target_level != _LEVEL_DEFAULT:
        return False
    fields.blob_garbage_collection_policy = _POLICY_FORCE
    fields.blob_garbage_collection_age_cutoff = age_cutoff
    return True


def _find_fields(options: CompactOptions) -> _CompactRangeOptions | None:
    """Return the marked structure to which one of the words of the Python object points."""
    words = ctypes.string_at(id(options), CompactOptions.__basicsize__)
    for (address,) in struct.iter_unpack("P", words):
        fields = _CompactRangeOptions.from_address(address)
        if _is_readable(fields) and _is_marked(fields):
            return fields
    return None


def _is_readable(fields: _CompactRangeOptions) -> bool:
    """Let the kernel read the memory, because it reports a bad address instead of crashing."""
    reader, writer = os.pipe()
    try:
        return os.write(writer, fields) == ctypes.sizeof(fields)
    except OSError:
        return False
    finally:
        os.close(reader)
        os.close(writer)


def _is_marked(fields: _CompactRangeOptions) -> bool:
    return bool(
        fields.target_level == _LEVEL_MARK
        and fields.full_history_ts_low is None
        and fields.canceled is None
        and fields.blob_garbage_collection_policy == _POLICY_DEFAULT
        and fields.blob_garbage_collection_age_cutoff == _CUTOFF_DEFAULT
    )
