"""Tests when `mailraft check repair` ends and what it reports, with scripted nodes."""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Any

import pytest

from mailraft.cluster.cli.operate.repair_report import format_report, report_to_json
from mailraft.cluster.control import damage
from mailraft.cluster.ops import checks
from mailraft.cluster.ops.lost_mail import LostMail
from mailraft.cluster.ops.scrub_watch import NodeScrubResult, list_rebuildable_groups
from mailraft.internal.v1 import audit_service_pb2 as pb
from mailraft.wire.credentials import Insecure
from meta_driver import make_initial_map
from tidy import ROOT

IDLE = pb.ScrubResponse(passes=4, begun_ms=100)
READING = pb.ScrubResponse(passes=4, begun_ms=200, running=True)
INTACT = pb.ScrubResponse(passes=5, begun_ms=200)


def with_damage(state: int, **fields: int) -> pb.ScrubResponse:
    """Return the response of a node that has found damage in shard 1 in the requested pass."""
    replica = {"group": 1, "state": state, **fields}
    return pb.ScrubResponse(passes=5, begun_ms=200, errors=1, damaged_replicas=[replica])


class ScriptedChecker(checks.IntegrityChecker):
    """A checker whose nodes give the scripted responses, and then repeat the last one."""

    def __init__(self, *scripts: Iterable[pb.ScrubResponse | None], has_leader: bool = True):
        super().__init__(make_initial_map(count=len(scripts), shards=1), Insecure())
        self.scripts = {node: list(each) for node, each in enumerate(scripts, 1)}
        self.begun = 0
        self.map.shards[0].leader.node_id = 1 if has_leader else 0

    async def _scrub_or_none(self, node: int, *, begin: bool = False) -> pb.ScrubResponse | None:
        script = self.scripts[node]
        response = script.pop(0) if len(script) > 1 else script[0]
        self.begun += begin and response is not None
        return response

    async def fetch_maps(self, nodes: Any = None) -> Any:
        return dict.fromkeys(nodes, self.map)


@pytest.fixture(autouse=True)
def _poll_without_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checks, "SCRUB_POLL_S", 0)
    monkeypatch.setattr(checks, "STALLED_S", 3600)


async def test_a_pass_that_began_earlier_does_not_count() -> None:
    """A node of an earlier release finishes its running pass, and is then asked for another."""
    earlier = pb.ScrubResponse(passes=3, begun_ms=100, running=True)
    checker = ScriptedChecker([earlier, earlier, IDLE, IDLE, READING, INTACT])
    [result] = await checker.scrub(timeout_s=3600)
    assert (result.done, result.scrub.passes, checker.begun) == (True, 5, 2)


async def test_a_missed_response_does_not_restart_the_pass() -> None:
    """A pass of many hours survives a node's silence, unless the node has forgotten it."""
    checker = ScriptedChecker([IDLE, READING, None, READING, INTACT])
    [result] = await checker.scrub(timeout_s=3600)
    assert (result.done, checker.begun) == (True, 1)
    empty = pb.ScrubResponse()
    checker = ScriptedChecker([IDLE, READING, None, empty, empty, pb.ScrubResponse(passes=1)])
    [result] = await checker.scrub(timeout_s=3600)
    assert (result.done, checker.begun) == (True, 2)


@pytest.mark.parametrize(
    "state", [damage.UNREADABLE, damage.FETCHING_BODIES, damage.REBUILDING, damage.WAITING]
)
async def test_a_repair_is_awaited(state: int) -> None:
    """The command waits for a repair, even on a node that found the damage after its pass."""
    late = [IDLE, INTACT, *[with_damage(state)] * 10, INTACT]
    results = await ScriptedChecker(late, [IDLE, READING, READING, INTACT]).scrub(timeout_s=3600)
    assert [(each.done, each.found) for each in results] == [(True, 1), (True, 0)]


@pytest.mark.parametrize(
    "response",
    [
        with_damage(damage.LOST_BODIES, missing_bodies=1, lost_bodies=1),
        with_damage(damage.IRREPARABLE),
        pb.ScrubResponse(passes=5, begun_ms=200, damage="reported by an earlier release"),
    ],
    ids=["lost bodies", "irreparable", "earlier release"],
)
async def test_permanent_damage_ends_the_wait(response: pb.ScrubResponse) -> None:
    """The command does not wait for what cannot be repaired, and does not call it intact."""
    [result] = await ScriptedChecker([IDLE, response]).scrub(timeout_s=3600)
    assert (result.done, result.damaged) == (False, True)
    assert format_report([result], []).startswith("n1: damaged")


