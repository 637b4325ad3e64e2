"""Tests the benchmark of sustained deliveries and the pages that publish its result."""

from __future__ import annotations

import shutil
from unittest import mock

import pytest
from bench import figures
from bench.compare import message_source, sustained
from bench.compare.deferred import DeferredWork
from bench.compare.dovecot import DovecotServer
from bench.compare.dovecot_plugins import IndexedDovecot, ReplicatedDovecot
from bench.compare.interface import Fill
from bench.compare.mail_protocols import LmtpConnection, ProtocolClient
from bench.compare.results import Results, TimedRun
from bench.harness import WorkloadResult, run_units
from bench.publish import pages
from bench.publish.tables import CONDITIONS_LABEL


def build_run(deferred_s: float) -> TimedRun:
    """Return a run that has delivered 60,000 messages in a minute."""
    done = WorkloadResult(60_000, 60.0, p50_ms=1.0, p99_ms=2.0, client_cpu_s=1.0, failed=0)
    return TimedRun(done, 1.0, None, DeferredWork(deferred_s))


@pytest.mark.parametrize(
    ("arguments", "measurements", "is_published"),
    [
        ("", 7, True),
        ("--against tree --only all", 9, True),
        ("--against tree", 4, False),
        ("--rows lmtp32", 4, False),
        ("--quick", 7, False),
    ],
)
def test_only_a_full_run_is_published(arguments, measurements, is_published):
    """A published result has all systems, each measured for a minute with 1,500 accounts."""
    options = sustained.parse_arguments(arguments.split())
    assert len(options.measurements) == measurements
    assert options.is_published == is_published
    if is_published:
        assert options.scale.slice_s >= 60
        assert options.scale.accounts >= 1_500


async def test_deliveries_reach_every_account(monkeypatch):
    """The LMTP client spreads its messages over all accounts of a run."""
    connection = mock.AsyncMock()
    monkeypatch.setattr(message_source, "load", lambda: [b"a"])
    monkeypatch.setattr(LmtpConnection, "open", mock.AsyncMock(return_value=connection))
    client = ProtocolClient()
    await client.open({"lmtp": 0}, Fill(accounts=200))
    await run_units(client.workloads["lmtp32"], 200)
    assert len({each.args[1][0] for each in connection.send.call_args_list}) == 200


def test_messages_without_a_sender_are_left_out(monkeypatch):
    """A message that may have nothing to index would make a complete index look incomplete."""
    messages = [b"From: ann@example.org\r\n\r\n", b"Content-Type: image/png\r\n\r\nFrom: nobody"]
    monkeypatch.setattr(message_source, "load", lambda: messages)
    assert message_source.load_indexable() == messages[:1]


def test_ratios_include_deferred_work():
    """A system that works for another minute has half the rate. An unfinished round is ignored."""
    slices = {"lmtp32": {"mailraft": [build_run(0), build_run(9)], "dovecot": [build_run(60)]}}
    assert sustained.list_ratios(slices) == [
        ("LMTP, 32 connections: mailraft", "Dovecot", "2.00 (2.00 to 2.00)")
    ]


async def test_missing_mail_fails_the_verification(monkeypatch, tmp_path):
    """The store, the replica and the index must each have every acknowledged message."""
    monkeypatch.chdir(tmp_path)

    async def read_inboxes(server, _accounts):
        return [{"messages": "4" if server.hostname == "replica" else "5"}]

    monkeypatch.setattr(DovecotServer, "read_inboxes", read_inboxes)
    await DovecotServer().verify(1, 5)
    with pytest.raises(RuntimeError, match="only 5 of 6"):
        await DovecotServer().verify(1, 6)
    with pytest.raises(RuntimeError, match="replica"):
        await ReplicatedDovecot(1).verify(1, 5)
    with pytest.raises(RuntimeError, match="index of Dovecot has only 0 of 5"):
        await IndexedDovecot().verify(1, 5)


def test_only_this_result_is_published_as_sustained(monkeypatch, tmp_path):
    """The pages render with and without a result, and never show the other checkout."""
    shutil.copytree(figures.RESULTS, tmp_path, dirs_exist_ok=True)
    monkeypatch.setattr(figures, "RESULTS", tmp_path)
    monkeypatch.setenv(figures.DIRECTORY_VARIABLE, str(tmp_path))
    path = tmp_path / "sustained.md"
    path.unlink(missing_ok=True)
    assert not any("Sustained deliveries" in each for each in pages.render_pages().values())
    slices = {
        workload: {name: [build_run(20)] for name in names}
        for workload, names in sustained.SYSTEMS.items()
    }
    sustained.publish(Results(sustained.FULL_SCALE, slices=slices))
    assert "other tree" not in path.read_text()
    path.write_text(f"{path.read_text()}\n{CONDITIONS_LABEL}: abc\n")
    readme, manual = pages.render_pages().values()
    assert "|\n| Sustained deliveries over LMTP | 750/s |" in readme
    assert "1,500 accounts during 60 s" in manual
    assert "| deliver, 128 tasks: mailraft, indexing on demand | 750 |" in manual
