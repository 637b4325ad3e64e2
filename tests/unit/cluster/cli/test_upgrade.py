"""Tests of `mailraft upgrade` and `mailraft downgrade` against a fake cluster."""

from __future__ import annotations

import json
from typing import Self

import pytest
from typer.testing import CliRunner, Result

from mailraft.cluster.cli import app
from mailraft.cluster.control.overview import overview
from mailraft.cluster.control.upgrades import level_to_enable
from mailraft.cluster.errors import ExitCode
from mailraft.v1 import admin_pb2
from mailraft.wire import errors
from seen_cluster import seen, silent

SERVER = ("--server", "127.0.0.1:1", "--insecure")


class FakeCluster:
    """A fake admin client for a cluster at feature level 3, which uses the real upgrade rules."""

    def __init__(self, *levels: int) -> None:
        self.seen = seen()
        self.bring(*levels)
        self.seen.map.feature_level = 3
        self.led_by_old = False

    def bring(self, *levels: int) -> None:
        for number, level in enumerate(levels, 1):
            version = f"0.{level + 1}.0"
            self.seen.reports[number].feature_level = level
            self.seen.reports[number].version = version
            self.seen.map.nodes[number - 1].version = version

    def __call__(self, *_: object, **__: object) -> Self:
        return self

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        pass

    async def status(self) -> admin_pb2.GetClusterStatusResponse:
        told = overview(self.seen)
        if self.led_by_old:
            told.ClearField("feature_level")
            for node in told.nodes:
                node.ClearField("feature_level")
        return told

    async def finalize(self, feature_level: int = 0, *, validate: bool = False) -> int:
        if self.led_by_old:
            raise errors.UnimplementedError("FinalizeUpgrade is not there yet")
        level = level_to_enable(self.seen, feature_level)
        if not validate:
            self.seen.map.feature_level = level
        return level


@pytest.fixture
def fake(monkeypatch: pytest.MonkeyPatch) -> FakeCluster:
    """Return the fake cluster that every command connects to. Node n3 is not upgraded yet."""
    made = FakeCluster(4, 4, 3)
    monkeypatch.setattr("mailraft.cluster.cli.reach.check", lambda *_: None)  # No server listens.
    monkeypatch.setattr("mailraft.cluster.ops.operator.Operator", made)
    monkeypatch.setattr("mailraft.cluster.ops.status.Operator", made)
    return made


def run(*words: str) -> Result:
    """Run one command."""
    return CliRunner().invoke(app, [*words, *SERVER])


def first_line(*words: str) -> str:
    """Run a command that must succeed, and return the first line of its output."""
    told = run(*words)
    assert told.exit_code == ExitCode.OK, told.output
    return told.stdout.splitlines()[0]


def test_finishing_an_upgrade(fake: FakeCluster) -> None:
    """`upgrade status` names the next step, and finalize succeeds only once all nodes are
    upgraded.
    """
    before = "feature_level=3 versions: 0.5.0 on 2, 0.4.0 on 1; next: upgrade n3 to 0.5.0 or newer"
    assert first_line("upgrade", "status") == before
    told = run("upgrade", "finalize", "--yes")
    assert told.exit_code == ExitCode.FAILED
    assert "too old: n3 (0.4.0, level 3) (FEATURE_NOT_ENABLED)" in told.stderr
    fake.bring(4, 4, 4)
    assert first_line("upgrade", "status").endswith(
        "next: mailraft upgrade finalize: enables feature level 4"
    )
    assert first_line("upgrade", "finalize", "--dry-run") == "dry run: feature level 3→4"
    assert fake.seen.map.feature_level == 3
    told = run("upgrade", "finalize")
    assert (told.exit_code, fake.seen.map.feature_level) == (ExitCode.USAGE, 3)
    assert "add --yes" in told.stderr
    assert first_line("upgrade", "finalize", "--yes") == "feature level 3→4"
    assert first_line("upgrade", "finalize") == "feature level 4→4"
    assert first_line("upgrade", "status").endswith("; nothing to do")


def test_a_leader_that_is_too_old_is_reported(fake: FakeCluster) -> None:
    """If the meta leader predates feature levels, both status and finalize say so."""
    fake.led_by_old = True
    assert "next: upgrade the other nodes" in first_line("upgrade", "status")
    told = run("upgrade", "finalize", "--yes")
    assert told.exit_code == ExitCode.FAILED
    assert "runs a version without feature levels" in told.stderr


def test_mixed_versions_are_an_unfinished_upgrade(fake: FakeCluster) -> None:
    """Nodes on different versions count as an unfinished upgrade, even at the same feature
    level.
    """
    fake.bring(4, 4, 4)
    fake.seen.map.nodes[2].version = "0.5.1"
    assert first_line("upgrade", "status").endswith("next: upgrade all nodes to the same version")


def test_an_unreachable_node_blocks_finalize(fake: FakeCluster) -> None:
    """An unreachable node is the next thing to fix, because its feature level must be checked."""
    fake.bring(4, 4, 4)
    fake.seen = silent(fake.seen, 3)
    assert "next: n3 is unreachable" in first_line("upgrade", "status")


def test_a_downgrade_is_possible_until_finalize(fake: FakeCluster) -> None:
    """A downgrade is possible only before finalize, and only while every shard has all its
    replicas.
    """
    assert first_line("downgrade", "validate") == (
        "possible, one node at a time, to 0.4.0 or newer: feature level 3"
    )
    well, fake.seen = fake.seen, silent(fake.seen, 2)
    told = run("downgrade", "validate")
    assert told.exit_code == ExitCode.FAILED
    assert "not possible: n2 is unreachable; 3 shards have too few live replicas" in told.stdout
    fake.seen = well
    well.map.feature_level = 4
    told = run("downgrade", "validate", "-o", "json")
    assert told.exit_code == ExitCode.FAILED
    [reason] = json.loads(told.stdout)["reasons"]
    assert "no version before 0.5.0 supports it" in reason