async def test_only_a_repair_that_can_end_is_awaited(monkeypatch: pytest.MonkeyPatch) -> None:
    """A rebuild with a leader may take any time, unlike one without a leader or a waiting one."""
    monkeypatch.setattr(checks, "STALLED_S", 0)
    rebuilding = [IDLE, *[with_damage(damage.REBUILDING)] * 10, INTACT]
    for script, has_leader, is_done in (
        (rebuilding, True, True),
        (rebuilding, False, False),
        ([IDLE, with_damage(damage.WAITING)], True, False),
    ):
        [result] = await ScriptedChecker(script, has_leader=has_leader).scrub(timeout_s=3600)
        assert (result.done, result.damaged) == (is_done, not is_done)


def test_a_rebuild_needs_all_replicas() -> None:
    """A replica cannot rejoin while another one does not respond."""
    cluster_map = make_initial_map(count=3, shards=1)
    cluster_map.shards[0].leader.node_id = 1
    assert list_rebuildable_groups(dict.fromkeys((1, 2, 3), cluster_map)) == {1}
    assert not list_rebuildable_groups(dict.fromkeys((1, 2), cluster_map))


async def test_an_unfinished_pass_is_not_intact() -> None:
    """After the timeout, a node that has not completed the pass is not reported as intact."""
    results = await ScriptedChecker([IDLE], [IDLE, READING]).scrub(timeout_s=0.05)
    assert not any(each.done for each in results)
    assert "intact" not in format_report(results, [])


def test_the_report_names_what_is_lost() -> None:
    """Each reference has one line, whatever its subject, and the JSON has the documented fields."""
    body = {"index": 812, "ordinal": 0}
    common = {"bodies": [body], "parts": 1, "size_bytes": 2048}
    message = {"account_id": "o'brien", "internal_time_ms": 1_795_521_600_123, **common}
    references = [
        pb.LostReference(
            kind=pb.LOST_REFERENCE_KIND_MESSAGE,
            message=3,
            mailboxes=["INBOX", "Work/2026"],
            subject="Lunch\nn1: intact",
            **message,
        ),
        pb.LostReference(kind=pb.LOST_REFERENCE_KIND_EXPUNGED, message=4, **message | {"parts": 3}),
        pb.LostReference(kind=pb.LOST_REFERENCE_KIND_UPLOAD, account_id="bob", **common),
        pb.LostReference(kind=pb.LOST_REFERENCE_KIND_UNREFERENCED, **common),
    ]
    scrub = with_damage(damage.LOST_BODIES, missing_bodies=4, lost_bodies=4)
    results = [NodeScrubResult("n1", scrub, found=1, is_checked=True)]
    lost = [LostMail(1, 4, references), LostMail(2, 1, error="n1: it cannot be read")]
    assert format_report(results, lost).splitlines() == [
        "n1: damaged, last pass read 0 MiB, 1 errors so far, 1 found in this run",
        "  n1 has lost 4 message bodies of s1",
        "s1: 4 message bodies are lost",
        (
            "  o'brien: message M3, in INBOX and Work/2026, received 2026-11-24T12:00:00Z, "
            'subject "Lunch\\nn1: intact"'
        ),
        "  o'brien: expunged message M4, received 2026-11-24T12:00:00Z, 1 of 3 parts lost",
        "  bob: upload of 2048 bytes",
        "  body 812-0, which no account refers to",
        "s2: 1 message bodies are lost, and their messages were not listed: n1: it cannot be read",
        "A running backup service restores the bodies that its store has. Otherwise, run:",
        """  mailraft restore account 'o'"'"'brien' --keep-new --store STORE""",
    ]
    page = (ROOT / "docs/reference/json.md").read_text("utf-8")
    section = page.partition("## mailraft check repair\n")[2]
    documented = json.loads(section.partition("```json")[2].partition("```")[0])
    assert list_keys(report_to_json("DAMAGED", results, lost)) == list_keys(documented)


def test_the_report_counts_a_message_with_several_parts_once() -> None:
    """The number of bodies alone would overstate the loss."""
    parts = [{"index": index} for index in range(3)]
    large = pb.LostReference(kind=pb.LOST_REFERENCE_KIND_MESSAGE, message=1, bodies=parts, parts=3)
    assert "affects 1 messages" in format_report([], [LostMail(1, 3, [large])])


def list_keys(value: object) -> object:
    """Return the keys of a JSON value in order, using the first item of each list of objects."""
    if isinstance(value, dict):
        return [(key, list_keys(each)) for key, each in value.items()]
    return list_keys(value[0]) if isinstance(value, list) and value else None
