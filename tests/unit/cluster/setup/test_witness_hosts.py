"""Tests of witness hosts in `mailraft setup`."""

from __future__ import annotations

from pathlib import Path

import pytest

from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.setup.installer.archive import Bundle, write_bundle
from setup_runs import Administrator, get_address, name_hosts
from simulated_host import SimulatedHost, install

WITNESS = f"--witness=third={get_address(3)}"


@pytest.fixture
def admin(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Administrator:
    """Return the administrator's machine."""
    return Administrator(tmp_path, monkeypatch)


def test_a_witness_host_runs_only_its_node(admin: Administrator) -> None:
    """Its bundle has no gateway, no Postfix settings, and no key that can read or serve mail."""
    report = admin.create(*name_hosts(1, 2), WITNESS, "--cores=6")
    assert [(len(e["nodes"]), e["gateways"]) for e in report["hosts"]] == [(2, 2), (2, 2), (1, 0)]
    manifest = admin.open_bundle("third").manifest
    assert [each.kind for each in manifest.services] == ["node"]
    assert not manifest.postfix_main
    names = {Path(each.path).name for each in manifest.files}
    assert {each for each in names if each.endswith(".key")} == {
        "node-5.key",
        "auditor.key",
        "log.key",
    }
    assert not names & {"privkey.pem", "mailraft.conf"}
    for shard in mapfile.load(admin.directory / "map.json").shards:
        assert [each.node_id for each in shard.replicas if each.witness] == [5]


def test_a_witness_host_gets_no_access_to_cold_storage(admin: Administrator) -> None:
    """Only the bundles of full nodes contain the key and the credentials."""
    admin.create(*name_hosts(1, 2), WITNESS)
    files = {"cold_key_file": "cold.key", "cold_credentials_file": "cold.credentials"}
    for name in files.values():
        (admin.directory / name).write_text("secret")
    settings = {"cold_url": "s3://mail/cold", **files}
    admin.setup(*(f"--set=node.{name}={value}" for name, value in settings.items()))
    for host, expected in (("mail1", set(files.values())), ("third", set())):
        names = {Path(each.path).name for each in admin.open_bundle(host).manifest.files}
        assert names & set(files.values()) == expected


def test_the_bundle_of_a_witness_installs_no_mail_server(
    admin: Administrator, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The installer starts the node, and needs neither Postfix nor a certificate for clients."""
    admin.create(*name_hosts(1, 2), WITNESS)
    bundle, host = admin.open_bundle("third"), SimulatedHost(tmp_path / "host")
    monkeypatch.setattr(host, "has_address", lambda address: address == get_address(3))
    # The simulated host reads the version from a wheel that contains only that text.
    wheel = {"program/wheels/mailraft.whl": bundle.manifest.version.encode()}
    files = {each.member: bundle.read_file(each) for each in bundle.manifest.files}
    for name in ("program/platform.txt", "program/sbom.cdx.json"):
        files[name] = bundle.read(name)
    write_bundle(tmp_path / "third.bundle", bundle.manifest, files | wheel)
    install(host, Bundle(tmp_path / "third.bundle"))
    assert host.restarts == ["mailraft-node@3.service"]
    assert not host.packages & {"postfix", "fail2ban"}


@pytest.mark.parametrize(
    ("option", "reason"),
    [
        ("--unset=hosts.third.witness", "disagree on whether third is a witness"),
        ("--set=hosts.mail2.witness=true", "a witness needs 2 other hosts"),
        ("--set=hosts.third.gateways=1", "one node and no gateway"),
    ],
)
def test_a_contradictory_description_is_rejected(
    admin: Administrator, option: str, reason: str
) -> None:
    """The description alone neither promotes a witness nor makes a full node one."""
    admin.create(*name_hosts(1, 2), WITNESS)
    assert reason in admin.read_error(option)
