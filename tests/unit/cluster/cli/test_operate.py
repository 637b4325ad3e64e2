"""Tests of the operator commands against a fake cluster."""

from __future__ import annotations

import json
import tomllib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, Self
from unittest.mock import AsyncMock

import pytest
from google.protobuf.field_mask_pb2 import FieldMask
from typer.testing import CliRunner, Result

from mailraft.cluster.cli import app
from mailraft.cluster.cli.operate import rebalance
from mailraft.cluster.control.meta.settings import DEFAULTS
from mailraft.cluster.control.overview import build_overview
from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.errors import ExitCode
from mailraft.cluster.ops import operator
from mailraft.cluster.ops.status import ClusterStatus
from mailraft.v1 import admin_pb2, cluster_pb2, job_pb2
from mailraft.wire import errors
from mailraft.wire.credentials import Insecure
from observed_cluster import GIB, make_observation, with_silent_node

SERVER = ("--server", "127.0.0.1:1", "--insecure")
RUNNING, SUCCEEDED = job_pb2.JOB_STATE_RUNNING, job_pb2.JOB_STATE_SUCCEEDED


DRAIN = job_pb2.JobSpec(drain=job_pb2.DrainSpec(node_id=3))
REBALANCE = job_pb2.JobSpec(rebalance=job_pb2.RebalanceSpec())


def build_job(
    spec: job_pb2.JobSpec, number: int = 1, state: job_pb2.JobState.ValueType = RUNNING
) -> job_pb2.Job:
    """Return a job at step 1 of 3. If it is finished, it took two seconds."""
    result = job_pb2.Job(
        id=f"j{number}", spec=spec, state=state, created_time_ms=1_000, activity="moving replicas"
    )
    result.progress.steps_done, result.progress.steps_total = 1, 3
    if state != RUNNING:
        result.finished_time_ms = 3_000
    return result


class FakeCluster:
    """A fake admin client that records the changes requested of it."""

    def __init__(self) -> None:
        self.changed: list[tuple[str, Any]] = []
        self.observation = make_observation()
        self.all_jobs: list[job_pb2.Job] = []
        self.final_state = SUCCEEDED
        self.conflict = False

    def __call__(self, *_: object, **__: object) -> Self:
        return self

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        pass

    async def status(self) -> admin_pb2.GetClusterStatusResponse:
        return build_overview(self.observation)

    async def newest_map(self) -> cluster_pb2.ClusterMap:
        return self.observation.map

    async def add_node(self, node: cluster_pb2.Node, *, validate: bool = False) -> cluster_pb2.Node:
        self._record("add", node.name, validate=validate)
        result = cluster_pb2.Node()
        result.CopyFrom(node)
        result.id = 4
        if not validate and len(self.observation.map.nodes) < result.id:
            self.observation.map.nodes.append(result)
        return result

    async def drain(self, node: int, *, validate: bool = False) -> job_pb2.Job:
        if self.conflict:
            raise errors.JobConflictError("job j7 does the same")
        self._record("drain", node, validate=validate)
        return build_job(DRAIN)

    async def remove(self, node: int, *, validate: bool = False) -> cluster_pb2.Node:
        self._record("remove", node, validate=validate)
        decommission = job_pb2.DecommissionSpec(node_id=node)
        self.all_jobs.insert(0, build_job(job_pb2.JobSpec(decommission=decommission)))
        return cluster_pb2.Node(id=node)

    async def set_weight(self, node: int, milli: int, *, validate: bool) -> cluster_pb2.Node:
        self._record("weight", (node, milli), validate=validate)
        return cluster_pb2.Node(id=node, name=f"n{node}", weight_milli=milli)

    async def split(self, shard: int, *, validate: bool = False) -> job_pb2.Job:
        if self.conflict:
            raise errors.JobConflictError("the shard has another job")
        self._record("split", shard, validate=validate)
        spec = job_pb2.SplitSpec(shard=shard, split_slot=99, child_shard=9)
        return build_job(job_pb2.JobSpec(split=spec))

    async def list_dominant_accounts(self) -> list[admin_pb2.DominantAccount]:
        return [admin_pb2.DominantAccount(shard=1, account_id="archive", size_bytes=40 * GIB)]

    async def rebalance(
        self, *, concurrent: int = 0, validate: bool = False
    ) -> admin_pb2.RebalanceResponse:
        self._record("rebalance", concurrent, validate=validate)
        moves = [job_pb2.MoveSpec(shard=1, from_node_id=1, to_node_id=4)]
        return admin_pb2.RebalanceResponse(job=build_job(REBALANCE), moves=moves)

    async def settings(self) -> admin_pb2.Settings:
        result = admin_pb2.Settings()
        result.CopyFrom(DEFAULTS)
        result.etag = "s1"
        return result

    async def change_settings(
        self, new_settings: admin_pb2.Settings, fields: list[str], *, validate: bool = False
    ) -> admin_pb2.Settings:
        self._record(
            "settings", {each: getattr(new_settings, each) for each in fields}, validate=validate
        )
        result = await self.settings()
        FieldMask(paths=fields).MergeMessage(new_settings, result, replace_repeated_field=True)
        return result

    async def job(self, job_id: str) -> job_pb2.Job:
        return next(each for each in self.all_jobs if each.id == job_id)

    async def jobs(self, *, open_only: bool = False, parent: str = "") -> list[job_pb2.Job]:
        return [
            each
            for each in self.all_jobs
            if each.parent_job_id == parent and (not open_only or each.state == RUNNING)
        ]

    async def cancel(self, job_id: str) -> job_pb2.Job:
        self._record("cancel", job_id, validate=False)
        return await self.job(job_id)

    async def watch(self, job_id: str, *, deadline_s: float) -> AsyncIterator[job_pb2.Job]:
        assert deadline_s > 0
        for _ in range(2):  # A job can change without visible progress.
            yield build_job(DRAIN, int(job_id[1:]))
        yield build_job(DRAIN, int(job_id[1:]), self.final_state)

    def _record(self, operation: str, value: Any, *, validate: bool) -> None:
        if not validate:
            self.changed.append((operation, value))


