"""Tests that the slow log names the right reason, by slowing down one stage at a time."""

from __future__ import annotations

import asyncio
import json
import logging
import time
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import structlog
from typer.testing import CliRunner

from mailraft.client import AsyncClient
from mailraft.cluster.cli import app
from mailraft.cluster.process import logs
from mailraft.cluster.process.log_level import LogLevel
from mailraft.v1 import delivery_pb2
from mailraft.wire.server import call_stats, slow_log
from mailraft.wire.server.call_stats import ServedCall
from mailraft.wire.server.slow_log import LINES_PER_S_MAX, SlowLog
from three_nodes import ThreeNodes, wait_until
from virtual_time import in_virtual_time

SLOW_S = 0.8  # A disk counts as hung after 1 s, and a busy machine adds less than the rest.
THRESHOLD_MS = 150


@pytest.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[ThreeNodes]:
    """Start three nodes with a leader and a slow-call threshold of THRESHOLD_MS."""
    async with ThreeNodes(tmp_path, slow_call_ms=THRESHOLD_MS) as cluster:
        await wait_until(lambda: cluster.leader != 0)
        yield cluster


async def collect_reasons(
    nodes: ThreeNodes, caplog: pytest.LogCaptureFixture, slow_down: Callable[[], None]
) -> list[str]:
    """Slow down a stage, deliver a message, and return the reasons in its slow log lines."""
    async with AsyncClient(nodes.map.nodes[nodes.leader - 1].address, insecure=True) as mail:
        await mail.create_account("alice")
        await nodes.settle()
        caplog.clear()
        slow_down()
        await mail.deliver(b"Subject: slow\r\n\r\n", to=["alice"])
    records = [each for each in caplog.records if each.name == "mailraft.slow"]
    return [each.reason for each in records if each.method == "MessageService/DeliverMessages"]  # type: ignore[attr-defined]  # extra


