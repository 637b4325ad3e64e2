"""Tests that `mailraft config check` finds startup problems without starting a process."""

import codecs
import datetime as dt
import json
import os
import socket
from collections.abc import Callable
from pathlib import Path

import pytest
from pydantic import SecretStr
from typer.testing import CliRunner, Result

from mailraft.cluster.cli import app
from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.control.topology.maps import FILE_NAME
from mailraft.cluster.errors import ExitCode
from mailraft.cluster.ops.certs import authority
from mailraft.cluster.process import preflight, settings
from mailraft.cluster.process.settings import RouterSettings
from mailraft.v1 import cluster_pb2


@pytest.fixture(autouse=True)
def _no_settings_from_outside(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.startswith("MAILRAFT_")]:
        monkeypatch.delenv(name)


@pytest.fixture
def node(tmp_path: Path) -> Path:
    """Return the configuration file of node 3, with the map and certificates that it needs."""
    nodes = [
        cluster_pb2.Node(id=id_, name=f"n{id_}", address=f"127.0.0.1:740{id_}", weight_milli=1000)
        for id_ in (1, 2, 3)
    ]
    mapfile.save(tmp_path / "map.json", mapfile.make(nodes, 2))
    authority.ensure(tmp_path / "certs", authority.names_of([1, 3]))
    return _write_settings(tmp_path / "node.toml")


NODE = {
    "node": 3,
    "data_dir": "data",
    "listen_address": "127.0.0.1:7403",
    "map_file": "map.json",
    "certs_folder": "certs",
}


def _write_settings(path: Path, **changes: str | int | bool) -> Path:
    settings.dump(path, {**NODE, **changes})  # type: ignore[dict-item]  # inferred as object
    return path


def _check(path: Path, *options: str) -> Result:
    return CliRunner().invoke(app, ["config", "check", str(path), *options])


def test_good_settings(node: Path) -> None:
    """Valid settings produce one line and exit status 0, and no file is created."""
    before = sorted(node.parent.rglob("*"))
    result = _check(node)
    assert (result.exit_code, result.stderr) == (ExitCode.OK, "")
    assert result.stdout == f"OK node n=3 listen 127.0.0.1:7403 data {node.parent / 'data'}\n"
    assert sorted(node.parent.rglob("*")) == before


def test_router_settings_are_recognized(node: Path) -> None:
    """Settings without a node number or data directory are a router's, unless --kind says
    otherwise.
    """
    path = node.with_name("router.toml")
    path.write_text('listen_address = "127.0.0.1:0"\nmap_file = "map.json"\ninsecure = true\n')
    result = _check(path)
    assert result.stdout == f"OK router listen 127.0.0.1:0 map {node.parent / 'map.json'}\n"
    result = _check(path, "--kind", "node")
    assert result.exit_code == ExitCode.USAGE
    assert "bad setting data_dir" in result.stderr


def _damage(file: str) -> Callable[[Path], object]:
    return lambda directory: (directory / file).write_text("damaged")


def _swap_certificates(directory: Path) -> None:
    for suffix in ("pem", "key"):
        (directory / f"certs/node-1.{suffix}").replace(directory / f"certs/node-3.{suffix}")


def _another_authority(directory: Path) -> None:
    authority.ensure(directory / "others", [])
    (directory / "others/ca.pem").replace(directory / "certs/ca.pem")


def _replace_data_directory_with_file(directory: Path) -> None:
    (directory / "data").write_text("")


def _do_nothing(_: Path) -> None:
    pass


