"""No command of the gateway grows faster than n log n or blocks the event loop.

`make bench NAME=imap-growth` runs the same check with larger sizes.
"""

from __future__ import annotations

from unittest import mock

import pytest
from bench.imap import growth
from bench.imap.growth import Comparison, Measurement
from bench.imap.probe import Usage
from bench.imap.workloads import WorkloadSession

from mailraft.gateway.imap.grammar import parser


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("dimension", growth.DIMENSIONS)
async def test_commands_grow_linearly_and_yield(dimension: str) -> None:
    """At ten times the size, CPU time, memory and stalls stay within their limits."""
    size = growth.DIMENSIONS[dimension].quick_size
    async with growth.growth_check() as check:
        suspects = {each.name for each in await check.compare(dimension, size) if each.violations()}
        # Even CPU time varies on a loaded machine, so a violation counts only if it repeats.
        again = await check.compare(dimension, size) if suspects else []
    assert [text for each in again if each.name in suspects for text in each.violations()] == []


def test_every_command_is_measured() -> None:
    """A new command fails this test until a workload contains it."""
    connection = mock.Mock(**{"run_command.return_value": b"[UIDVALIDITY 1]"})
    session = WorkloadSession("alice", connection, "", "", mock.Mock())
    with mock.patch("bench.imap.workloads.RawImapClient", return_value=connection):
        names = [
            step.name for each in growth.DIMENSIONS.values() for step in each.workload(session, 100)
        ]
    for command in (*parser._COMMANDS_WITHOUT_ARGUMENTS, *parser._PARSERS):
        assert any(f"{name} ".startswith(f"{command} ") for name in names), command


@pytest.mark.parametrize(
    ("large", "violation"),
    [
        (Usage(0.15, 20, 0.04), ""),
        (Usage(1.0, 20, 0.04), "CPU time"),
        (Usage(0.15, 200, 0.04), "memory"),
        (Usage(0.15, 20, 0.15), "stalls"),
    ],
)
def test_the_limits_separate_linear_from_quadratic(large: Usage, violation: str) -> None:
    """A hundredfold growth and a long stall are reported, and n log n growth is not."""
    small = Measurement(Usage(0.01, 2, 0.01), 0)
    found = Comparison("SORT", "messages", 10, small, Measurement(large, 0)).violations()
    assert [violation in each for each in found] == ([True] if violation else [])
