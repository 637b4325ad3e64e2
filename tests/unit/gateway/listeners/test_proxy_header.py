"""Tests of the parser of PROXY headers."""

from __future__ import annotations

import random
from collections import Counter
from ipaddress import IPv4Address, IPv6Address, ip_address

import pytest

from mailraft.gateway.listeners.peer import RemoteClient
from mailraft.gateway.listeners.proxy_header import (
    V2_MAX_BYTES,
    ProxyHeaderError,
    count_missing_bytes,
    parse_header,
    starts_with_header,
)
from proxy_headers import build_tlv, build_v1, build_v2, frame_v2

SEED = 33
FULL_IPV6 = ":".join(["ffff"] * 8)


def read(stream: bytes, rng: random.Random | None = None) -> tuple[RemoteClient | None, bytes]:
    """Read a header as a listener does, and return its client and the bytes that remain."""
    taken = 0
    while missing := count_missing_bytes(stream[:taken]):
        assert 0 < missing <= V2_MAX_BYTES - taken
        if taken == len(stream):
            raise EOFError
        taken = min(taken + (rng.randint(1, missing) if rng else missing), len(stream))
    return parse_header(stream[:taken]), stream[taken:]


@pytest.mark.parametrize(
    ("header", "client"),
    [
        (b"PROXY TCP4 192.0.2.7 192.0.2.1 65535 143\r\n", ("192.0.2.7", 65535)),
        (b"PROXY TCP6 2001:DB8:0::7 ::1 0 143\r\n", ("2001:db8::7", 0)),
        (b"PROXY TCP6 ::ffff:192.0.2.7 ::1 1 143\r\n", ("192.0.2.7", 1)),
        (b"PROXY UNKNOWN\r\n", None),
        (f"PROXY UNKNOWN {FULL_IPV6} {FULL_IPV6} 65535 65535\r\n".encode(), None),
        (build_v2("::ffff:192.0.2.7"), ("192.0.2.7", 4711)),
        (build_v2("::2", 1, build_tlv(0x20, b"\x01\0\0\0\0")), ("::2", 1, True)),
        (build_v2("::2", 1, build_tlv(0x20, b"\x00\0\0\0\0")), ("::2", 1)),
        (build_v2("::2", 1, build_tlv(0x20, b"") + build_tlv(0xEA, b"\x01vpce")), ("::2", 1)),
        (frame_v2(0x20, 0x00), None),
        (frame_v2(0x20, 0x11, bytes(12)), None),
        (frame_v2(0x21, 0x00), None),
        (frame_v2(0x21, 0x31, bytes(216)), None),
    ],
)
def test_a_valid_header_names_its_client(header: bytes, client: tuple | None) -> None:
    """The client is read from both versions, and the bytes after the header are not touched."""
    assert starts_with_header(header)
    assert read(header + b"\x16\x03") == (
        client and RemoteClient(*client, proxied=True),
        b"\x16\x03",
    )


@pytest.mark.parametrize(
    ("stream", "cause"),
    [
        (b"a NOOP\r\n", "does not begin"),
        (b"\x16\x03\x01", "does not begin"),
        (b"PROXY UNKNOWN " + b"x" * 92 + b"\r\n", "longer than 107"),
        (b"PROXY UNKNOWNS\r\n", "malformed"),
        (b"PROXY TCP4 192.0.2.7 192.0.2.1 1 143\n", "malformed"),
        (b"PROXY TCP4 192.0.2.7 192.0.2.1 65536 143\r\n", "malformed"),
        (b"PROXY TCP4 192.0.2.7 192.0.2.1 01 143\r\n", "malformed"),
        (b"PROXY TCP6 fe80::1%eth0 ::1 1 143\r\n", "malformed"),
        (b"PROXY TCP4 192.0.2.07 192.0.2.1 1 143\r\n", "invalid address"),
        (b"PROXY TCP4 192.0.2.7 ::1 1 143\r\n", "invalid address"),
        (frame_v2(0x31, 0x11, bytes(12)), "unknown command 0x31"),
        (frame_v2(0x21, 0x12, bytes(12)), "unsupported protocol 0x12"),
        (frame_v2(0x21, 0x21, bytes(12)), "too short"),
        (frame_v2(0x21, 0x11, bytes(V2_MAX_BYTES))[:16], "longer than 8192"),
        (build_v2("::2", 1, b"\x20\x00\x05\x01"), "truncated TLV"),
        (build_v2("::2", 1, b"\x20"), "truncated TLV"),
    ],
)
def test_an_invalid_header_is_rejected_with_its_cause(stream: bytes, cause: str) -> None:
    """Every violation of the specification has an error that names it."""
    with pytest.raises(ProxyHeaderError, match=cause):
        read(stream)


def test_an_imap_tag_is_not_a_header() -> None:
    """A direct client may use the tag PROXY."""
    assert not starts_with_header(b"PROXY CAPABILITY\r\n")


def test_fuzzed_headers() -> None:
    """A random header survives any fragmentation, and a damaged one raises nothing unexpected."""
    print(f"seed {SEED}")
    rng, outcomes = random.Random(SEED), Counter[str]()
    for _ in range(2_000):
        address = rng.choice([IPv4Address(rng.randbytes(4)), IPv6Address(rng.randbytes(16))])
        source, port, rest = str(address), rng.randrange(65_536), rng.randbytes(rng.randrange(40))
        tlvs = b"".join(
            build_tlv(rng.randrange(0x30, 256), rng.randbytes(rng.randrange(20)))
            for _ in range(rng.randrange(3))
        )
        header = rng.choice([build_v1(source, port), build_v2(source, port, tlvs)])
        assert read(header + rest, rng) == (RemoteClient(source, port, proxied=True), rest)
        damaged = bytearray(header + rest)
        for _ in range(rng.randint(1, 3)):
            start = rng.randrange(len(header))
            noise = rng.choice([rng.randbytes(rng.randrange(3)), b"\r\n", b" ", b"\0", b"9"])
            damaged[start : start + rng.randrange(3)] = noise
        try:
            client, _ = read(bytes(damaged), rng)
        except (ProxyHeaderError, EOFError) as error:
            outcomes[type(error).__name__] += 1
        else:
            outcomes["accepted"] += 1
            assert client is None or str(ip_address(client.address)) == client.address
            assert client is None or not client.may_send_password(True) or client.encrypted
    assert set(outcomes) == {"accepted", "ProxyHeaderError", "EOFError"}