@pytest.mark.parametrize(
    ("changes", "damage", "setting", "expected_text"),
    [
        ({"listen_address": "7403"}, _do_nothing, "listen_address", "must be HOST:PORT"),
        (
            {"listen_address": "127.0.0.1:x"},
            _do_nothing,
            "listen_address",
            "the port must be a number",
        ),
        (
            {"listen_address": "192.0.2.7:1"},
            _do_nothing,
            "listen_address",
            "not an address of this",
        ),
        (
            {"metrics_address": "192.0.2.7:1"},
            _do_nothing,
            "metrics_address",
            "not an address of this",
        ),
        (
            {"metrics_address": "127.0.0.1:7403"},
            _do_nothing,
            "metrics_address",
            "same as listen_address",
        ),
        (
            {"insecure": True, "listen_address": "192.0.2.7:1"},
            _do_nothing,
            "insecure",
            "allowed only if listen_address is a loopback address",
        ),
        ({"node": 4}, _do_nothing, "node", "has no node 4"),
        ({"map_file": "no.json"}, _do_nothing, "map_file", "cannot read the cluster map"),
        ({}, _damage("map.json"), "map_file", "is not valid"),
        ({"node": 2}, _do_nothing, "certs_folder", "node-2.pem does not exist"),
        ({"certs_folder": "no"}, _do_nothing, "certs_folder", "ca.pem does not exist"),
        ({}, _damage("certs/node-3.key"), "certs_folder", "is not a private key"),
        ({}, _damage("certs/node-3.pem"), "certs_folder", "is not a certificate"),
        ({}, _swap_certificates, "certs_folder", "is the certificate of node-1, but peers expect"),
        ({}, _another_authority, "certs_folder", "was not signed by"),
        ({}, _replace_data_directory_with_file, "data_dir", "is not a directory"),
        ({"data_dir": "map.json/data"}, _do_nothing, "data_dir", "is not a directory"),
        ({"audit_file": "map.json/audit.jsonl"}, _do_nothing, "audit_file", "is not a directory"),
        ({"log_key_file": "absent.key"}, _do_nothing, "log_key_file", "No such file"),
    ],
)
def test_an_error_names_its_setting(
    node: Path,
    changes: dict[str, str | int | bool],
    damage: Callable[[Path], object],
    setting: str,
    expected_text: str,
) -> None:
    """Each problem produces one error line that names the setting, and exit status 2."""
    _write_settings(node, **changes)
    damage(node.parent)
    result = _check(node)
    assert result.exit_code == ExitCode.USAGE, result.output
    assert result.stdout == ""
    assert result.stderr.startswith(f"error: bad setting {setting}")
    assert expected_text in result.stderr
    assert result.stderr.count("\n") == 1


