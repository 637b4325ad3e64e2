"""The history checker reports planted violations and nothing else."""

from __future__ import annotations

import time
from random import Random

import pytest
from tests.system.faults.checker import Broken, Stored, check
from tests.system.faults.history import NEVER, History, Kind, Operation, Outcome

from mailraft.client import Consistency

A = "alice"


def delivery(number: int, start_s: float, end_s: float, place: int) -> Operation:
    """Return an acknowledged delivery with the given UID and a MODSEQ of 10 plus that UID."""
    done = Operation(number, Kind.DELIVER, A, 0, start_s, end_s=end_s, outcome=Outcome.DONE)
    done.uid, done.modseq, done.message_id = place, 10 + place, f"M{place}"
    return done


def listing(
    number: int,
    start_s: float,
    end_s: float,
    place: int,
    level: Consistency = Consistency.LINEARIZABLE,
) -> Operation:
    """Return a listing that saw the messages up to the given UID."""
    done = Operation(number, Kind.LIST, A, 0, start_s, level, end_s=end_s, outcome=Outcome.DONE)
    done.modseq, done.total = 10 + place, place
    done.newest_uids = tuple(range(place, max(0, place - 3), -1))
    return done


def stored(number: int, place: int) -> Stored:
    """Return the final message that corresponds to the `delivery` with the same arguments."""
    return Stored(number, place, 10 + place, f"M{place}")


def broken(operations: list[Operation], final: list[Stored]) -> set[Broken]:
    """Return the kinds of violation that the checker reports."""
    return {each.what for each in check(History(operations), {A: final})}


THREE = [stored(1, 1), stored(2, 2), stored(3, 3)]


def three() -> list[Operation]:
    """Return three sequential deliveries, a read concurrent with the third, and a final read."""
    return [
        delivery(1, 0, 1, 1),
        delivery(2, 2, 3, 2),
        delivery(3, 4, 6, 3),
        listing(4, 5, 7, 2),
        listing(5, 8, 9, 3),
    ]


def test_correct_history_has_no_violations() -> None:
    """A correct history passes, whether or not a read sees a concurrent write."""
    assert broken(three(), THREE) == set()
    early = [*three()[:3], listing(4, 5, 5.5, 3), listing(5, 5.6, 5.7, 3)]
    assert broken(early, THREE) == set()


def test_a_lost_message() -> None:
    """An acknowledged message that is not stored is reported as lost."""
    assert Broken.LOST in broken(three(), THREE[:2])


def test_an_unknown_delivery() -> None:
    """A delivery without a response may be stored, but only after earlier completed writes."""
    unknown = Operation(9, Kind.DELIVER, A, 0, 10.0)
    assert unknown.end_s == NEVER
    assert broken([*three(), unknown], THREE) == set()
    assert broken([*three(), unknown], [*THREE, stored(9, 4)]) == set()
    late = [delivery(1, 0, 1, 1), delivery(2, 2, 3, 3), Operation(9, Kind.DELIVER, A, 0, 4.0)]
    final = [stored(1, 1), stored(9, 2), stored(2, 3)]
    assert broken(late, final) == {Broken.REORDERED}


def test_a_duplicated_message() -> None:
    """One request that stored two messages is reported as a duplicate."""
    assert Broken.DOUBLED in broken(three(), [*THREE, stored(3, 4)])


def test_an_invented_message() -> None:
    """A stored message that no client delivered is reported."""
    assert Broken.INVENTED in broken(three(), [*THREE, stored(77, 4)])


def test_a_message_with_a_changed_uid() -> None:
    """A message stored under a different UID than the acknowledged one is reported."""
    moved = three()
    moved[2].uid = 8
    assert broken(moved, THREE) == {Broken.CHANGED}


def test_a_stale_read() -> None:
    """A linearizable read that misses a previously acknowledged write is reported as stale."""
    assert broken([*three(), listing(6, 10, 11, 2)], THREE) == {Broken.STALE}


def test_a_read_behind_another_read() -> None:
    """A linearizable read must see what an earlier read saw, even if the write is still pending."""
    slow = [delivery(1, 0, 1, 1), delivery(2, 2, 9, 2), listing(4, 3, 4, 2), listing(5, 5, 6, 1)]
    assert broken(slow, THREE[:2]) == {Broken.STALE}


def test_a_session_that_goes_back() -> None:
    """A session read may lag behind other sessions, but not behind its own writes and reads."""
    behind = listing(6, 10, 11, 2, Consistency.SESSION)
    own = {Broken.READ_YOUR_WRITES, Broken.MONOTONIC_READS}
    assert broken([*three(), behind], THREE) == own
    behind.session = 1
    assert broken([*three(), behind], THREE) == set()
    seen = listing(7, 9, 9.5, 3, Consistency.LOCAL)
    seen.session = 1
    assert broken([*three(), seen, behind], THREE) == {Broken.MONOTONIC_READS}


def test_a_write_before_what_its_session_read() -> None:
    """A write must be ordered after everything that its session has read."""
    slow = [delivery(1, 0, 9, 2), listing(2, 1, 2, 2, Consistency.LOCAL), delivery(3, 4, 5, 1)]
    both = {Broken.WRITES_FOLLOW_READS, Broken.REORDERED}
    assert broken(slow, [stored(3, 1), stored(1, 2)]) == both
    slow[2].session = 1
    assert broken(slow, [stored(3, 1), stored(1, 2)]) == {Broken.REORDERED}


