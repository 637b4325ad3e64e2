"""Tests the installer on a simulated host. `make hosts` tests it under a real systemd."""

from __future__ import annotations

import ast
import itertools
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from flushes import record_flushes
from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.setup import installer
from mailraft.cluster.setup.installer.archive import Bundle
from mailraft.cluster.setup.installer.errors import InstallError, QuorumError, RefusedError
from mailraft.cluster.setup.installer.files import CERTBOT_HOOK
from mailraft.cluster.setup.installer.paths import MAP_FILE, TLS_CERTIFICATE, TLS_KEY
from mailraft.v1 import cluster_pb2
from simulated_host import (
    FILES,
    GATEWAY,
    GATEWAY_CONFIG,
    NODE,
    NODE_CONFIG,
    POSTCONF,
    Interruption,
    SimulatedHost,
    install,
    make_bundle,
)

KEY = "/etc/mailraft/certs/node-1.key"
NO_POSTFIX: dict[str, Any] = {"postfix_main": {}}
UPGRADE: dict[str, Any] = {"version": "2.0", "program_id": "program-2", "serial": 2}
needs_postconf = pytest.mark.skipif(not POSTCONF.exists(), reason="Postfix is not installed")


def _bundle(directory: Path, files: dict[str, str | None] | None = None, **fields: Any) -> Bundle:
    return make_bundle(directory, files, **NO_POSTFIX, **fields)


@pytest.fixture
def host(tmp_path: Path) -> SimulatedHost:
    """Return a host on which the first bundle is installed."""
    created = SimulatedHost(tmp_path / "host")
    install(created, _bundle(tmp_path))
    assert created.restarts == [NODE.unit, GATEWAY.unit]
    return created


def test_each_program_keeps_its_bill_of_materials(host: SimulatedHost, tmp_path: Path) -> None:
    """An upgrade installs the new document, and keeps that of the previous program."""
    install(host, _bundle(tmp_path, **UPGRADE))
    assert b"program-1" in host.read("/opt/mailraft-1.0/sbom.cdx.json")
    assert b"program-2" in host.read("/opt/mailraft/sbom.cdx.json")


def test_a_repeated_run_changes_nothing(host: SimulatedHost, tmp_path: Path) -> None:
    """The same bundle causes no change and no restart."""
    before = host.list_files()
    assert install(host, _bundle(tmp_path)).changes == []
    assert (host.list_files(), host.restarts) == (before, [])


@needs_postconf
def test_a_dry_run_lists_the_changes_and_makes_none(tmp_path: Path) -> None:
    """A dry run leaves the host untouched, and predicts the changes of an upgrade exactly."""
    host = SimulatedHost(tmp_path / "host")
    assert install(host, make_bundle(tmp_path), dry_run=True).changes
    assert (host.path("/").exists(), host.packages, host.users) == (False, set(), set())

    install(host, make_bundle(tmp_path))
    bundle = make_bundle(tmp_path, {KEY: "new\n"}, domains=("example.org", "b.example"), **UPGRADE)
    before = host.list_files()
    predicted = install(host, bundle, dry_run=True).changes
    assert (host.list_files(), host.restarts) == (before, [])
    assert install(host, bundle).changes == predicted


@pytest.mark.parametrize(
    ("path", "restarted"),
    [
        (GATEWAY_CONFIG, [GATEWAY.unit]),
        ("/etc/mailraft/node-1.env", [NODE.unit]),
        ("/etc/systemd/system/mailraft-node@.service", [NODE.unit]),
        (KEY, []),
    ],
)
def test_only_affected_services_restart(
    host: SimulatedHost, tmp_path: Path, path: str, restarted: list[str]
) -> None:
    """A changed file restarts the services that read it at startup, and no others."""
    install(host, _bundle(tmp_path, {path: "changed\n"}))
    assert (host.read(path), host.restarts) == (b"changed\n", restarted)


@pytest.mark.parametrize(("version", "directory"), [("2.0", "2.0"), ("1.0", "1.0-program-2")])
def test_an_upgrade_runs_the_new_program(
    host: SimulatedHost, tmp_path: Path, version: str, directory: str
) -> None:
    """Another version or another build gets its own directory, and all services run it."""
    install(host, _bundle(tmp_path, version=version, program_id="program-2"))
    programs = {program for program, _ in host.running.values()}
    assert programs == {f"/opt/mailraft-{directory}/bin/python3"}
    assert host.read("/opt/mailraft-1.0/.bundle") == b"program-1"