@pytest.mark.parametrize("days", [-2, authority.CERTIFICATE_DAYS + 1])
def test_a_certificate_outside_its_validity_period(
    node: Path, days: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A certificate that is expired or not yet valid is reported."""

    class Clock(dt.datetime):
        @classmethod
        def now(cls, tz: dt.tzinfo | None = None) -> dt.datetime:  # type: ignore[override]
            return dt.datetime.now(tz) + dt.timedelta(days=days)

    class Module:
        datetime, UTC = Clock, dt.UTC

    monkeypatch.setattr(preflight.certificates, "dt", Module)
    result = _check(node)
    assert result.exit_code == ExitCode.USAGE
    assert "bad setting certs_folder" in result.stderr
    assert "is not currently valid" in result.stderr


def test_a_certificate_that_callers_do_not_accept(
    node: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A server certificate is rejected if it lacks the name that clients verify
    (wire.credentials).
    """
    monkeypatch.setattr(authority, "DEFAULT_HOSTS", ("localhost",))
    (node.parent / "certs/node-3.pem").unlink()
    authority.ensure(node.parent / "certs", authority.names_of([3]))
    assert "does not include the name 'mailraft'" in _check(node).stderr


def test_an_unwritable_data_directory(node: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A data directory that cannot be created or written is reported."""
    monkeypatch.setattr(os, "access", lambda path, _: path != node.parent)
    result = _check(node)
    assert result.exit_code == ExitCode.USAGE
    assert f"bad setting data_dir: {node.parent} is not writable" in result.stderr


def test_an_unreadable_key(node: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A key file that this user cannot read is reported in one line."""

    def deny(directory: Path, name: str) -> None:
        raise PermissionError(13, "Permission denied", str(directory / f"{name}.key"))

    monkeypatch.setattr(authority, "check", deny)
    result = _check(node)
    assert result.exit_code == ExitCode.USAGE
    assert "bad setting certs_folder: cannot read" in result.stderr
    assert "node-3.key: Permission denied" in result.stderr


def test_show_prints_values_and_their_sources(node: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """--show prints the effective value and the source of each setting."""
    monkeypatch.setenv("MAILRAFT_LOG_LEVEL", "debug")
    monkeypatch.setenv("mailraft_stop_grace_s", "7")
    result = _check(node, "--show")
    assert result.exit_code == ExitCode.OK
    lines = [line.split(maxsplit=2) for line in result.stdout.splitlines()]
    assert ["SETTING", "FROM", "VALUE"] in lines
    assert ["node", "file", "3"] in lines
    assert ["map_file", "file", str(node.parent / "map.json")] in lines
    assert ["log_level", "environment", "debug"] in lines
    assert ["stop_grace_s", "environment", "7.0"] in lines
    assert ["log_format", "default", "auto"] in lines
    assert ["insecure", "default", "false"] in lines
    result = _check(node, "--show", "-o", "json")
    document = json.loads(result.stdout)
    assert document["status"] == "OK"
    assert document["settings"]["log_level"] == {"value": "debug", "from": "environment"}


def test_no_secret_is_printed(node: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """--show prints only the paths of keys, and would mask a secret setting."""
    key = (node.parent / "certs/node-3.key").read_text().splitlines()[1]
    assert key not in _check(node, "--show").output

    class SettingsWithSecret(RouterSettings):
        token: SecretStr = SecretStr("hush")

    monkeypatch.setenv("MAILRAFT_TOKEN", "hush-hush")
    path = node.with_name("router.toml")
    path.write_text('listen_address = "127.0.0.1:0"\nmap_file = "map.json"\ninsecure = true\n')
    values = settings.list_effective(settings.load(SettingsWithSecret, path), path)
    assert ("token", "environment") in [(each.name, each.origin) for each in values]
    assert "hush" not in repr(values)


def test_probable_mistakes_are_notes(node: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Settings that are probably mistakes but allow a start produce notes and exit status 0."""
    monkeypatch.setenv("MAILRAFT_LISTEN_ADRESS", "127.0.0.1:1")
    monkeypatch.setenv("MAILRAFT_SERVER", "127.0.0.1:7400")
    result = _check(_write_settings(node, listen_address="127.0.0.1:7409"))
    assert result.exit_code == ExitCode.OK
    assert result.stderr.splitlines() == [
        (
            "note: the environment variable MAILRAFT_LISTEN_ADRESS is not a setting of this "
            "process and is ignored"
        ),
        (
            "note: listen_address has port 7409, but the cluster map lists this node at "
            "127.0.0.1:7403"
        ),
    ]


def test_the_saved_copy_of_the_map_takes_precedence(node: Path) -> None:
    """The check uses a node's saved map, because a node that was added later is only listed
    there.
    """
    newer = mapfile.load(node.with_name("map.json"))
    newer.nodes.add(id=7, name="n7", address="127.0.0.1:7407", weight_milli=1000)
    newer.epoch += 1
    authority.ensure(node.parent / "certs", authority.names_of([7]))
    _write_settings(node, node=7, listen_address="127.0.0.1:7407")
    assert "bad setting node: the cluster map has no node 7" in _check(node).stderr
    (node.parent / "data").mkdir()
    mapfile.save(node.parent / "data" / FILE_NAME, newer)
    assert _check(node).stdout.startswith("OK node n=7 ")
    newer.cluster_id = "another"
    mapfile.save(node.parent / "data" / FILE_NAME, newer)
    assert "bad setting data_dir" in _check(node).stderr


def test_a_map_is_created_once(tmp_path: Path) -> None:
    """`config map` places replicas on separate hosts and never overwrites an existing file."""
    path = tmp_path / "map.json"
    nodes = [f"--node={id_}=10.0.0.{1 + id_ // 3}:740{id_}@z" for id_ in (1, 2, 3, 4)]
    arguments = ["config", "map", str(path), *nodes, "--shards", "16"]
    result = CliRunner().invoke(app, [*arguments, "-o", "json"])
    cluster_map = mapfile.load(path)
    assert json.loads(result.stdout) == {
        "cluster_id": cluster_map.cluster_id,
        "nodes": 4,
        "shards": 16,
    }
    assert [(each.id, each.host, each.zone) for each in cluster_map.nodes] == [
        (1, "10.0.0.1", "z"),
        (2, "10.0.0.1", "z"),
        (3, "10.0.0.2", "z"),
        (4, "10.0.0.2", "z"),
    ]
    for shard in cluster_map.shards:
        assert len({replica.node_id > 2 for replica in shard.replicas}) == 2
    before = path.read_bytes()
    result = CliRunner().invoke(app, arguments)
    assert result.exit_code == ExitCode.USAGE
    assert "already exists" in result.stderr
    assert path.read_bytes() == before


@pytest.mark.parametrize("bad", ["1", "x=h:1", "0=h:1", "1=h", "1=h:1@z --node 1=h:2"])
def test_a_map_of_bad_nodes(tmp_path: Path, bad: str) -> None:
    """An invalid --node option produces one error line and no map file."""
    path = tmp_path / "map.json"
    nodes = [part for each in bad.split(" --node ") for part in ("--node", each)]
    result = CliRunner().invoke(app, ["config", "map", str(path), *nodes])
    assert result.exit_code == ExitCode.USAGE
    assert result.stderr.count("\n") == 1
    assert not path.exists()


def test_a_running_process_does_not_fail_the_check(node: Path) -> None:
    """Settings can be checked before a restart, while their port is still in use."""
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen(1)
        _write_settings(node, listen_address=f"127.0.0.1:{taken.getsockname()[1]}")
        assert _check(node).exit_code == ExitCode.OK


@pytest.mark.parametrize("file", ["node.toml", "map.json"])
def test_a_byte_order_mark(node: Path, file: str) -> None:
    """Files with a byte-order mark and CRLF line endings are accepted."""
    path = node.with_name(file)
    path.write_bytes(codecs.BOM_UTF8 + path.read_bytes().replace(b"\n", b"\r\n"))
    result = _check(node)
    assert result.exit_code == ExitCode.OK, result.output


@pytest.mark.parametrize("file", ["node.toml", "map.json"])
@pytest.mark.parametrize(
    ("encoding", "expected_text"), [("utf-16", "is UTF-16"), ("latin-1", "is not UTF-8 (line 1)")]
)
def test_another_encoding(node: Path, file: str, encoding: str, expected_text: str) -> None:
    """A file that is not UTF-8 is rejected with an error about its encoding."""
    path = node.with_name(file)
    path.write_text("# Müller\n" + path.read_text("utf-8"), encoding)
    result = _check(node)
    assert result.exit_code == ExitCode.USAGE
    assert f"{path} {expected_text}" in result.stderr


@pytest.mark.parametrize("level", ["WARNING", "Warning", "warning"])
def test_log_levels_are_case_insensitive(node: Path, level: str) -> None:
    """Log level names are accepted in any case."""
    assert (
        settings.load(settings.NodeSettings, _write_settings(node, log_level=level)).log_level
        == "warning"
    )


def test_a_misspelt_setting(node: Path) -> None:
    """A misspelled setting is reported with a suggestion, rather than the correct one as
    missing.
    """
    node.write_text(node.read_text("utf-8").replace("listen_address", "lisen_adress"), "utf-8")
    result = _check(node)
    assert "bad setting lisen_adress" in result.stderr
    assert "unknown setting: did you mean listen_address?" in result.stderr