@pytest.fixture
def fake(monkeypatch: pytest.MonkeyPatch) -> FakeCluster:
    """Return the fake cluster that every command connects to."""
    cluster = FakeCluster()
    # No server listens.
    monkeypatch.setattr("mailraft.cluster.cli.reachability.check", lambda *_: None)
    monkeypatch.setattr("mailraft.cluster.ops.operator.AdminClient", cluster)
    monkeypatch.setattr("mailraft.cluster.ops.status.AdminClient", cluster)
    return cluster


def run(*words: str) -> Result:
    """Run one command."""
    return CliRunner().invoke(app, [*words, *SERVER])


def run_for_lines(*words: str) -> list[str]:
    """Run a command that must succeed, and return the lines of its output."""
    result = run(*words)
    assert result.exit_code == ExitCode.OK, result.output
    return result.stdout.splitlines()


def test_a_repeated_split_reports_the_running_job(fake: FakeCluster) -> None:
    """Any other conflict remains an error."""
    fake.conflict = True
    spec = job_pb2.SplitSpec(shard=1, split_slot=99, child_shard=9)
    fake.all_jobs.append(build_job(job_pb2.JobSpec(split=spec), 7))
    assert run_for_lines("shard", "split", "s1")[0].endswith("is already running: job j7")
    assert run("shard", "split", "s2").exit_code != ExitCode.OK


def test_only_a_valid_weight_is_sent(fake: FakeCluster) -> None:
    """The weight is sent in thousandths."""
    for weight in ("0", "101", "nan"):
        assert "WEIGHT" in run("node", "set-weight", "n3", weight).output
    assert run_for_lines("node", "set-weight", "n3", "0.5") == ["n3 weight 1→0.5"]
    assert fake.changed == [("weight", (3, 500))]


def test_a_split_is_waited_for_on_request(fake: FakeCluster) -> None:
    """`shard split` returns at once without --wait, and starts no job with --dry-run."""
    assert "s1→s1+s9 at slot 99" in run_for_lines("shard", "split", "s1", "--dry-run")[0]
    assert not fake.changed
    assert run_for_lines("shard", "split", "s1") == ["s1→s1+s9 at slot 99 started: job j1"]
    assert run_for_lines("shard", "split", "s1", "--wait") == ["s1→s1+s9 at slot 99 in 2.0 s"]


@pytest.mark.usefixtures("fake")
def test_shard_list_names_a_dominant_account() -> None:
    """The account that a split cannot help follows the list."""
    assert " ".join(run_for_lines("shard", "list")[-1].split()) == "s1 archive it stores 40.0 GiB"


def test_a_drain_is_waited_for(fake: FakeCluster) -> None:
    """`node drain` waits for its job, printing progress on standard error and one result line."""
    result = run("node", "drain", "n3")
    assert result.stdout == "n3 leaders 0→0 in 2.0 s\n"
    assert result.stderr.splitlines()[0] == "drain n3: 1/3 moving replicas"
    assert result.stderr.count("1/3 moving replicas") == 1
    assert fake.changed == [("drain", 3)]


