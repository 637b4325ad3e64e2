"""Tests of the pack format."""

from __future__ import annotations

import hashlib

import pytest

from mailraft.node.cold import pack
from mailraft.objects.encryption import EncryptionKey, KeyRing, UnknownKeyError

KEYS = KeyRing((EncryptionKey.generate(),))
BODIES = [pack.PackBody(7, 0, b"first"), pack.PackBody(1 << 40, 3, b"second" * 20_000)]


def test_the_layout_is_stable() -> None:
    """Packs outlive releases, so the bytes of format 1 must never change."""
    built = pack.build_pack(KEYS, "name", BODIES[:1])
    assert KEYS.decrypt("name", built.data) == (
        b"mailraft-pack\x01\0\0\0\x01"
        + bytes.fromhex("0000000000000007 00000000 00000005")
        + hashlib.sha256(b"first").digest()
        + b"first"
    )


def test_a_pack_describes_its_own_bodies() -> None:
    """The table yields the positions, offsets and bodies, and the object shows no plaintext."""
    built = pack.build_pack(KEYS, "name", BODIES)
    found, plaintext = pack.open_pack(KEYS, "name", built.data), KEYS.decrypt("name", built.data)
    assert [(entry.log_index, entry.ordinal, stored) for entry, stored in found] == BODIES
    assert tuple(entry for entry, _ in found) == built.entries
    for entry, stored in found:
        assert plaintext[entry.offset_bytes :][: entry.length_bytes] == stored
    assert b"second" not in built.data


def test_a_changed_or_renamed_pack_is_damaged() -> None:
    """Damage is distinguished from a missing key."""
    data = pack.build_pack(KEYS, "name", BODIES).data
    flipped = data[:-1] + bytes([data[-1] ^ 1])
    for name, changed in (("other", data), ("name", flipped), ("name", data[:-1]), ("name", b"")):
        with pytest.raises(pack.PackDamagedError):
            pack.open_pack(KEYS, name, changed)
    with pytest.raises(UnknownKeyError):
        pack.open_pack(KeyRing((EncryptionKey.generate(),)), "name", data)


def test_a_plaintext_that_contradicts_its_table_is_damaged() -> None:
    """Encryption does not detect a fault that happened before it."""
    plaintext = KEYS.decrypt("name", pack.build_pack(KEYS, "name", BODIES).data)
    for changed in (b"", plaintext[:30], plaintext[:-1], plaintext + b"x", plaintext[:-1] + b"x"):
        with pytest.raises(pack.PackDamagedError):
            pack.open_pack(KEYS, "name", KEYS.encrypt("name", changed))
    with pytest.raises(pack.NewerPackError):
        pack.open_pack(KEYS, "name", KEYS.encrypt("name", plaintext.replace(b"k\x01", b"k\x02", 1)))


def test_verification_rejects_another_valid_pack_of_the_same_name() -> None:
    """Readers rely on the recorded header, so even the same bodies are not enough."""
    built = pack.build_pack(KEYS, "name", BODIES)
    pack.verify_pack(KEYS, "name", built.data, built.encryption_header, built.entries)
    other = pack.build_pack(KEYS, "name", BODIES).data
    with pytest.raises(pack.PackDamagedError, match="differs"):
        pack.verify_pack(KEYS, "name", other, built.encryption_header, built.entries)
