"""UIDs, sequence numbers, subjects and threads."""

from __future__ import annotations

import random

import pytest

from mailraft.gateway.imap.mailbox import uids
from mailraft.gateway.imap.search import threads
from mailraft.gateway.imap.search.records import Record
from mailraft.gateway.imap.search.subjects import base_subject

SEED = 7


def test_sequence_numbers_follow_the_uids() -> None:
    """As in a plain list, whatever comes and goes."""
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
    """Common, without and joined do what they do with sets."""
    rng = random.Random(SEED)
    for _ in range(500):
        one, other = ({rng.randrange(30) for _ in range(rng.randrange(20))} for _ in range(2))
        first, second = uids.of(one), uids.of(other)
        assert set(uids.each(uids.common(first, second))) == one & other
        assert set(uids.each(uids.without(first, second))) == one - other
        assert set(uids.each(uids.joined([*first, *second]))) == one | other


@pytest.mark.parametrize(
    ("subject", "base", "answers"),
    [
        ("Hello", "Hello", False),
        ("Re: Hello", "Hello", True),
        ("re [x] : [list] Fwd:  Hello (fwd)", "Hello", True),
        ("[list] Hello", "Hello", False),
        ("[only]", "[only]", False),
        ("[Fwd: [list] Hello]", "Hello", True),
        ("", "", False),
    ],
)
def test_base_subjects(subject: str, base: str, answers: bool) -> None:
    """RFC 5256 section 2.1."""
    assert base_subject(subject) == (base, answers)


def message(uid: int, subject: str = "", references: str = "", answers: bool = False) -> Record:
    """One whose id is <uid>, sent in the order of the UIDs."""
    people = ("",) * 5
    return Record(uid, uid, uid, subject, answers, people, str(uid), tuple(references.split()))


def threaded(*messages: Record) -> str:
    """The answer with UIDs."""
    return threads.written(threads.by_references(messages), lambda each: each.uid)


def test_threads_follow_references() -> None:
    """Answers stand below what they answer; several side by side."""
    assert (
        threaded(message(1), message(2, references="1"), message(3, references="1 2")) == "(1 2 3)"
    )
    assert threaded(message(1), message(2, "", "1"), message(3, "", "1")) == "(1 (2)(3))"
    # The message that two answer is not there.
    assert threaded(message(2, "", "1"), message(3, "", "1")) == "((2)(3))"
    # Each says that it answers the other.
    assert threaded(message(1, "", "2"), message(2, "", "1")) in ("(1 2)", "(2 1)")


def test_threads_of_one_subject_are_one() -> None:
    """An answer without references comes below what it answers."""
    assert threaded(message(1, "X"), message(2, "X", answers=True), message(3, "Y")) == "(1 2)(3)"
    assert threaded(message(1, "X"), message(2, "X")) == "((1)(2))"


def test_a_deep_thread_ends() -> None:
    """One of thousands of answers is told whole."""
    chain = [message(uid, references=str(uid - 1)) for uid in range(1, 5000)]
    told = threaded(*chain)
    assert told.count(" ") + told.count("(") == len(chain)
