"""Builds the headers of the PROXY protocol, as a load balancer sends them."""

from __future__ import annotations

import struct
from ipaddress import ip_address

SIGNATURE = bytes.fromhex("0d0a0d0a000d0a515549540a")


def build_v1(source: str, port: int = 4711) -> bytes:
    """Return a version 1 header for a TCP client."""
    return f"PROXY TCP{ip_address(source).version} {source} {source} {port} 143\r\n".encode()


def build_v2(source: str, port: int = 4711, tlvs: bytes = b"") -> bytes:
    """Return a version 2 header for a TCP client."""
    address = ip_address(source)
    body = address.packed + bytes(len(address.packed)) + struct.pack("!HH", port, 143) + tlvs
    return frame_v2(0x21, 0x11 if address.version == 4 else 0x21, body)


def frame_v2(command: int, family: int, body: bytes = b"") -> bytes:
    """Return a version 2 header with any content."""
    return SIGNATURE + struct.pack("!BBH", command, family, len(body)) + body


def build_tlv(kind: int, value: bytes) -> bytes:
    """Return one type-length-value field."""
    return struct.pack("!BH", kind, len(value)) + value
