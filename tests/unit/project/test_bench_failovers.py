"""Tests of the timeouts, the limits and the published rows of the failover benchmark."""

import shutil

import pytest
from bench import failover, figures
from bench.compare import report
from bench.compare.failovers import SERIES
from bench.compare.results import ComparisonScale, Results
from bench.compare.rows import FAILOVER_ROWS, MAILRAFT
from bench.publish import pages
from bench.publish.tables import CONDITIONS_LABEL

from mailraft.node.consensus.settings import RaftSettings
from mailraft.wire import election_timeout

TITLES = {row.name: row.title for row in FAILOVER_ROWS}


def describe_wait(series):
    """Return the range from which mailraft draws its election timeout in a series."""
    settings = RaftSettings()
    if series.election_timeout_ms:
        settings = settings.scale_timeouts(series.election_timeout_ms / election_timeout.MIN_MS)
    if not series.freeze:
        return f"{settings.leader_lost_min_s:g} to {settings.leader_lost_max_s:g} s"
    shortest_s = settings.election_timeout_min_s + settings.silence_grace_s
    longest_s = settings.election_timeout_max_s + settings.silence_grace_s
    return f"{shortest_s:g} to {longest_s:g} s"


@pytest.mark.parametrize("series", SERIES, ids=lambda series: series.name)
def test_each_row_names_its_real_timeouts(series):
    """A row says that the timeouts are equal only if both systems have the same range."""
    ours = describe_wait(series)
    for row, timeout_ms in series.etcd_timeouts_ms.items():
        theirs = f"{timeout_ms / 1000:g} to {2 * timeout_ms / 1000:g} s"
        if row.endswith("-equal"):
            assert ours == theirs
            assert TITLES[row].endswith(f"equal timeouts ({ours})")
        else:
            assert TITLES[row].endswith(f"default timeouts ({ours}; etcd {theirs})")


@pytest.mark.parametrize("name", failover.LIMITS)
def test_a_figure_above_its_limit_is_reported(name):
    """A figure at its limit passes, and a higher one is named."""
    samples = {row: {MAILRAFT: [limit]} for row, limit in failover.LIMITS.items()}
    assert not failover.list_exceeded_limits(samples)
    samples[name][MAILRAFT].append(failover.LIMITS[name] + 1)
    [sentence] = failover.list_exceeded_limits(samples)
    assert sentence.startswith(TITLES[name])


def test_the_pages_show_the_pauses(monkeypatch, tmp_path):
    """The manual has each pause with its timeouts, and the README those with the default ones."""
    shutil.copytree(figures.RESULTS, tmp_path, dirs_exist_ok=True)
    monkeypatch.setattr(figures, "RESULTS", tmp_path)
    monkeypatch.setenv(figures.DIRECTORY_VARIABLE, str(tmp_path))
    pauses = [row for series in SERIES for row in series.etcd_timeouts_ms]
    samples = {row: {MAILRAFT: [0.5], "etcd": [0.25]} for row in pauses}
    samples |= {series.terms_row: {MAILRAFT: [1]} for series in SERIES}
    report.publish("failovers", Results(ComparisonScale(), samples=samples))
    path = tmp_path / "compare-failovers.md"
    path.write_text(f"{path.read_text()}\n{CONDITIONS_LABEL}: abc\n")
    readme, manual = pages.render_pages().values()
    assert len(pauses) == 4
    assert "for 0.50 s after a leader was killed, and for 0.50 s after it was frozen" in readme
    for row in pauses:
        assert f"| {TITLES[row]}, s | 0.50 | 0.25 |" in manual
