"""The hash slot of an account. The function must never change, because clients compute it too."""

from __future__ import annotations

import functools

import xxhash

from mailraft.wire import limits

SLOTS = 16_384


def compute_slot(account_id: str) -> int:
    """Return an account's slot: the XXH3-64 hash of its UTF-8 ID, modulo SLOTS."""
    # An overlong ID is rejected later and must not be cached.
    if len(account_id) > limits.ACCOUNT_ID_MAX_BYTES:
        return _hash_to_slot(account_id)
    return _cached_slot(account_id)


def _hash_to_slot(account_id: str) -> int:
    return xxhash.xxh3_64_intdigest(account_id.encode()) % SLOTS


# Each call needs the slot several times.
_cached_slot = functools.lru_cache(maxsize=8192)(_hash_to_slot)