def test_a_running_drain_is_joined(fake: FakeCluster) -> None:
    """Repeating `node drain` attaches to the drain job that is already running."""
    fake.conflict, fake.all_jobs = True, [build_job(REBALANCE, 8), build_job(DRAIN, 7)]
    assert run_for_lines("node", "drain", "n3", "--no-wait") == ["n3 is draining: job j7"]
    fake.all_jobs = []
    result = run("node", "drain", "n3")
    assert (result.exit_code, result.stdout) == (ExitCode.FAILED, "")
    assert "(JOB_CONFLICT): list the running jobs: mailraft job list --open" in result.stderr


def test_a_job_that_does_not_succeed(fake: FakeCluster) -> None:
    """A cancelled job makes the command fail with a hint to `job show`."""
    fake.final_state = job_pb2.JOB_STATE_CANCELLED
    result = run("node", "drain", "n3")
    assert (result.exit_code, result.stdout) == (ExitCode.FAILED, "")
    last = result.stderr.splitlines()[-1]
    assert last.startswith("error: job j1 (drain n3) ended as cancelled")
    assert last.endswith("(JOB_CANCELLED): see: mailraft job show j1")


DRY = [
    ("node", "drain", "n3"),
    ("node", "add", "n4", "h4:7400", "--write-config", "n4"),
    ("node", "remove", "n3", "--force", "--yes"),
    ("rebalance", "start"),
    ("rebalance", "pause"),
    ("rebalance", "limit", "4"),
    ("settings", "set", "concurrent_moves=4"),
    ("job", "cancel", "j1"),
]