def test_a_service_that_still_runs_the_old_program_is_an_error(
    host: SimulatedHost, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An upgrade fails if a unit starts another program, instead of silently doing nothing."""
    monkeypatch.setattr(host, "link", lambda *_: None)
    with pytest.raises(InstallError, match=r"does not run the program in /opt/mailraft-2\.0"):
        install(host, _bundle(tmp_path, **UPGRADE))


def test_a_failed_restart_ends_the_upgrade(host: SimulatedHost, tmp_path: Path) -> None:
    """If the node exits after its restart, the gateway keeps running the old release."""
    host.crashing.add(NODE.unit)
    with pytest.raises(InstallError, match=r"node@1\.service has exited"):
        install(host, _bundle(tmp_path, **UPGRADE))
    assert host.running[GATEWAY.unit][0].startswith("/opt/mailraft-1.0/")


def test_a_node_is_restarted_only_with_a_quorum(host: SimulatedHost, tmp_path: Path) -> None:
    """The node keeps running while a shard depends on it, unless the check is skipped."""
    host.quorum_obstacle = "shard 1 would lose its majority"
    bundle = _bundle(tmp_path, **UPGRADE)
    with pytest.raises(QuorumError, match="shard 1 would lose its majority"):
        install(host, bundle)
    assert host.restarts == []
    install(host, bundle, skip_quorum_check=True)
    assert host.restarts == [NODE.unit, GATEWAY.unit]


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"cluster_id": "cluster-2"}, "belongs to the cluster cluster-1"),
        ({"host": "mail2"}, "this host is mail1"),
        ({"address": "10.0.0.2"}, "does not have its address 10.0.0.2"),
        ({"serial": 0}, "older than the installed one"),
        ({"built_for": "cpython-313 riscv64"}, "built for cpython-313 riscv64"),
        ({"services": (GATEWAY,)}, "is running, but is not in the bundle"),
        ({"tls_certificate": "/a.pem", "tls_key": "/a.key"}, "/a.key does not exist"),
    ],
)
def test_a_wrong_bundle_is_refused(
    host: SimulatedHost, tmp_path: Path, fields: dict[str, Any], message: str
) -> None:
    """A bundle that does not fit the host changes nothing, even with --on-conflict=replace."""
    before = host.list_files()
    with pytest.raises(RefusedError, match=message):
        install(host, _bundle(tmp_path, {KEY: "other\n"}, **fields), on_conflict="replace")
    assert (host.list_files(), host.restarts) == (before, [])


def test_a_host_of_another_cluster_is_recognized_by_its_map(tmp_path: Path) -> None:
    """A host that was set up by hand refuses the bundle of another cluster."""
    host = SimulatedHost(tmp_path / "host")
    host.write("/etc/mailraft/map.json", b'{"cluster_id": "by-hand"}', 0o640)
    with pytest.raises(RefusedError, match="belongs to the cluster by-hand"):
        install(host, _bundle(tmp_path))


def test_a_node_never_leaves_its_data_behind(host: SimulatedHost, tmp_path: Path) -> None:
    """A bundle with another data directory is refused until the data has been moved there."""
    host.path(NODE_CONFIG).write_text("data_dir = '/srv/mail'\n")
    host.write("/srv/mail/CURRENT", b"", 0o600)
    bundle = _bundle(tmp_path, {NODE_CONFIG: "data_dir = '/var/lib/mailraft/node-1'\n"})
    with pytest.raises(RefusedError, match="has its data in /srv/mail"):
        install(host, bundle, on_conflict="replace")
    host.path("/srv/mail").replace(host.path("/var/lib/mailraft/node-1"))
    install(host, bundle, on_conflict="replace")
    assert host.restarts == [NODE.unit]


def test_an_empty_host_does_not_form_a_second_cluster(tmp_path: Path) -> None:
    """A map from before the replicas moved to the other hosts is accepted only with the data."""
    nodes = [
        cluster_pb2.Node(
            id=number,
            name=f"n{number}",
            address=f"10.0.0.{number}:7400",
            state=cluster_pb2.NODE_STATE_ACTIVE,
            weight_milli=1000,
        )
        for number in (1, 2, 3)
    ]

    def install_map(host: SimulatedHost, cluster_map: cluster_pb2.ClusterMap) -> None:
        install(host, _bundle(tmp_path, {MAP_FILE: mapfile.format_map(cluster_map)}))

    for count in (1, 2, 3):
        install_map(SimulatedHost(tmp_path / str(count)), mapfile.make(nodes[:count], 2))
    grown, host = mapfile.make(nodes[:1], 2), SimulatedHost(tmp_path / "host")
    grown.nodes.extend(nodes[1:])
    with pytest.raises(RefusedError, match="this host has no data"):
        install_map(host, grown)
    host.write("/var/lib/mailraft/node-1/map.json", b"", 0o600)
    install_map(host, grown)


def test_local_edits_are_kept_and_merged(host: SimulatedHost, tmp_path: Path) -> None:
    """An edit survives the same bundle and later ones, and the report mentions it."""
    edited = FILES[GATEWAY_CONFIG] + "[ldap]\n"
    host.path(GATEWAY_CONFIG).write_text(edited)
    assert install(host, _bundle(tmp_path)).notes == [
        f"{GATEWAY_CONFIG} has local edits, which are kept"
    ]
    for server in ("'b'", "'c'"):
        rendered = FILES[GATEWAY_CONFIG].replace("'a'", server)
        install(host, _bundle(tmp_path, {GATEWAY_CONFIG: rendered}))
        assert host.running[GATEWAY.unit][1] == edited.replace("'a'", server).encode()


@pytest.mark.parametrize("path", [NODE_CONFIG, KEY, "/etc/mailraft/ldap.secret"])
def test_a_conflict_needs_a_decision(host: SimulatedHost, tmp_path: Path, path: str) -> None:
    """A conflict changes nothing and shows no secret. Replacing the file saves a copy."""
    host.path(path).write_text("mine\n")
    bundle, before = _bundle(tmp_path, {path: "theirs\n"}, **UPGRADE), host.list_files()
    with pytest.raises(RefusedError, match=f"{path} has local edits that conflict") as raised:
        install(host, bundle)
    assert ("theirs" in raised.value.message) == (path == NODE_CONFIG)
    assert host.list_files() == before

    install(host, bundle, on_conflict="replace")
    assert host.read(path) == b"theirs\n"
    copies = [text for name, text in host.list_files().items() if "/replaced/" in name]
    assert copies == [b"mine\n"]


def test_only_a_link_to_a_regular_file_is_followed(host: SimulatedHost) -> None:
    """Writing through a link keeps the link, but never replaces a special file behind it."""
    host.path("/regular").touch()
    os.mkfifo(host.path("/special"))
    for name in ("regular", "special"):
        host.link(f"/{name}-link", name)
        host.write(f"/{name}-link", b"new", 0o600)
    assert (host.read("/regular"), host.path("/special").is_fifo()) == (b"new", True)


def test_a_kept_conflict_does_not_return(host: SimulatedHost, tmp_path: Path) -> None:
    """After --on-conflict=keep, the same bundle installs without that option."""
    host.path(NODE_CONFIG).write_text("mine\n")
    bundle = _bundle(tmp_path, {NODE_CONFIG: "theirs\n"})
    install(host, bundle, on_conflict="keep")
    install(host, bundle)
    assert host.read(NODE_CONFIG) == b"mine\n"


def test_invalid_settings_are_rolled_back(host: SimulatedHost, tmp_path: Path) -> None:
    """Settings that fail the check leave the files, the link and the services as they were."""
    bundle = _bundle(tmp_path, {GATEWAY_CONFIG: "invalid\n", KEY: None}, **UPGRADE)
    with pytest.raises(RefusedError, match=r"gateway\.toml is not valid"):
        install(host, bundle)
    assert {path: host.path(path).read_text() for path in FILES} == FILES
    assert (host.path("/opt/mailraft").readlink().name, host.restarts) == ("mailraft-1.0", [])
    assert install(host, _bundle(tmp_path)).changes == []


def test_what_leaves_the_bundle_is_removed(host: SimulatedHost, tmp_path: Path) -> None:
    """An obsolete service is stopped, and an obsolete file is removed unless it was edited."""
    host.path(GATEWAY_CONFIG).write_text("mine\n")
    install(host, _bundle(tmp_path, {KEY: None, GATEWAY_CONFIG: None}, services=(NODE,)))
    assert (host.read(KEY), host.read(GATEWAY_CONFIG)) == (None, b"mine\n")
    assert list(host.running) == [NODE.unit]


def test_the_tls_certificate_is_copied(host: SimulatedHost, tmp_path: Path) -> None:
    """Each run copies the current certificate and key, and certbot gets a hook that does so too."""
    certificate, key = "/etc/letsencrypt/live/m/fullchain.pem", "/etc/letsencrypt/live/m/key.pem"
    bundle = _bundle(tmp_path, tls_certificate=certificate, tls_key=key)
    for content in (b"first", b"renewed"):
        host.write(certificate, content, 0o600)
        host.write(key, content, 0o600)
        install(host, bundle)
        assert (host.read(TLS_KEY), host.restarts) == (content, [])
    assert key in host.path(CERTBOT_HOOK).read_text()


def test_a_locally_renewed_tls_certificate_is_kept(host: SimulatedHost, tmp_path: Path) -> None:
    """Unchanged sources do not replace a renewed copy, unless one of its files is deleted."""
    bundle = _bundle(tmp_path, tls_certificate="/a.pem", tls_key="/a.key")
    for path in ("/a.pem", "/a.key"):
        host.write(path, b"old", 0o600)
    install(host, bundle)
    host.write(TLS_CERTIFICATE, b"renewed", 0o640)
    assert "local edits" in install(host, bundle).notes[0]
    assert host.read(TLS_CERTIFICATE) == b"renewed"
    host.path(TLS_KEY).unlink()
    install(host, bundle)
    assert (host.read(TLS_CERTIFICATE), host.read(TLS_KEY)) == (b"old", b"old")


@pytest.mark.parametrize(
    "name", ["certs/node-1.key", "tls/privkey.pem", "cold-keys", "ldap.secret"]
)
def test_keys_and_passwords_are_not_copied(host: SimulatedHost, tmp_path: Path, name: str) -> None:
    """A secret exists in one file on the host, and the installer's state has only its digest."""
    path = f"/etc/mailraft/{name}"
    install(host, _bundle(tmp_path, {path: "a secret value\n"}))
    assert [each for each, text in host.list_files().items() if b"a secret value" in text] == [path]


def test_installed_files_survive_a_power_failure(tmp_path: Path) -> None:
    """A key is flushed before it gets its name, and so is each directory that leads to it."""
    host = SimulatedHost(tmp_path / "host")
    with record_flushes() as flushes:
        install(host, _bundle(tmp_path))
    for path in (KEY, "/var/lib/mailraft/installer/state.json"):
        assert flushes.is_durable(host.path(path), below=tmp_path)


def test_an_unusable_certificate_is_rolled_back(host: SimulatedHost, tmp_path: Path) -> None:
    """Certificates are checked although they cause no restart, also after an interrupted run."""
    with pytest.raises(RefusedError, match="is not valid"):
        install(host, _bundle(tmp_path, {KEY: "invalid\n"}))
    assert host.path(KEY).read_text() == FILES[KEY]

    host.write("/a.pem", b"certificate", 0o600)
    host.write("/a.key", b"invalid", 0o600)
    bundle = _bundle(tmp_path, tls_certificate="/a.pem", tls_key="/a.key")
    with pytest.raises(RefusedError, match="is not valid"):
        install(host, bundle)
    assert host.read(TLS_KEY) is None

    host.write(TLS_CERTIFICATE, b"certificate", 0o600)
    host.write(TLS_KEY, b"invalid", 0o600)
    with pytest.raises(RefusedError, match="is not valid"):
        install(host, bundle)


@pytest.mark.parametrize("nodes", [[1], [1, 2]])
@pytest.mark.parametrize(
    ("name", "resolved", "is_hidden"),
    [
        ("mail1.example.org", ["127.0.1.1"], True),
        ("mail1.example.org", ["127.0.1.1", "192.0.2.1"], False),
        ("localhost", ["127.0.0.1"], False),
        ("127.0.0.2", ["127.0.0.2"], False),
    ],
)
def test_a_name_with_only_a_loopback_address(
    tmp_path: Path, nodes: list[int], name: str, resolved: list[str], is_hidden: bool
) -> None:
    """The bundle is refused if other hosts must reach the name, and a single host gets a note."""
    host = SimulatedHost(tmp_path / "host")
    cluster_map = json.dumps({"nodes": [{"id": each} for each in nodes]})
    bundle = _bundle(tmp_path, {"/etc/mailraft/map.json": cluster_map}, address=name)
    answers = [(0, 0, 0, "", (each, 0)) for each in resolved]
    with (
        mock.patch.object(host, "has_address", return_value=True),
        mock.patch("socket.getaddrinfo", return_value=answers),
    ):
        if is_hidden and nodes != [1]:
            with pytest.raises(RefusedError, match=r"loopback address 127\.0\.1\.1"):
                install(host, bundle)
            assert host.restarts == []
        else:
            assert ("/etc/hosts" in str(install(host, bundle).notes)) == is_hidden


def test_storage_only_leaves_the_mail_ports_alone(tmp_path: Path) -> None:
    """With --storage-only, no gateway or Postfix is started, and fail2ban gets no jail."""
    host = SimulatedHost(tmp_path / "host")
    install(host, make_bundle(tmp_path), storage_only=True)
    assert (list(host.running), "postfix" in host.packages) == ([NODE.unit], False)
    assert not host.path("/etc/fail2ban").exists()


@needs_postconf
@pytest.mark.slow
@pytest.mark.parametrize("is_upgrade", [False, True])
def test_an_interrupted_run_is_completed_by_the_next(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_upgrade: bool
) -> None:
    """Wherever a run is killed, the next one ends with the same files and running settings."""
    monkeypatch.setattr("os.fsync", lambda _: None)  # A killed process loses no written data.
    first = make_bundle(tmp_path)
    changes = {GATEWAY_CONFIG: FILES[GATEWAY_CONFIG].replace("'a'", "'b'"), KEY: None}
    bundle = make_bundle(tmp_path, changes, domains=("example.net",), **UPGRADE)
    results = []
    for operations in itertools.count():
        host = SimulatedHost(tmp_path / str(operations))
        if is_upgrade:
            install(host, first)
            host.path(GATEWAY_CONFIG).write_text(FILES[GATEWAY_CONFIG] + "[ldap]\n")
        host.operations_left = operations
        try:
            install(host, bundle)
        except Interruption:
            host.operations_left = sys.maxsize
            install(host, bundle)
        files = {path: text for path, text in host.list_files().items() if "/replaced/" not in path}
        results.append({**files, **host.running, "enabled": host.enabled})
        if host.operations_left == 0:
            break
    assert len(results) > 20
    for result in results:
        assert result == results[-1]


def test_the_installer_needs_only_the_standard_library() -> None:
    """The installer imports nothing that a host lacks before the program is installed."""
    for path in Path(installer.__file__).parent.glob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            names = [each.name for each in node.names] if isinstance(node, ast.Import) else []
            if isinstance(node, ast.ImportFrom) and not node.level:
                names = [node.module or ""]
            assert {each.split(".")[0] for each in names} <= sys.stdlib_module_names, path


def test_a_bundle_runs_by_itself_and_detects_damage(tmp_path: Path) -> None:
    """Python runs a bundle without mailraft, and a truncated or altered bundle is refused."""
    bundle = _bundle(tmp_path)
    command = [sys.executable, "-I", "-S", bundle.path, "--help"]
    assert "--dry-run" in subprocess.check_output(command, text=True)
    assert bundle.path.stat().st_mode & 0o777 == 0o600

    content = bundle.path.read_bytes()
    bundle.path.write_bytes(content.replace(b"mailraft.whl1.0", b"mailraft.whl1.1"))
    with pytest.raises(RefusedError, match="is damaged"):
        bundle.read("program/wheels/mailraft.whl")
    bundle.path.write_bytes(content[:-1])
    result = subprocess.run(["sh", bundle.path, "--help"], capture_output=True, check=False)
    assert (result.returncode, b"is incomplete" in result.stderr) == (2, True)


def test_the_volumes_are_surveyed_before_the_settings_are_checked(
    host: SimulatedHost, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a host that needs the survey could never install the unit that makes it."""
    commands = []
    try_run = host.try_run

    def record(*command: str, **options: Any) -> Any:
        commands.append(" ".join(command))
        return try_run(*command, **options)

    monkeypatch.setattr(host, "try_run", record)
    files = {
        "/etc/systemd/system/mailraft-volumes.service": "[Unit]\n",
        NODE_CONFIG: "node = 1 #\n",
    }
    install(host, _bundle(tmp_path, files, serial=2))
    relevant = [each for each in commands if "volumes.survey" in each or "config check" in each]
    assert ["survey" in each for each in relevant] == [True, False]
