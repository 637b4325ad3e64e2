"""Encrypts and authenticates values with the secret that all web processes share."""

from __future__ import annotations

import base64
import hashlib
import hmac
import json
import secrets
from collections.abc import Mapping
from typing import Any, Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

KEY_BYTES: Final = 32
_NONCE_BYTES: Final = 12


class WebKey:
    """The web key. Each `context` yields an independent key, so a value is valid in one place."""

    def __init__(self, secret: bytes) -> None:
        if len(secret) < KEY_BYTES:
            raise ValueError(f"the web key must have at least {KEY_BYTES} bytes")
        self._secret = secret

    def derive(self, *context: str) -> bytes:
        """Return the HMAC-SHA-256 of a context."""
        return hmac.digest(self._secret, json.dumps(context).encode(), "sha256")

    def encrypt(self, value: Mapping[str, Any], *context: str) -> str:
        """Encrypt a JSON object with AES-GCM, and return text that is valid in a cookie."""
        nonce, plain = secrets.token_bytes(_NONCE_BYTES), json.dumps(value).encode()
        data = nonce + AESGCM(self.derive("encrypt", *context)).encrypt(nonce, plain, None)
        return base64.urlsafe_b64encode(data).decode().rstrip("=")

    def decrypt(self, text: str, *context: str) -> dict[str, Any] | None:
        """Return what `encrypt` was given with the same key and context, or else None."""
        cipher = AESGCM(self.derive("encrypt", *context))
        try:
            data = base64.urlsafe_b64decode(f"{text}==")
            return dict(json.loads(cipher.decrypt(data[:_NONCE_BYTES], data[_NONCE_BYTES:], None)))
        except InvalidTag, ValueError:
            return None


def hash_secret(secret: str) -> str:
    """Return the digest under which a random secret is stored."""
    return hashlib.sha256(secret.encode(errors="replace")).hexdigest()


def is_same_secret(first: str, second: str) -> bool:
    """Compare any two strings in constant time."""
    return hmac.compare_digest(hash_secret(first), hash_secret(second))