def add_delay(function: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a function so that it sleeps for SLOW_S before it runs."""

    def delayed(*arguments: Any) -> Any:
        time.sleep(SLOW_S)
        return function(*arguments)

    return delayed


def slow_down_disks(nodes: ThreeNodes, numbers: list[int], monkeypatch: pytest.MonkeyPatch) -> None:
    """Slow down every flush on the given nodes, without blocking the event loop."""
    for number in numbers:
        store = nodes.store(number)
        monkeypatch.setattr(store, "flush", add_delay(store.flush))


@pytest.mark.slow
async def test_slow_flush_is_reported(
    nodes: ThreeNodes, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If all disks are slow, including the leader's, the reason is "flush"."""
    result = await collect_reasons(
        nodes, caplog, lambda: slow_down_disks(nodes, [1, 2, 3], monkeypatch)
    )
    assert result == ["flush"]


@pytest.mark.slow
async def test_slow_replication_is_reported(
    nodes: ThreeNodes, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If only the followers' disks are slow, the reason is "replication"."""
    others = [number for number in (1, 2, 3) if number != nodes.leader]
    result = await collect_reasons(
        nodes, caplog, lambda: slow_down_disks(nodes, others, monkeypatch)
    )
    assert result == ["replication"]


@pytest.mark.slow
async def test_slow_apply_is_reported(
    nodes: ThreeNodes, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the leader's state machine is slow, the reason is "apply"."""
    (replica,) = nodes.running[nodes.leader].replicas()
    machine = replica.machine
    result = await collect_reasons(
        nodes, caplog, lambda: monkeypatch.setattr(machine, "apply", add_delay(machine.apply))
    )
    assert result == ["apply"]


@pytest.mark.slow
async def test_event_loop_stall_is_reported(
    nodes: ThreeNodes, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If other work blocks the event loop while a write is replicated, the reason is "stall"."""
    (replica,) = nodes.running[nodes.leader].replicas()
    propose_all = replica.propose_all

    async def hold_loop(proposals: list[Any], deadline_s: float) -> Any:
        # Background tasks also write, perhaps before the delivery has arrived, but never a body.
        if any(each.bodies for each in proposals):
            monkeypatch.setattr(replica, "propose_all", propose_all)
            asyncio.get_running_loop().call_soon(time.sleep, SLOW_S)
        return await propose_all(proposals, deadline_s=deadline_s)

    result = await collect_reasons(
        nodes, caplog, lambda: monkeypatch.setattr(replica, "propose_all", hold_loop)
    )
    assert result[:1] == [slow_log.STALL]  # Lines for retries may follow.


def report_call(slow_calls: SlowLog, took_s: float, **waits: float) -> None:
    """Report a finished delivery with the given duration and waits to a slow log."""
    delivery = delivery_pb2.Delivery(request_id=b"\x01\x02")
    request = delivery_pb2.DeliverMessagesRequest(deliveries=[delivery])
    slow_calls.on_call_end(
        ServedCall("S/M", request=request, level="quorum", duration_s=took_s, waits=waits)
    )


def test_the_reason_is_the_longest_wait() -> None:
    """The reason is the longest wait, or the default reason if most of the time was not
    measured.
    """

    def reason(took_s: float, **waits: float) -> str:
        return SlowLog(1, "handler").find_reason(ServedCall("S/M", duration_s=took_s, waits=waits))

    assert reason(1.0, queue=0.6, flush=0.3) == "queue"
    assert reason(1.0, level=0.7, flush=0.2) == "level"
    assert reason(1.0, queue=0.2, flush=0.2) == "handler"
    assert reason(1.0) == "handler"


@in_virtual_time
async def test_lines_are_rate_limited(caplog: pytest.LogCaptureFixture) -> None:
    """Slow calls beyond the line rate are only counted, and fast calls are never logged."""
    result = SlowLog(100, "handler")
    report_call(result, 0.05)
    report_call(SlowLog(0, "handler"), 50.0)
    assert not caplog.records
    for _ in range(LINES_PER_S_MAX + 3):
        report_call(result, 1.0)
    assert len(caplog.records) == LINES_PER_S_MAX
    await asyncio.sleep(1)
    report_call(result, 1.0)
    assert caplog.records[-1].untold == 3  # type: ignore[attr-defined]  # extra


@pytest.fixture
def log_file(tmp_path: Path) -> Iterator[Path]:
    """Send the log output of this process to a file, in the production format."""
    root, before = logging.getLogger(), logging.getLogger().handlers[:]
    level = root.level
    path = tmp_path / "n1.log"
    with path.open("w", encoding="utf-8", buffering=1) as stream:
        logs.configure(
            LogLevel.WARNING,
            "json",
            levels={"node": LogLevel.DEBUG},
            stream=stream,
            context={"node": 1},
        )
        yield path
    root.handlers[:] = before
    root.setLevel(level)
    logging.getLogger("mailraft.node").setLevel(logging.NOTSET)
    structlog.reset_defaults()
    structlog.contextvars.clear_contextvars()


def run_slow_log(*arguments: str) -> str:
    """Run `mailraft slow-log` and return its output."""
    result = CliRunner().invoke(app, ["slow-log", *arguments])
    assert result.exit_code == 0, result.output
    return result.stdout


def test_command_extracts_slow_calls(log_file: Path) -> None:
    """`mailraft slow-log` lists slow calls oldest first, and skips other and truncated log
    lines.
    """
    logging.getLogger("mailraft.node.server").info("nothing slow")
    report_call(SlowLog(100, "handler"), 0.2, flush=0.15)
    report_call(SlowLog(100, "handler"), 2.0, queue=1.5)
    with log_file.open("a", encoding="utf-8") as file:
        file.write('{"event": "slow call", "method": "S/M"}\n{"event": "slow call", "met')
    lines = run_slow_log(str(log_file)).splitlines()
    assert lines[0] == "slow_calls=2 flush=1 queue=1"
    assert lines[2].split()[1:] == ["n1", "S/M", "quorum", "200", "flush", "flush=150", "-", "0102"]
    (only,) = json.loads(run_slow_log(str(log_file), "--reason", "queue", "-o", "json"))
    assert (only["took_ms"], only["waits_ms"], only["asked"]) == (
        2000.0,
        {"queue": 1500.0},
        "quorum",
    )
    assert json.loads(run_slow_log(str(log_file), "--at-least-ms", "3000", "-o", "json")) == []


def test_missing_log_file_is_reported(tmp_path: Path) -> None:
    """`mailraft slow-log` reports a missing log file as a usage error."""
    result = CliRunner().invoke(app, ["slow-log", str(tmp_path / "none.log")])
    assert result.exit_code == 2
    assert result.stderr.startswith("error: cannot read ")


def test_log_lines_identify_the_current_call(log_file: Path) -> None:
    """Every log line within a call has the call's IDs, and each component's log level applies."""

    async def serve() -> None:
        request = delivery_pb2.Delivery(request_id=b"\x0a")
        call_stats._current.set(ServedCall("S/M", request=request, trace_id="ab"))
        logging.getLogger("mailraft.node.replica.shard").debug("of a call")
        logging.getLogger("mailraft.router.aio.nodes").info("too low")
        structlog.get_logger("mailraft.node.other").debug("structured", shard=3)

    asyncio.run(serve())
    logging.getLogger("mailraft.router.aio.nodes").warning("of none")
    result = [json.loads(line) for line in log_file.read_text("utf-8").splitlines()]
    assert [line["event"] for line in result] == ["of a call", "structured", "of none"]
    assert (result[0]["method"], result[0]["request_id"], result[0]["trace_id"]) == (
        "S/M",
        "0a",
        "ab",
    )
    assert (result[1]["shard"], result[1]["request_id"]) == (3, "0a")
    assert "method" not in result[2]
