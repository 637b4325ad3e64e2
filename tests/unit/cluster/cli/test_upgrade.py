"""Tests of `mailraft upgrade` and `mailraft downgrade` against a fake cluster."""

from __future__ import annotations

import json
from typing import Self

import pytest
from typer.testing import CliRunner, Result

from mailraft.cluster.cli import app
from mailraft.cluster.control.overview import build_overview
from mailraft.cluster.control.upgrades import choose_level
from mailraft.cluster.errors import ExitCode
from mailraft.v1 import admin_pb2
from mailraft.wire import errors, feature_levels
from observed_cluster import make_observation, with_silent_node

SERVER = ("--server", "127.0.0.1:1", "--insecure")


class FakeCluster:
    """A fake admin client for a cluster at feature level 8, which uses the real upgrade rules."""

    def __init__(self, *levels: int) -> None:
        self.observation = make_observation()
        self.set_levels(*levels)
        self.observation.map.feature_level = 8
        self.led_by_old = False

    def set_levels(self, *levels: int) -> None:
        for number, level in enumerate(levels, 1):
            version = feature_levels.get_first_release(level)
            self.observation.reports[number].feature_level = level
            self.observation.reports[number].version = version
            self.observation.map.nodes[number - 1].version = version

    def __call__(self, *_: object, **__: object) -> Self:
        return self

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        pass

    async def status(self) -> admin_pb2.GetClusterStatusResponse:
        result = build_overview(self.observation)
        if self.led_by_old:
            result.ClearField("feature_level")
            for node in result.nodes:
                node.ClearField("feature_level")
        return result

    async def finalize(self, feature_level: int = 0, *, validate: bool = False) -> int:
        if self.led_by_old:
            raise errors.UnimplementedError("FinalizeUpgrade is not there yet")
        level = choose_level(self.observation, feature_level)
        if not validate:
            self.observation.map.feature_level = level
        return level


@pytest.fixture
def fake(monkeypatch: pytest.MonkeyPatch) -> FakeCluster:
    """Return the fake cluster that every command connects to. Node n3 is not upgraded yet."""
    cluster = FakeCluster(10, 10, 8)
    monkeypatch.setattr(feature_levels, "LEVEL", 10)
    monkeypatch.setattr(feature_levels, "CLOSED_LEVEL", 9)
    # No server listens.
    monkeypatch.setattr("mailraft.cluster.cli.reachability.check", lambda *_: None)
    monkeypatch.setattr("mailraft.cluster.ops.operator.AdminClient", cluster)
    monkeypatch.setattr("mailraft.cluster.ops.status.AdminClient", cluster)
    return cluster


def run(*words: str) -> Result:
    """Run one command."""
    return CliRunner().invoke(app, [*words, *SERVER])


def first_line(*words: str) -> str:
    """Run a command that must succeed, and return the first line of its output."""
    result = run(*words)
    assert result.exit_code == ExitCode.OK, result.output
    return result.stdout.splitlines()[0]


def test_finishing_an_upgrade(fake: FakeCluster) -> None:
    """`upgrade status` names the next step, and finalize succeeds only once all nodes are
    upgraded.
    """
    before = "feature_level=8 versions: 1.1.0 on 2, 1.0.0 on 1; next: upgrade n3 to 1.1.0 or newer"
    assert first_line("upgrade", "status") == before
    result = run("upgrade", "finalize", "--yes")
    assert result.exit_code == ExitCode.FAILED
    assert "too old: n3 (1.0.0, level 8) (FEATURE_NOT_ENABLED)" in result.stderr
    fake.set_levels(10, 10, 10)
    assert first_line("upgrade", "status").endswith(
        "next: mailraft upgrade finalize: enables feature level 10"
    )
    assert first_line("upgrade", "finalize", "--dry-run") == "dry run: feature level 8→10"
    assert fake.observation.map.feature_level == 8
    result = run("upgrade", "finalize")
    assert (result.exit_code, fake.observation.map.feature_level) == (ExitCode.USAGE, 8)
    assert "add --yes" in result.stderr
    assert first_line("upgrade", "finalize", "--yes") == "feature level 8→10"
    assert first_line("upgrade", "finalize") == "feature level 10→10"
    assert first_line("upgrade", "status").endswith("; nothing to do")


