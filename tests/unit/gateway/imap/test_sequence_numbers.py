"""Tests of UID ranges and of the mapping between UIDs and sequence numbers."""

from __future__ import annotations

import random

from mailraft.gateway.imap.mailbox import uids

SEED = 7


def test_sequence_numbers_follow_the_uids() -> None:
    """UidMap numbers messages like a plain list, through random additions and expunges."""
    rng = random.Random(SEED)
    known, plain, latest = uids.UidMap(), [], 0
    for _ in range(200):
        new = range(latest + rng.randrange(1, 3), latest + rng.randrange(4, 9))
        latest = new[-1]
        known.add(uids.of(new))
        plain += new
        gone = rng.sample(plain, min(len(plain), rng.randrange(6)))
        known.remove(uids.of(gone))
        plain = [uid for uid in plain if uid not in gone]
        assert list(uids.each(known.ranges)) == plain, SEED
        for number, uid in enumerate(plain, 1):
            assert (known.uid(number), known.number(uid)) == (uid, number), SEED
        assert all(not known.number(uid) for uid in gone), SEED


def test_ranges_are_sets() -> None:
    """The intersection, difference and merge of ranges agree with the operations on sets."""
    rng = random.Random(SEED)
    for _ in range(500):
        one, other = ({rng.randrange(30) for _ in range(rng.randrange(20))} for _ in range(2))
        first, second = uids.of(one), uids.of(other)
        assert set(uids.each(uids.common(first, second))) == one & other
        assert set(uids.each(uids.without(first, second))) == one - other
        assert set(uids.each(uids.joined([*first, *second]))) == one | other
