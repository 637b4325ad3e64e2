"""Tests that the demo detects lost, duplicated and changed messages, so its zero counts mean
something.
"""

import hashlib
from pathlib import Path

import pytest
from examples.demo import __main__ as demo
from examples.demo.delivery import DeliveryLog, DeliveryPlan, LeaderKill, SentMessage
from examples.demo.readback import ReadBackResult, compare
from examples.demo.replica import BodyDigest

from mailraft.cluster.errors import ExitCode
from mailraft.migrate.corpus import Corpus


def _build_sent(name: str, raw: bytes) -> SentMessage:
    return SentMessage(name, "alice", len(raw), hashlib.sha256(raw).digest())


def _build_body(raw: bytes) -> BodyDigest:
    return BodyDigest(len(raw), hashlib.sha256(raw).digest())


def _compare(
    bodies: dict[str, BodyDigest | str], listed: list[str] | None = None
) -> ReadBackResult:
    """Compare bodies with an account that received M1 (one), M2 (two) and M3 (one again)."""
    ledger = DeliveryLog()
    ledger.stored["alice"] = {
        "M1": _build_sent("1.eml", b"one"),
        "M2": _build_sent("2.eml", b"two"),
        "M3": _build_sent("1.eml", b"one"),
    }
    ledger.unacknowledged.append((_build_sent("4.eml", b"four"), "NO_LEADER"))
    comparison = ReadBackResult()
    compare("n1", "alice", listed or list(bodies), bodies, ledger, comparison)
    return comparison


GOOD = {"M1": _build_body(b"one"), "M2": _build_body(b"two"), "M3": _build_body(b"one")}


def test_imap_must_return_messages_with_crlf() -> None:
    """The demo expects CRLF line endings from IMAP, and the original bytes from the replicas."""
    ledger = DeliveryLog()
    ledger.stored["alice"]["M1"] = ledger.send("1.eml", "alice", b"a\nb\r\n")
    assert ledger.convert_for_imap().stored["alice"] == {"M1": _build_sent("1.eml", b"a\r\nb\r\n")}
    assert ledger.stored["alice"] == {"M1": _build_sent("1.eml", b"a\nb\r\n")}


def test_imap_must_replace_nul() -> None:
    """The demo expects 0x80 for NUL from IMAP, and the original bytes from the replicas."""
    ledger = DeliveryLog()
    ledger.stored["alice"]["M1"] = ledger.send("1.eml", "alice", b"a\0")
    assert ledger.convert_for_imap().stored["alice"] == {"M1": _build_sent("1.eml", b"a\x80")}
    assert ledger.stored["alice"] == {"M1": _build_sent("1.eml", b"a\0")}


def test_intact_messages_are_clean() -> None:
    """If every delivery is read back identically, including repeated ones, the comparison is
    clean.
    """
    comparison = _compare({**GOOD})
    assert comparison.clean
    assert (comparison.read, comparison.identical) == (3, 3)


def test_a_missing_message_is_lost() -> None:
    """A missing message counts as lost, even if another delivery has the same content."""
    comparison = _compare({name: GOOD[name] for name in ("M1", "M2")})
    assert comparison.lost == {("alice", "M3")}
    assert not comparison.clean
    assert comparison.first_failure.startswith("1.eml (M3, 3 bytes) on n1")


def test_a_body_that_cannot_be_read_is_lost() -> None:
    """An unreadable body counts as lost, and the replica's error is reported."""
    comparison = _compare({**GOOD, "M2": "blob is damaged here"})
    assert comparison.lost == {("alice", "M2")}
    assert comparison.first_failure.endswith("blob is damaged here")


@pytest.mark.parametrize("raw", [b"twO", b"two\n", b"", b"one"])
def test_an_altered_body_is_reported_as_different(raw: bytes) -> None:
    """A body counts as different if any byte differs, or if it belongs to another message."""
    comparison = _compare({**GOOD, "M2": _build_body(raw)})
    assert comparison.different == {("alice", "M2")}
    assert comparison.identical == 2


def test_an_unexpected_message_is_a_duplicate() -> None:
    """An extra message ID, which a repeated delivery would create, counts as a duplicate."""
    comparison = _compare({**GOOD, "M9": _build_body(b"two")})
    assert comparison.duplicates == {("alice", "M9")}


def test_a_message_that_is_listed_twice_is_a_duplicate() -> None:
    """A message that appears twice in one listing counts as a duplicate."""
    comparison = _compare({**GOOD}, ["M1", "M2", "M3", "M2"])
    assert comparison.duplicates == {("alice", "M2")}


