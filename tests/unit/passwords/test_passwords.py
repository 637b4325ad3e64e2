"""Tests of new Argon2id password hashes, and of hashes that are imported from other mail
servers.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from mailraft.passwords import hashes as passwords
from mailraft.passwords.schemes import digests, libcrypt

_VECTOR_FILE = Path(__file__).parents[2] / "data/password_hashes.txt"
VECTORS = [each for each in _VECTOR_FILE.read_text("utf-8").splitlines() if each[0] != "#"]

# These are hashes of "geheim" from `doveadm pw -s SCHEME`.
DOVECOT_HASHES = [
    (
        "{ARGON2ID}$argon2id$v=19$m=65536,t=3,p=1$om6CcN6D5SzJUC3F6I90uQ"
        "$/fQBuje/r9jZrMYD2GGmbPl/R4BnVLZA0K4xA4/FNu0"
    ),
    "{BLF-CRYPT}$2y$05$GZPYe.gl2i2RMlLs06aZ4eb2tlX4lq/Rgl2XENzBshunscm2WNwNO",
    (
        "{SHA512-CRYPT}$6$2raDs60H6cO9m7L/$kg.4.6GOocOhZBY/4NlUHK2eGQ7.pv9volhhu8uJjf5pNHisEraXqwo08G"
        "3OLCxpCxK4o.35kgOBKVri/d19D1"
    ),
    (
        "{SSHA512}mE1yTYN+oexO2RpSgFsvOwc0wlcUnmZYH0SvL1/cIf5Gqouxv9QgARf3O4vmLLCyJaJYaNJT49aRHjvWtFC8"
        "AnG6Ftg="
    ),
    "{SHA256}rdsPXngmyFfXN20b2bwzwMVEeQourJYUSoryKxKYyUA=",
    "{SHA256.hex}addb0f5e7826c857d7376d1bd9bc33c0c544790a2eac96144a8af22b1298c940",
    "{SSHA}sgbW9fZo06qDRCKMbO0niHiwm6W3byVD",
]


@pytest.mark.slow
@pytest.mark.parametrize("stored", DOVECOT_HASHES)
def test_hash_from_dovecot_is_verified(stored: str) -> None:
    """A hash that Dovecot created matches its password and no similar one."""
    assert passwords.matches(stored, "geheim")
    assert not passwords.matches(stored, "Geheim")
    assert not passwords.matches(stored, "geheim ")


def test_crypt_needs_no_scheme() -> None:
    """A crypt(3) hash needs no {SCHEME} prefix, because its data identifies the method."""
    bare = DOVECOT_HASHES[2].partition("}")[2]
    assert passwords.matches(bare, "geheim")
    assert passwords.matches("{CRYPT}" + bare, "geheim")


def test_a_new_hash_is_never_the_same() -> None:
    """Hashing the same password twice gives different Argon2id hashes, because of the random
    salt.
    """
    first, second = passwords.hash_password("pässword"), passwords.hash_password("pässword")
    assert first != second
    assert first.startswith("{ARGON2ID}$argon2id$")
    assert passwords.matches(first, "pässword")


@pytest.mark.parametrize(
    ("stored", "cause"),
    [
        ("geheim", "invalid password hash"),
        ("{PLAIN}geheim", "PLAIN"),
        ("{MD5-CRYPT}$1$a$b", "not in a supported format"),
        ("{NTLM}00", "NTLM"),
        ("$y$jGT$salt$" + "a" * 43, "memory"),
        ("$y$j9T/z$salt$" + "a" * 43, "supported format"),
        ("$7$zU..../....salt$" + "a" * 43, "memory"),
        ("{PBKDF2}$1$salt$2000000$" + "a" * 40, "rounds"),
        ("{SCRAM-SHA-1}2000000,AAAA,AAAA,AAAA", "rounds"),
        ("{SSHA}" + "A" * 27 + "=", "invalid SSHA hash"),
        ("{SHA}AAAA", "invalid SHA hash"),
        ("$6$rounds=2000000$salt$" + "a" * 86, "rounds"),
        ("$2y$31$" + "a" * 53, "cost"),
        ("$argon2id$v=19$m=99999999,t=2,p=1$c2FsdHNhbHQ$aGFzaA", "memory"),
    ],
)
def test_invalid_or_expensive_hash_is_rejected(stored: str, cause: str) -> None:
    """An invalid hash, or one that is too expensive to verify, is rejected with the cause."""
    with pytest.raises(ValueError, match=cause):
        passwords.create_checker(stored)


def format_argon2(memory=64, passes=1, parallelism=1, salt="c2FsdHNhbHQ", tag="aGFzaA"):
    """Return a hash with the given parameters, which matches no known password."""
    return f"$argon2id$v=19$m={memory},t={passes},p={parallelism}${salt}${tag}"


@pytest.mark.parametrize(
    ("accepted", "rejected"),
    [
        (format_argon2(memory=262_144), format_argon2(memory=262_145)),
        (format_argon2(memory=16, parallelism=2), format_argon2(memory=15, parallelism=2)),
        (format_argon2(passes=16), format_argon2(passes=17)),
        (format_argon2(passes=1), format_argon2(passes=0)),
        (format_argon2(256, parallelism=16), format_argon2(256, parallelism=17)),
        (format_argon2(parallelism=1), format_argon2(parallelism=0)),
        (format_argon2(), format_argon2(salt="c2FsdHNhbH")),
        (format_argon2(), format_argon2(tag="aGFza")),
        ("$2y$14$" + "a" * 53, "$2y$15$" + "a" * 53),
        ("$2y$04$" + "a" * 53, "$2y$03$" + "a" * 53),
        ("$6$rounds=1000000$s$" + "a" * 86, "$6$rounds=1000001$s$" + "a" * 86),
        ("$5$s$" + "a" * 43, "$5$s$" + "a" * 86),
        ("{PBKDF2}$1$s$1000000$" + "a" * 40, "{PBKDF2}$1$s$1000001$" + "a" * 40),
        ("{PBKDF2}$1$s$1$" + "a" * 40, "{PBKDF2}$1$s$0$" + "a" * 40),
        ("{OTP}md5 9999 seed " + "a" * 16, "{OTP}md5 10000 seed " + "a" * 16),
        (f"{{SCRAM-SHA-1}}1,AAAA,{'A' * 27}=,AAAA", "{SCRAM-SHA-1}1,AAAA,AAAA,AAAA"),
        ("{SSHA}" + "A" * 28, "{SHA}" + "A" * 28),
        ("{SHA.HEX}" + "0" * 40, "{SHA.OCT}" + "0" * 40),
        ("{PLAIN-TRUNC}9-secret", "{PLAIN-TRUNC}6-secret"),
    ],
)
def test_an_import_applies_each_limit_exactly(accepted: str, rejected: str) -> None:
    """The two fields differ in one parameter, which is on either side of its limit."""
    assert passwords.from_dovecot(accepted, "bob")
    with pytest.raises(ValueError, match=r"hash|key|encoding|truncated"):
        passwords.from_dovecot(rejected, "bob")


@pytest.mark.parametrize("length", [1, 63, 64, 65])
def test_cram_md5_prepares_its_key_like_hmac(length: int) -> None:
    """Only a key above the block size is replaced by its digest (RFC 2104 section 2)."""
    password = b"x" * length
    compute = digests.SCHEMES["CRAM-MD5"].compute
    digest = hashlib.md5(password, usedforsecurity=False).digest()
    assert (compute(password) == compute(digest)) == (length > 64)


def test_an_export_cannot_add_a_field_or_a_line() -> None:
    """A salt may contain any character, but a passwd-file cannot."""
    assert passwords.to_dovecot("$6$ab$" + "a" * 86, "bob") == "{CRYPT}$6$ab$" + "a" * 86
    for salt in ("a:b", "a\nb"):
        with pytest.raises(ValueError, match="colon or a control character"):
            passwords.to_dovecot(f"$6${salt}$" + "a" * 86, "bob")


@pytest.mark.parametrize("password", ["", "x" * 1_025])
def test_password_length_is_limited(password: str) -> None:
    """An empty password, or one above 1,024 bytes, cannot be hashed."""
    with pytest.raises(ValueError, match="1 to 1024 bytes"):
        passwords.hash_password(password)


@pytest.mark.parametrize("field", VECTORS, ids=lambda field: field[:20])
def test_every_scheme_of_dovecot_is_verified(field: str) -> None:
    """Every Dovecot scheme is verified.

    A truncated hash never matches and is not quoted in errors.
    """
    stored = passwords.from_dovecot(field, "bob@example.org")
    assert passwords.matches(stored, "geheim")
    assert not passwords.matches(stored, "Geheim")
    assert not passwords.matches(stored, "geheim\0x")
    if not field.startswith(("{PLAIN", "{CLEAR", "{SCRAM")):
        try:
            outcome = str(passwords.matches(passwords.from_dovecot(field[:-4], "bob"), "geheim"))
        except ValueError as error:
            outcome = str(error)
        assert outcome != "True"
        assert field[-12:-4] not in outcome


@pytest.mark.skipif(not shutil.which("doveadm"), reason="Dovecot is not installed")
@pytest.mark.parametrize("scheme", ["PLAIN-MD4", "CRAM-MD5", "OTP", "SCRAM-SHA-256", "MD5-CRYPT"])
def test_doveadm_agrees_at_block_boundaries(scheme: str) -> None:
    """Hashes from doveadm match at the password lengths where MD4 padding and HMAC keys change."""
    for length in (2, 55, 56, 64, 65, 130):
        password = "ä" + "x" * (length - 2)
        command = ["doveadm", "-c", os.devnull, "pw", "-s", scheme, "-p", password]
        stored = subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()
        assert passwords.matches(stored, password)


def test_levels_of_schemes() -> None:
    """Level 3 covers exactly the forms that release 0.4.0 verifies."""
    assert {passwords.required_level(each) for each in DOVECOT_HASHES} == {3}
    newer = [
        "{SHA256}" + "0" * 64,
        "{MD5-CRYPT}" + DOVECOT_HASHES[2].partition("}")[2],
        "$6$rounds=100001$salt$" + "a" * 86,
        *(each for each in VECTORS if each.startswith(("$", "{SHA512-CRYPT.", "{MD5", "{SCRAM"))),
    ]
    assert {passwords.required_level(each) for each in newer} == {4}


def test_only_a_fully_verified_password_is_rehashed() -> None:
    """A DES or bcrypt hash is not replaced if it ignored a part of the password that was
    entered.
    """
    des = next(each for each in VECTORS if each.startswith("{DES-CRYPT}"))
    assert passwords.needs_rehash(des, "geheim")
    assert not passwords.needs_rehash(des, "8 or more")
    assert passwords.needs_rehash(DOVECOT_HASHES[1], "geheim")
    assert not passwords.needs_rehash(DOVECOT_HASHES[1], "x" * 72)
    assert not passwords.needs_rehash(passwords.hash_password("geheim"), "geheim")
    assert passwords.needs_rehash(des, "7 bytes")
    assert not passwords.needs_rehash(des, "8 bytes!")
    assert not passwords.needs_rehash(des, "ä")
    assert passwords.needs_rehash(DOVECOT_HASHES[1], "x" * 71)
    assert not passwords.needs_rehash(DOVECOT_HASHES[1], "x\0y")
    for weak, strong in (
        ("$2y$09$" + "a" * 53, "$2y$10$" + "a" * 53),
        (format_argon2(memory=7_167), format_argon2(memory=7_168)),
        (DOVECOT_HASHES[2], "$y$j9T$salt$" + "a" * 43),
        (DOVECOT_HASHES[3], "$7$CU..../....salt$" + "a" * 43),
    ):
        assert passwords.needs_rehash(weak, "geheim")
        assert not passwords.needs_rehash(strong, "geheim")
        assert passwords.estimate_memory_bytes(strong) >= passwords.estimate_memory_bytes(weak)
    assert passwords.estimate_memory_bytes("$y$j9T$salt$" + "a" * 43) == 16 << 20
    assert passwords.estimate_memory_bytes("$7$CU..../....salt$" + "a" * 43) == 64 << 20
    assert passwords.estimate_memory_bytes(format_argon2(memory=64)) == 64 << 10


def test_a_host_without_libxcrypt(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without libxcrypt, SHA-crypt still works, and other methods are rejected with the cause."""
    monkeypatch.setattr(libcrypt, "_load", lambda: None)
    for stored in (each for each in VECTORS if each.startswith("{SHA") and "-CRYPT" in each):
        assert passwords.matches(stored, "geheim")
    with pytest.raises(ValueError, match="libxcrypt"):
        passwords.create_checker(next(each for each in VECTORS if each.startswith("$y$")))
