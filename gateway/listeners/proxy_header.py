"""Parses the header of HAProxy's PROXY protocol, versions 1 and 2, without I/O.

The section numbers refer to the specification, `doc/proxy-protocol.txt` of HAProxy.
"""

from __future__ import annotations

import re
import struct
from ipaddress import IPv4Address, IPv6Address
from typing import Final

from mailraft.gateway.listeners.peer import RemoteClient

V1_MAX_BYTES: Final = 107  # Section 2.1
V2_MAX_BYTES: Final = 8_192  # The format allows 64 KiB, but real TLVs are far smaller.
V2_SIGNATURE: Final = b"\r\n\r\n\0\r\nQUIT\n"

_V1_SIGNATURE: Final = b"PROXY "
# The signature alone is not enough to recognize a header, because it is also a valid IMAP tag.
_HEADER_STARTS: Final = (b"PROXY TCP4 ", b"PROXY TCP6 ", b"PROXY UNKNOWN", V2_SIGNATURE)
_V1_MIN_BYTES: Final = len(b"PROXY UNKNOWN\r\n")
_V1_UNKNOWN: Final = re.compile(rb"PROXY UNKNOWN(?: .*)?\r\n")
_V1_TCP: Final = re.compile(
    rb"PROXY TCP([46]) ([0-9A-Fa-f:.]+) ([0-9A-Fa-f:.]+) (0|[1-9]\d{0,4}) (0|[1-9]\d{0,4})\r\n"
)
_PORT_MAX: Final = 65_535
_V2_FIXED: Final = struct.Struct("!12sBBH")
_V2_LOCAL, _V2_PROXY = 0x20, 0x21
_V2_TCP_ENDPOINTS: Final = {0x11: struct.Struct("!4s4sHH"), 0x21: struct.Struct("!16s16sHH")}
_V2_WITHOUT_IP_ADDRESS: Final = (0x00, 0x31)  # These are UNSPEC and a Unix stream socket.
_TLV: Final = struct.Struct("!BH")
_TYPE_SSL, _CLIENT_SSL = 0x20, 0x01  # Section 2.2.6


class ProxyHeaderError(Exception):
    """A connection does not begin with a valid PROXY header. The text states the cause."""


def starts_with_header(data: bytes) -> bool:
    """Return whether the first bytes of a connection are those of a PROXY header."""
    return data.startswith(_HEADER_STARTS)


def count_missing_bytes(data: bytes) -> int:
    """Return how many more bytes certainly belong to the header, or 0 if it is complete.

    A caller that reads no more than this leaves the client's first bytes, such as a TLS
    ClientHello, in the socket. Raises ProxyHeaderError if `data` cannot become a header.
    """
    if _V1_SIGNATURE.startswith(data[: len(_V1_SIGNATURE)]):
        if data.endswith(b"\n"):
            return 0
        missing = max(_V1_MIN_BYTES - len(data), 1 if data.endswith(b"\r") else 2)
        if len(data) + missing > V1_MAX_BYTES:
            raise ProxyHeaderError(f"the version 1 header is longer than {V1_MAX_BYTES} bytes")
        return missing
    if not V2_SIGNATURE.startswith(data[: len(V2_SIGNATURE)]):
        raise ProxyHeaderError("the connection does not begin with a PROXY header")
    if len(data) < _V2_FIXED.size:
        return _V2_FIXED.size - len(data)
    size_bytes: int = _V2_FIXED.size + _V2_FIXED.unpack_from(data)[3]
    if size_bytes > V2_MAX_BYTES:
        raise ProxyHeaderError(f"the version 2 header is longer than {V2_MAX_BYTES} bytes")
    return size_bytes - len(data)


def parse_header(header: bytes) -> RemoteClient | None:
    """Return the client that a complete header names. Raises ProxyHeaderError if it is invalid.

    The result is None if the header names no IP address, as in a health check.
    """
    return _parse_v2(header) if header.startswith(V2_SIGNATURE) else _parse_v1(header)


def _parse_v1(header: bytes) -> RemoteClient | None:
    if _V1_UNKNOWN.fullmatch(header):
        return None
    match = _V1_TCP.fullmatch(header)
    if match is None or max(int(match[4]), int(match[5])) > _PORT_MAX:
        raise ProxyHeaderError("the version 1 header is malformed")
    address_type = IPv4Address if match[1] == b"4" else IPv6Address
    try:
        source, _ = address_type(match[2].decode()), address_type(match[3].decode())
    except ValueError:
        raise ProxyHeaderError("the version 1 header has an invalid address") from None
    return RemoteClient(_format_address(source), int(match[4]), proxied=True)


def _parse_v2(header: bytes) -> RemoteClient | None:
    _, command, family, _ = _V2_FIXED.unpack_from(header)
    if command not in {_V2_LOCAL, _V2_PROXY}:
        raise ProxyHeaderError(f"the version 2 header has the unknown command {command:#04x}")
    if command == _V2_LOCAL or family in _V2_WITHOUT_IP_ADDRESS:
        return None
    if (endpoints := _V2_TCP_ENDPOINTS.get(family)) is None:
        raise ProxyHeaderError(f"the version 2 header has the unsupported protocol {family:#04x}")
    tlvs_offset = _V2_FIXED.size + endpoints.size
    if len(header) < tlvs_offset:
        raise ProxyHeaderError("the version 2 header is too short for its addresses")
    packed, _, port, _ = endpoints.unpack_from(header, _V2_FIXED.size)
    source = IPv4Address(packed) if len(packed) == 4 else IPv6Address(packed)
    ssl_value = _parse_tlvs(header, tlvs_offset).get(_TYPE_SSL)
    encrypted = bool(ssl_value and ssl_value[0] & _CLIENT_SSL)
    return RemoteClient(_format_address(source), port, encrypted, proxied=True)


def _parse_tlvs(header: bytes, offset: int) -> dict[int, bytes]:
    values = {}
    while offset + _TLV.size <= len(header):
        kind, size_bytes = _TLV.unpack_from(header, offset)
        offset += _TLV.size + size_bytes
        values[kind] = header[offset - size_bytes : offset]
    if offset != len(header):
        raise ProxyHeaderError("the version 2 header has a truncated TLV")
    return values


def _format_address(address: IPv4Address | IPv6Address) -> str:
    # A dual-stack socket reports an IPv4 client as ::ffff:a.b.c.d. The login throttle would put all
    # such clients into one /64 network.
    return str(address.ipv4_mapped or address) if isinstance(address, IPv6Address) else str(address)