@pytest.mark.parametrize("level", [Consistency.LOCAL, Consistency.QUORUM])
def test_levels_that_promise_no_freshness(level: Consistency) -> None:
    """LOCAL and QUORUM reads may return any prefix of the writes, but nothing other than a
    prefix.
    """
    behind = listing(6, 10, 11, 1, level)
    assert broken([*three(), behind], THREE) == set()
    behind.total = 2
    assert broken([*three(), behind], THREE) == {Broken.WRONG_CONTENT}


def test_a_read_that_is_older_than_its_bound() -> None:
    """A read at time 10 may miss a write completed at time 6 only if its bound exceeds 4 s."""
    behind = listing(6, 10, 11, 2, Consistency.BOUNDED)
    for bound_s, found in ((4.5, set()), (3.5, {Broken.STALE})):
        behind.bound_s = bound_s
        assert broken([*three(), behind], THREE) == found


def test_a_read_that_is_older_than_it_reports() -> None:
    """At every consistency level, the reported age must be true and within the requested bound."""
    behind = listing(6, 10, 11, 2, Consistency.LOCAL)
    for age_s, found in ((4.5, set()), (3.5, {Broken.STALE})):
        behind.age_s = age_s
        assert broken([*three(), behind], THREE) == found
    old = listing(6, 10, 11, 3, Consistency.BOUNDED)
    old.bound_s, old.age_s = 1.0, 2.0
    assert broken([*three(), old], THREE) == {Broken.STALE}


def test_writes_in_another_order_than_real_time() -> None:
    """A write ordered before one that was acknowledged before it began is reported."""
    swapped = [delivery(1, 0, 1, 2), delivery(2, 2, 3, 1)]
    assert broken(swapped, [stored(2, 1), stored(1, 2)]) == {Broken.REORDERED}


def test_a_read_of_the_future() -> None:
    """A read that saw a write that began after the read ended is reported."""
    seer = [delivery(1, 0, 1, 1), listing(2, 2, 3, 2), delivery(3, 4, 5, 2)]
    both = {Broken.REORDERED, Broken.WRITES_FOLLOW_READS}
    assert broken(seer, [stored(1, 1), stored(3, 2)]) == both


def test_uids_against_modseqs() -> None:
    """A higher UID with a lower MODSEQ is reported as reordered."""
    final = [Stored(1, 1, 12, "M1"), Stored(2, 2, 11, "M2")]
    assert Broken.REORDERED in broken([], final) | broken([delivery(1, 0, 1, 1)], final)


def test_wrong_content() -> None:
    """A listing whose messages do not match its state is reported as wrong content."""
    wrong = three()
    wrong[4].total = 2
    assert broken(wrong, THREE) == {Broken.WRONG_CONTENT}
    wrong = three()
    wrong[4].newest_uids = (3, 1)
    assert broken(wrong, THREE) == {Broken.WRONG_CONTENT}


@pytest.mark.parametrize(
    ("outcome", "what"),
    [(Outcome.MISSING, Broken.STALE), (Outcome.WRONG, Broken.WRONG_CONTENT)],
)
def test_fetches(outcome: Outcome, what: Broken) -> None:
    """A fetch of an acknowledged message is reported if it finds nothing or the wrong bytes."""
    fetch = Operation(9, Kind.FETCH, A, 0, 10.0, end_s=11.0, outcome=outcome)
    assert broken([*three(), fetch], THREE) == {what}


def test_one_violation_is_found_in_a_long_history() -> None:
    """The checker handles 50,000 operations and finds the single incorrect one among them."""
    chance = Random(7)
    operations, final, clock_s = [], [], 0.0
    for place in range(1, 25_001):
        clock_s += 1
        operations.append(delivery(2 * place, clock_s, clock_s + chance.random() * 0.9, place))
        operations.append(listing(2 * place + 1, clock_s + 0.95, clock_s + 0.99, place))
        final.append(stored(2 * place, place))
    began_s = time.thread_time()
    assert broken(operations, final) == set()
    print(f"checked in {time.thread_time() - began_s:.1f} s of CPU time")
    operations.append(listing(60_001, clock_s + 2, clock_s + 3, 24_999))
    assert broken(operations, final) == {Broken.STALE}


def test_overlap_and_outage() -> None:
    """The history counts the operations during a fault and measures the longest write outage."""
    history = History(three(), faults=[(2.5, 4.5)])
    assert [each.number for each in history.overlapping()] == [2, 3]
    assert history.longest_silence_s() == 2


def test_outage_counts_only_pending_writes() -> None:
    """Time without a pending write is no outage, but the wait of a write that failed is."""
    writes = [delivery(1, 0, 1, 1), delivery(2, 8, 9, 2)]
    assert History(writes, faults=[(0, 9)]).longest_silence() == (1, 8)
    gave_up = Operation(3, Kind.DELIVER, A, 0, 4.0, gave_up_s=6.0)
    assert History([*writes, gave_up], faults=[(0, 9)]).longest_silence() == (5, 4)
