"""A read leaves a node only if that node is silent while another one responds."""

from __future__ import annotations

import pytest
from tests.unit.router.core.test_balancer import BalancerFixture

from mailraft.router.core.silence_probe import SilenceProbe


class ProbedNode(BalancerFixture):
    """The probe of node a, at which a read has waited from the start."""

    def __init__(self) -> None:
        super().__init__()
        self.probe = SilenceProbe(self.balancer, "a")
        self.waiting_since_s = self.clock.now_s

    def run_round(self, responding: str, duration_s: float = 1.0) -> list[str]:
        """Let the named nodes answer if they are asked, and return the others that were asked."""
        self.probe.start_round()
        self.clock.now_s += duration_s
        if "a" in responding:
            self.loads.record_response("a")
        others = self.probe.choose_others()
        for each in set(others).intersection(responding):
            self.loads.record_response(each)
        self.probe.finish_round()
        return sorted(others)

    def should_abandon(self) -> bool:
        return self.probe.should_abandon(self.waiting_since_s)


@pytest.mark.parametrize(
    ("responding", "is_abandoned"), [("abc", False), ("bc", True), ("c", True), ("", False)]
)
def test_one_other_node_confirms_the_silence(responding, is_abandoned):
    """If no node responds, the fault may be in the caller's network, and the read stays."""
    node = ProbedNode()
    node.run_round(responding)
    assert node.should_abandon() == is_abandoned


def test_a_short_silence_costs_no_calls_to_other_nodes():
    """The silence is counted from the first unanswered probe, across rounds."""
    node = ProbedNode()
    assert node.run_round("abc") == []
    node.clock.now_s += 1
    assert node.run_round("bc", 0.4) == []
    assert not node.should_abandon()
    assert node.run_round("bc", 0.4) == ["b", "c"]
    assert node.should_abandon()


def test_a_response_ends_the_silence():
    """A later silence needs a confirmation of its own."""
    node = ProbedNode()
    node.run_round("bc")
    node.loads.record_response("a")
    assert not node.should_abandon()
    node.clock.now_s += 1
    node.run_round("")
    assert not node.should_abandon()


def test_the_next_reads_avoid_an_abandoned_node():
    """Each of them would otherwise wait for the same silence."""
    node = ProbedNode()
    node.probe.abandon_attempt()
    assert node.loads.is_suspect("a")


def test_a_new_read_is_not_abandoned_for_an_earlier_silence():
    """The node may have returned since the last confirmation."""
    node = ProbedNode()
    node.run_round("bc")
    assert not node.probe.should_abandon(node.clock.now_s)


def test_rounds_neither_overlap_nor_follow_without_a_pause():
    """Many waiting reads cause no more probes than one does."""
    node = ProbedNode()
    assert node.probe.is_round_due
    node.probe.start_round()
    assert not node.probe.is_round_due
    pause_s = node.probe.finish_round()
    assert not node.probe.is_round_due
    node.clock.now_s += pause_s
    assert node.probe.is_round_due
