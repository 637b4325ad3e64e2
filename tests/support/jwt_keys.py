"""Binds a key to one algorithm, because PyJWT 2.16 deprecates bare keys."""

from __future__ import annotations

import jwt


def bind_key(key, algorithm):
    """Return a public key, a private key or a secret in the form that PyJWT expects."""
    if key is None:
        return None
    member = jwt.get_algorithm_by_name(algorithm).to_jwk(key, as_dict=True)
    return jwt.PyJWK(member, algorithm)
