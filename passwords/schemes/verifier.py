"""The result of parsing a password hash."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple


class Verifier(NamedTuple):
    """A parsed password hash, with a function that verifies passwords against it."""

    verify: Callable[[bytes], bool]
    # Whether the hash should be replaced by Argon2id at the next login.
    weak: bool = True
    # Whether nodes at feature level 3 can verify the hash.
    in_level_3: bool = False
    # Whether a match proves that every byte of this password is correct. Some schemes ignore a
    # part.
    covers: Callable[[bytes], bool] = lambda password: b"\0" not in password
    # The reason why no password can match. Level 3 stored such hashes, so a restore must accept
    # them.
    defect: str = ""
    # The memory that a verification needs, if the scheme is memory-hard.
    memory_kib: int = 0


def create_defective_verifier(reason: str) -> Verifier:
    """Return the verifier of a damaged hash, which matches no password."""
    return Verifier(lambda _: False, in_level_3=True, defect=reason)


def check_cost(name: str, value: int, minimum: int, maximum: int) -> None:
    """Raise ValueError if a cost parameter of a password hash is out of range.

    The bound is needed because any login attempt makes a node compute the hash.
    """
    if not minimum <= value <= maximum:
        raise ValueError(
            f"the hash parameter {name} is {value}, but must be {minimum} to {maximum}"
        )
