"""A binding of crypt_rn(3) from libxcrypt, which Dovecot also uses.

Python's own `crypt` module is deprecated and holds the GIL, whereas ctypes releases it.
"""

from __future__ import annotations

import ctypes
import functools

_CRYPT_DATA_BYTES = 32_768  # This is sizeof(struct crypt_data).
_SALT_INVALID, _SALT_METHOD_DISABLED = 1, 2  # crypt_checksalt(3) returns these values.


@functools.cache
def _load() -> ctypes.CDLL | None:
    for name in ("libcrypt.so.1", "libcrypt.so.2"):
        try:
            library = ctypes.CDLL(name)
            library.crypt_checksalt.argtypes = (ctypes.c_char_p,)
            library.crypt_rn.argtypes = (*[ctypes.c_char_p] * 3, ctypes.c_int)
            library.crypt_rn.restype = ctypes.c_char_p
        except OSError, AttributeError:  # The libcrypt of glibc lacks these functions.
            continue
        return library
    return None


def supports(setting: str) -> bool:
    """Return whether libxcrypt is installed and accepts the method of this hash."""
    library = _load()
    rejected = (_SALT_INVALID, _SALT_METHOD_DISABLED)
    return library is not None and library.crypt_checksalt(setting.encode()) not in rejected


def crypt(password: bytes, setting: str) -> bytes | None:
    """Hash a password with libxcrypt. Return None if it is missing or rejects an argument."""
    library = _load()
    if library is None or b"\0" in password:  # C would ignore everything after a NUL.
        return None
    scratch = ctypes.create_string_buffer(_CRYPT_DATA_BYTES)
    result: bytes | None = library.crypt_rn(password, setting.encode(), scratch, len(scratch))
    return result
