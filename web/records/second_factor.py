"""The second factor of an admin: TOTP (RFC 6238) and recovery codes. This module has no I/O."""

from __future__ import annotations

import base64
import secrets
import textwrap
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Final
from urllib.parse import quote

from cryptography.hazmat.primitives.hashes import SHA1
from cryptography.hazmat.primitives.twofactor.hotp import HOTP

from mailraft.web.records.key import hash_secret, is_same_secret

# Many authenticator apps ignore any parameters other than these defaults.
STEP_MS, DIGITS, SECRET_BYTES = 30_000, 6, 20
RECOVERY_CODES: Final = 10
# From this many consecutive failures on, each one locks the second factor for twice as long.
FAILURES_MAX: Final = 5
LOCK_MIN_MS, LOCK_MAX_MS = 60_000, 86_400_000
# A stored time that is further ahead comes from a wrong clock. A process that is itself this far
# behind gets an error when it stores the attempt, and therefore reveals no verdict.
_AHEAD_MAX_MS: Final = 600_000
_RECOVERY_ALPHABET: Final = "abcdefghjkmnpqrstuvwxyz23456789"  # No two characters look alike.


@dataclass(frozen=True, slots=True)
class SecondFactor:
    """The state of a second factor. `secret` is in Base32, and is empty before the enrolment.

    A session names the `id` of the factor that it has passed, so a reset invalidates it.
    """

    id: str = field(default_factory=lambda: secrets.token_hex(16))
    secret: str = field(default="", repr=False)
    last_step: int = 0
    recovery_digests: Sequence[str] = field(default=(), repr=False)
    failures: int = 0
    locked_until_ms: int = 0

    def accept(self, code: str, now_ms: int) -> SecondFactor | None:
        """Return the state in which the code is used up, or None if the code is not valid."""
        code, current = _normalize(code), now_ms // STEP_MS
        if not self.secret:
            return None
        last_step = self.last_step if self.last_step * STEP_MS <= now_ms + _AHEAD_MAX_MS else 0
        # A code is accepted once, and one step of clock drift is allowed (RFC 6238 section 5.2).
        for step in range(max(current - 1, last_step + 1), current + 2):
            if is_same_secret(code, generate_code(self.secret, step * STEP_MS)):
                return replace(self, last_step=step, failures=0, locked_until_ms=0)
        unused = [each for each in self.recovery_digests if each != hash_secret(code)]
        if len(unused) < len(self.recovery_digests):
            return replace(self, recovery_digests=unused, failures=0, locked_until_ms=0)
        return None

    def compute_wait_ms(self, now_ms: int) -> int:
        """Return how long the second factor stays locked, or 0 if it is not."""
        wait_ms = self.locked_until_ms - now_ms
        return wait_ms if 0 < wait_ms <= _compute_lock_ms(self.failures) + _AHEAD_MAX_MS else 0

    def count_failure(self, now_ms: int) -> SecondFactor:
        """Return the state after a wrong code."""
        lock_ms = _compute_lock_ms(self.failures + 1)
        until_ms = now_ms + lock_ms if lock_ms else 0
        return replace(self, failures=self.failures + 1, locked_until_ms=until_ms)

    def replace_recovery_codes(self, codes: Sequence[str]) -> SecondFactor:
        """Return the state in which exactly these recovery codes are valid."""
        return replace(self, recovery_digests=[hash_secret(_normalize(each)) for each in codes])


def generate_code(secret: str, time_ms: int) -> str:
    """Return the code that an authenticator app shows at a time."""
    generator = HOTP(base64.b32decode(secret), DIGITS, SHA1())  # noqa: S303  # This is an HMAC.
    return generator.generate(time_ms // STEP_MS).decode()


def generate_recovery_codes() -> list[str]:
    """Return new recovery codes, each with 59 random bits."""
    text = "".join(secrets.choice(_RECOVERY_ALPHABET) for _ in range(12 * RECOVERY_CODES))
    return ["-".join(textwrap.wrap(each, 4)) for each in textwrap.wrap(text, 12)]


def format_key_uri(secret: str, account_id: str) -> str:
    """Return the URI that an authenticator app reads from a QR code."""
    return f"otpauth://totp/mailraft:{quote(account_id, safe='@')}?secret={secret}&issuer=mailraft"


def _compute_lock_ms(failures: int) -> int:
    excess = failures - FAILURES_MAX
    return 0 if excess < 0 else min(LOCK_MIN_MS << excess, LOCK_MAX_MS)


def _normalize(code: str) -> str:
    return "".join(code.lower().replace("-", "").split())