@pytest.mark.parametrize("level", [8, 9])
def test_development_version_has_nothing_to_finalize(fake, monkeypatch, level) -> None:
    """Neither the empty level nor the open one is offered, so a downgrade remains possible."""
    monkeypatch.delenv(feature_levels.OPEN_LEVEL_VARIABLE)
    fake.set_levels(9, 9, 9)
    fake.observation.map.feature_level = level
    result = run("upgrade", "status")
    assert "; nothing to do" in result.stdout
    assert not result.stderr
    assert first_line("upgrade", "finalize", "--yes") == f"feature level {level}→{level}"
    oldest = {8: "1.0.0", 9: "1.1.0.dev0"}[level]
    assert f"to {oldest} or newer" in first_line("downgrade", "validate")


def test_status_warns_of_an_open_level(fake: FakeCluster, monkeypatch) -> None:
    """A cluster keeps the open level without the variable, and the status says what that means."""
    monkeypatch.delenv(feature_levels.OPEN_LEVEL_VARIABLE)
    fake.set_levels(10, 10, 10)
    fake.observation.map.feature_level = 10
    assert "feature level 10 is still in development" in run("upgrade", "status").stderr
    assert first_line("upgrade", "finalize") == "feature level 10→10"


def test_a_leader_that_is_too_old_is_reported(fake: FakeCluster) -> None:
    """If the meta leader predates feature levels, both status and finalize say so."""
    fake.led_by_old = True
    assert "next: upgrade the other nodes" in first_line("upgrade", "status")
    result = run("upgrade", "finalize", "--yes")
    assert result.exit_code == ExitCode.FAILED
    assert "runs a version without feature levels" in result.stderr


@pytest.mark.parametrize("option", ["--yes", "--dry-run"])
def test_finalize_fails_if_an_old_node_leads(fake: FakeCluster, monkeypatch, option) -> None:
    """An old meta leader sees nothing to raise, but the command names the old nodes."""

    async def keep_level(*_: object, **__: object) -> int:
        return 8

    monkeypatch.setattr(fake, "finalize", keep_level)
    fake.set_levels(10, 8, 8)
    result = run("upgrade", "finalize", option)
    assert result.exit_code == ExitCode.FAILED
    assert "too old: n2 (1.0.0, level 8), n3 (1.0.0, level 8)" in result.stderr
    fake.set_levels(8, 8, 8)
    assert first_line("upgrade", "finalize", option).endswith("feature level 8→8")


def test_mixed_versions_are_an_unfinished_upgrade(fake: FakeCluster) -> None:
    """Nodes on different versions count as an unfinished upgrade, even at the same feature
    level.
    """
    fake.set_levels(10, 10, 10)
    fake.observation.map.nodes[2].version = "1.0.1"
    assert first_line("upgrade", "status").endswith("next: upgrade all nodes to the same version")


def test_an_unreachable_node_blocks_finalize(fake: FakeCluster) -> None:
    """An unreachable node is the next thing to fix, because its feature level must be checked."""
    fake.set_levels(10, 10, 10)
    fake.observation = with_silent_node(fake.observation, 3)
    assert "next: n3 is unreachable" in first_line("upgrade", "status")


def test_a_downgrade_is_possible_until_finalize(fake: FakeCluster) -> None:
    """A downgrade is possible only before finalize, and only while every shard has all its
    replicas.
    """
    assert first_line("downgrade", "validate") == (
        "possible, one node at a time, to 1.0.0 or newer: feature level 8"
    )
    healthy, fake.observation = fake.observation, with_silent_node(fake.observation, 2)
    result = run("downgrade", "validate")
    assert result.exit_code == ExitCode.FAILED
    assert "not possible: n2 is unreachable; 3 shards have too few live replicas" in result.stdout
    fake.observation = healthy
    healthy.map.feature_level = 10
    result = run("downgrade", "validate", "-o", "json")
    assert result.exit_code == ExitCode.FAILED
    [reason] = json.loads(result.stdout)["reasons"]
    assert "no version before 1.1.0 supports it" in reason