@pytest.mark.parametrize("words", DRY, ids=" ".join)
def test_a_dry_run_changes_nothing(
    fake: FakeCluster, words: tuple[str, ...], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With --dry-run, a command changes neither the cluster nor local files; without it, it
    does.
    """
    monkeypatch.chdir(tmp_path)
    fake.all_jobs = [build_job(REBALANCE)]
    result = run_for_lines(*words, "--dry-run")
    assert result[0].startswith(("dry run: ", "plan: "))
    assert fake.changed == []
    assert list(tmp_path.iterdir()) == []
    run_for_lines(*words)
    assert fake.changed


@pytest.mark.slow
def test_node_add_writes_a_usable_configuration(fake: FakeCluster, tmp_path: Path) -> None:
    """`node add` writes settings and a map that pass `config check`, and prints the next steps."""
    directory = tmp_path / "n4"
    result = run_for_lines("node", "add", "n4", "127.0.0.1:7404", "--write-config", str(directory))
    assert result[0] == "n4 is node 4 at 127.0.0.1:7404"
    assert any(f"mailraft node --config {directory / 'node.toml'}" in line for line in result)
    assert result[-1].endswith("mailraft rebalance start")
    values = tomllib.loads((directory / "node.toml").read_text())
    assert (values["node"], values["listen_address"]) == (4, "127.0.0.1:7404")
    assert "peer_address" not in values
    assert any("set peer_address" in line for line in result)
    [for_systemd] = [line for line in result if "for systemd" in line]
    assert 'data_dir = "/var/lib/mailraft/node-4"' in for_systemd
    assert "/etc/mailraft/node-4.toml" in for_systemd
    assert mapfile.load(directory / "map.json") == fake.observation.map
    checked = CliRunner().invoke(app, ["config", "check", str(directory / "node.toml")])
    assert checked.stdout.startswith("OK node n=4 listen 127.0.0.1:7404"), checked.stderr
    again = run("node", "add", "n4", "127.0.0.1:7404", "--write-config", str(directory))
    assert again.exit_code == ExitCode.USAGE
    assert "already exists" in again.stderr


def test_node_add_configures_a_peer_port(fake: FakeCluster, tmp_path: Path) -> None:
    """`--peer-port` sets peer_address, and an unusable one is rejected before the node is added."""
    add, write = ("node", "add", "n4", "[::1]:7404"), ("--write-config", str(tmp_path))
    for options, cause in (
        (("--peer-port", "7405"), "without --write-config"),
        ((*write, "--peer-port", "7404"), "already the node's gRPC port"),
    ):
        result = run(*add, *options)
        assert (result.exit_code, fake.changed) == (ExitCode.USAGE, [])
        assert cause in result.stderr
    run_for_lines(*add, *write, "--peer-port", "7405")
    assert tomllib.loads((tmp_path / "node.toml").read_text())["peer_address"] == "[::1]:7405"


@pytest.mark.parametrize("options", [(), ("--yes",), ("--force",)])
def test_a_node_is_not_removed_by_mistake(fake: FakeCluster, options: tuple[str, ...]) -> None:
    """`node remove` requires --force, and also --yes if there is no terminal."""
    result = run("node", "remove", "n3", *options)
    assert (result.exit_code, result.stdout) == (ExitCode.USAGE, "")
    assert "(NOT_CONFIRMED)" in result.stderr
    assert fake.changed == []
    assert run_for_lines("node", "remove", "n3", "--force", "--yes") == [
        "n3 replicas 2→0 in 2.0 s; the node was removed"
    ]


def test_rebalance_plan_shows_moves_and_skew(fake: FakeCluster) -> None:
    """`rebalance plan` shows the moves, their size and their effect on the skew."""
    result = run("rebalance", "plan", "-o", "json")
    planned = json.loads(result.stdout)
    assert planned["moves"] == [{"shard": 1, "from": 1, "to": 4}]
    assert planned["bytes"] == (3 << 30) // 6
    assert run_for_lines("rebalance", "plan")[0] == "plan: 1 moves, about 512.0 MiB, skew 1.00→1.00"
    assert fake.changed == []


def test_a_plan_counts_the_bytes_of_the_shards_that_move() -> None:
    """A plan sums the actual sizes of the copied shards, and ignores replicas that are only
    removed.
    """
    result = build_overview(make_observation())
    assert [each.size_bytes for each in result.shards] == [0, GIB // 2, GIB]
    moves = [job_pb2.MoveSpec(shard=2, from_node_id=1, to_node_id=4)]
    moves.append(job_pb2.MoveSpec(shard=1, from_node_id=1))
    assert rebalance._estimate_bytes(ClusterStatus(result), moves) == GIB


@pytest.mark.slow
def test_settings(fake: FakeCluster) -> None:
    """Durations in settings have units in input and text output, and are milliseconds in JSON."""
    assert run_for_lines("settings", "get", "replace_after") == ["10m"]
    result = run("settings", "get", "-o", "json")
    assert json.loads(result.stdout)["replace_after_ms"] == 600_000
    assert run_for_lines("settings", "set", "replace_after=90s", "concurrent_moves=4") == [
        "concurrent_moves 2→4, replace_after 10m→90s"
    ]
    assert fake.changed == [("settings", {"replace_after_ms": 90_000, "concurrent_moves": 4})]
    levels = ("default_consistency=local", "default_ack=each_zone", "allow_accepted=yes")
    assert run_for_lines("settings", "set", *levels) == [
        "default_consistency session→local, default_ack quorum→each_zone, allow_accepted no→yes"
    ]
    assert run_for_lines("settings", "set", "default_max_bytes=1536m") == [
        "default_max_bytes 0→1536M"
    ]


def test_settings_show_the_values_that_apply(fake: FakeCluster) -> None:
    """A stored 0 is shown as what it means, and `settings set` accepts what is shown."""
    values = dict(line.split()[:2] for line in run_for_lines("settings", "get") if line)
    assert values["undelete_window"] == "7d"
    assert values["trash_expunge_after"] == "never"
    run_for_lines("settings", "set", "replace_after=Never", "split_bytes=default")
    assert fake.changed == [("settings", {"replace_after_ms": 0, "split_bytes": 0})]


@pytest.mark.parametrize(
    ("change", "expected_text"),
    [
        ("replace_after=30", "expected a duration with a unit"),
        ("replace_after=", "expected a duration with a unit"),
        ("concurrent_moves=-1", "expected a number"),
        ("concurrent_moves", "expected a number"),
        ("default_ack=most", "expected one of accepted, quorum, replicas, each_zone, all"),
        ("allow_accepted=1", "expected yes or no"),
        ("default_max_bytes=much", "expected a size"),
        ("undelete_window=never", "expected a duration with a unit"),
        ("nothing=1", "unknown setting 'nothing'"),
    ],
)
def test_a_bad_setting(fake: FakeCluster, change: str, expected_text: str) -> None:
    """One invalid setting makes `settings set` fail without applying the valid ones."""
    result = run("settings", "set", "concurrent_moves=1", change)
    assert result.exit_code == ExitCode.USAGE
    assert expected_text in result.stderr
    assert fake.changed == []


@pytest.mark.slow
def test_cluster_health_determines_the_exit_status(fake: FakeCluster) -> None:
    """All health commands use the same exit statuses, each for the object that it reports on."""
    checks = [("cluster", "status"), ("check", "health"), ("alarm", "list"), ("shard", "show", "1")]
    for words in (*checks, ("node", "status", "n3")):
        assert run(*words).exit_code == ExitCode.OK
    fake.observation = with_silent_node(make_observation(), 3)
    for words in checks:
        assert run(*words).exit_code == ExitCode.FAILED
    assert run("node", "status", "n3").exit_code == ExitCode.UNAVAILABLE
    assert run("node", "status", "n2").exit_code == ExitCode.OK
    fake.observation = with_silent_node(make_observation(), 1)
    for words in (("cluster", "status"), ("check", "health"), ("shard", "show", "1")):
        assert run(*words).exit_code == ExitCode.UNAVAILABLE


@pytest.mark.parametrize(
    "words",
    [("node", "status", "n9"), ("shard", "show", "9"), ("shard", "move", "1", "--from", "9")],
)
def test_an_unknown_node_or_shard(fake: FakeCluster, words: tuple[str, ...]) -> None:
    """An unknown node or shard exits with status 4."""
    result = run(*words)
    assert (result.exit_code, result.stdout) == (ExitCode.NOT_FOUND, "")
    assert "(NOT_FOUND)" in result.stderr
    assert fake.changed == []


@pytest.mark.slow
@pytest.mark.usefixtures("fake")
def test_a_shard_argument_accepts_names_and_numbers() -> None:
    """A shard can be given by its name in tables (s1, meta) or by its number."""
    for name in ("s1", "1"):
        assert run_for_lines("shard", "show", name)[0].startswith("s1 ok leader=n1 term=1 ")
    assert run_for_lines("shard", "show", "meta")[0].startswith("meta ok leader=n1 ")
    for name in ("s", "x1", "-1", "1" * 10, "s\N{ARABIC-INDIC DIGIT ONE}"):
        assert run("shard", "show", name).exit_code == ExitCode.USAGE


@pytest.mark.slow
def test_tables_fit_a_terminal(fake: FakeCluster) -> None:
    """Tables fit into 80 columns, even when the cluster has alarms."""
    fake.observation = with_silent_node(make_observation(), 3)
    fake.all_jobs = [build_job(REBALANCE), build_job(DRAIN, 2)]
    for words in (
        ("cluster", "status"),
        ("node", "list"),
        ("shard", "list"),
        ("shard", "show", "1"),
        ("job", "list"),
        ("alarm", "list"),
        ("settings", "get"),
    ):
        for line in run(*words).stdout.splitlines():
            assert len(line) <= 80, line


def test_node_config_cannot_be_combined_with_a_subcommand() -> None:
    """`mailraft node --config` is a usage error if a subcommand follows."""
    result = run("node", "--config", "node.toml", "list")
    assert result.exit_code == ExitCode.USAGE


def test_leader_zones_are_set_as_a_list(fake: FakeCluster) -> None:
    """An unknown zone causes a warning, `none` clears the list, and an empty name is an error."""
    fake.observation.map.nodes[0].zone = "a"
    result = run("settings", "set", "leader_zones=a, x")
    assert result.stdout == "leader_zones none→a,x\n"
    assert "names x, where there is no node" in result.stderr
    result = run("settings", "set", "leader_zones=a", "-o", "json")
    assert json.loads(result.stdout)["leader_zones"] == ["a"]
    assert not result.stderr
    assert run("settings", "set", "leader_zones=none").exit_code == ExitCode.OK
    assert fake.changed[-1] == ("settings", {"leader_zones": []})
    assert run("settings", "get", "leader_zones").stdout == "none\n"
    assert run("settings", "set", "leader_zones=a,,b").exit_code == ExitCode.USAGE


async def test_a_watch_reports_each_version_of_a_job_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """A poll that finds the job unchanged yields nothing."""
    monkeypatch.setattr(operator, "RETRY_DELAY_S", 0)
    running = job_pb2.Job(version=1, state=job_pb2.JOB_STATE_RUNNING)
    finished = job_pb2.Job(version=2, state=job_pb2.JOB_STATE_SUCCEEDED)
    client = operator.AdminClient("", Insecure())
    monkeypatch.setattr(client, "job", AsyncMock(side_effect=[running, running, finished]))
    assert [each async for each in client.watch("j1", deadline_s=60)] == [running, finished]