def test_an_unacknowledged_delivery_may_be_there_once() -> None:
    """An unacknowledged delivery may have been stored once, but a second copy is a duplicate."""
    comparison = _compare({**GOOD, "M4": _build_body(b"four")})
    assert comparison.clean
    assert comparison.unacknowledged_stored == {("alice", "M4")}
    twice = _compare({**GOOD, "M4": _build_body(b"four"), "M5": _build_body(b"four")})
    assert twice.duplicates == {("alice", "M5")}


def test_the_outage_after_the_kill() -> None:
    """The outage is the longest gap around the kill on the shards that the killed node led."""
    ledger = DeliveryLog(start_s=0.0)
    ledger.times_s[1] = [0.1, 0.9, 1.05, 2.5, 2.6, 9.0]
    ledger.times_s[2] = [0.5, 1.9, 2.0]
    ledger.times_s[3] = [0.2, 8.0]
    assert ledger.longest_gap_s([1], 1.0) == pytest.approx(1.45)
    assert ledger.longest_gap_s([1, 2], 1.0) == pytest.approx(1.45)
    assert ledger.longest_gap_s([2], 1.0) == pytest.approx(1.4)
    assert ledger.longest_gap_s([4], 1.0) is None


class _FakeDeliveries:
    """A fake with the attributes of the demo's deliveries that an Outcome reads."""

    def __init__(self, plan: DeliveryPlan, killed_at: int) -> None:
        self.plan, self.ledger = plan, DeliveryLog(acknowledged=plan.messages)
        self.kill = LeaderKill(node=1, at_s=1.0, acknowledged=killed_at)


@pytest.mark.parametrize(
    ("killed_at", "passes"), [(0, False), (24, False), (25, True), (75, True), (76, False)]
)
def test_the_kill_must_happen_in_the_middle_of_the_run(
    tmp_path: Path, killed_at: int, passes: bool
) -> None:
    """The run fails unless the kill happened between 25% and 75% of the acknowledgements."""
    (tmp_path / "a.eml").write_bytes(b"x")
    plan = DeliveryPlan.from_corpus(Corpus(tmp_path), 100)
    read = ReadBackResult(identical=300)
    outcome = demo.DemoResult(_FakeDeliveries(plan, killed_at), read, 0, read)  # type: ignore[arg-type]
    assert (outcome.problems() == []) is passes


def test_lost_mail_fails_the_run(tmp_path: Path) -> None:
    """Lost, duplicated, changed or unacknowledged messages each fail the run."""
    (tmp_path / "a.eml").write_bytes(b"x")
    plan = DeliveryPlan.from_corpus(Corpus(tmp_path), 100)
    for name in ("lost", "different", "duplicates"):
        comparison = ReadBackResult()
        getattr(comparison, name).add(("alice", "M1"))
        outcome = demo.DemoResult(_FakeDeliveries(plan, 50), comparison, 0, comparison)  # type: ignore[arg-type]
        assert outcome.problems() == ["messages were lost, duplicated or changed"]
    deliveries = _FakeDeliveries(plan, 50)
    deliveries.ledger.unacknowledged.append((_build_sent("a.eml", b"x"), "NO_LEADER: no leader"))
    read = ReadBackResult(identical=300)
    (problem,) = demo.DemoResult(deliveries, read, 0, read).problems()  # type: ignore[arg-type]
    assert "a.eml: NO_LEADER" in problem


def test_an_incomplete_read_back_fails_the_run(tmp_path: Path) -> None:
    """The run fails if any message was not read back from every replica."""
    (tmp_path / "a.eml").write_bytes(b"x")
    plan = DeliveryPlan.from_corpus(Corpus(tmp_path), 100)
    read = ReadBackResult(identical=299)
    (problem,) = demo.DemoResult(_FakeDeliveries(plan, 50), read, 0, read).problems()  # type: ignore[arg-type]
    assert problem == "only 299 messages were read back"


def test_no_corpus(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """A corpus path without mail is a usage error, and no cluster is started."""
    status = demo.main(["--corpus", str(tmp_path / "none"), "--dir", str(tmp_path / "d")])
    assert status == ExitCode.USAGE
    assert "error: there is no corpus at" in capsys.readouterr().out
    assert not (tmp_path / "d").exists()


def test_a_directory_that_is_not_empty(tmp_path: Path) -> None:
    """--dir must be empty, so that the demo does not mix its data with other files."""
    (tmp_path / "mine").touch()
    with pytest.raises(SystemExit) as caught:
        demo.main(["--dir", str(tmp_path)])
    assert caught.value.code == ExitCode.USAGE
