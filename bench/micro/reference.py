"""The fixed reference workload against which every layer is measured.

It uses no mailraft code.

Never change it, because the recorded costs are relative to this exact function.
"""

from __future__ import annotations

import hashlib
import struct
import zlib

from google.protobuf import struct_pb2

ROUNDS = 40
_NUMBERS = struct.Struct(">QI")
_BYTES = b"Received: from mail.example.org by mx.example.org; Tue, 24 Nov 2026\r\n" * 40


def reference() -> int:
    """Run about a millisecond of protobuf, dictionary, hashing and compression work."""
    rows: dict[bytes, bytes] = {}
    for number in range(ROUNDS):
        record = struct_pb2.Struct()
        record.fields["number"].number_value = number
        record.fields["name"].string_value = f"user{number}"
        encoded = record.SerializeToString()
        found = struct_pb2.Struct.FromString(encoded)
        for offset in range(8):
            rows[_NUMBERS.pack(number, offset)] = encoded
        rows[found.fields["name"].string_value.encode()] = hashlib.sha256(_BYTES).digest()
    compressed = zlib.compress(_BYTES, 1)
    return len(b"".join(rows[key] for key in sorted(rows))) + len(compressed)
