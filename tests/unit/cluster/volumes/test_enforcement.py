"""Tests that processes, commands, `doctor` and the setup apply `require_encryption`."""

import os
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path
from types import SimpleNamespace

import pytest

from cli_runner import run_line
from doctor_host import InstalledHost
from mailraft.cluster.doctor import encryption
from mailraft.cluster.doctor.host import read_variables
from mailraft.cluster.process import compose, settings
from mailraft.cluster.process.mail_directories import enforce_encryption
from mailraft.cluster.volumes import policy
from mailraft.cluster.volumes.commands import check_backup_store, check_temporary_files
from mailraft.cluster.volumes.directories import VolumeNotEncryptedError
from served_node import serve_node
from setup_runs import Administrator, name_hosts
from volume_layout import VolumeLayout

REFUSAL = "(VOLUME_NOT_ENCRYPTED)"


@pytest.fixture
def layout(tmp_path, monkeypatch):
    """Return a host on which only the directory `safe`, which is also TMPDIR, is encrypted."""
    created = VolumeLayout(tmp_path / "host", monkeypatch)
    created.add_luks("dm-0")
    created.mount(tmp_path / "safe", "dm-0")
    (tmp_path / "safe").mkdir()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TMPDIR", str(tmp_path / "safe"))
    monkeypatch.setattr(tempfile, "tempdir", None)
    monkeypatch.setattr(policy, "_disable_core_dumps", lambda: None)
    return created


@pytest.fixture
def host(layout, monkeypatch):
    """Return the settings of a node and a gateway on the unencrypted volume."""
    # A process that is not refused would serve forever, and the test would hang.
    monkeypatch.setattr(compose, "_serve", lambda *_: pytest.fail("the process has started"))
    return InstalledHost(layout.root.with_name("installed"))


def test_a_node_creates_nothing_on_an_unencrypted_volume(host):
    """It exits with a status after which systemd tries again, and `config check` agrees."""
    path = host.write_settings("node-1", require_encryption=True)
    result = run_line(f"node --config {path}")
    assert result.exit_code == 1
    assert f"the data directory {host.root}/node-1 is not known to be encrypted" in result.stderr
    assert not (host.root / "node-1").exists()
    checked = run_line(f"config check {path}")
    assert checked.exit_code == 2
    assert "bad setting require_encryption: the data directory" in checked.stderr


@pytest.mark.parametrize("variable", ["TMPDIR", "SQLITE_TMPDIR"])
def test_temporary_files_count_except_for_a_router(host, monkeypatch, variable):
    """A router writes no mail, so it must not be refused."""
    monkeypatch.setenv(variable, str(host.root))
    monkeypatch.setenv("MAILRAFT_REQUIRE_ENCRYPTION", "true")
    assert REFUSAL in run_line(f"gateway --config {host.directory}/gateway.toml").stderr
    common = {"insecure": True, "listen_address": "127.0.0.1:1"}
    settings.dump(Path("web.toml"), {**common, "server": "127.0.0.1:2", "web_key_file": "key"})
    assert REFUSAL in run_line("web --config web.toml").stderr
    enforce_encryption(settings.RouterSettings(**common, join=["127.0.0.1:2"]))


def test_there_is_no_fallback_from_a_missing_temporary_directory(layout, tmp_path, monkeypatch):
    """Python and SQLite would use another directory without notice."""
    layout.write("etc/mailraft-volumes.toml", "require_encryption = true")
    monkeypatch.setenv("TMPDIR", str(tmp_path / "safe/absent"))
    assert "is not a writable directory" in run_line("backup verify --store safe").stderr
    monkeypatch.delenv("TMPDIR")
    layout.mount(Path("/var/tmp").resolve(), "dm-0")
    check_temporary_files()
    assert tempfile.gettempdir() == os.environ["TMPDIR"] == "/var/tmp"


@pytest.mark.slow
def test_commands_refuse_before_they_write(layout, tmp_path, monkeypatch):
    """The host's policy applies to each command that writes mail, and to no other."""
    layout.write("etc/mailraft-volumes.toml", "require_encryption = true")
    for name in ("node", "plain"):
        Path(name).mkdir()
    Path("plain/1.eml").write_text("Subject: one\n\nText\n")

    def expect_refusal(line, subject):
        result = run_line(line)
        assert REFUSAL in result.stderr, (line, result.output)
        assert f"the {subject} " in result.stderr
        assert list(Path("plain").iterdir()) == [Path("plain/1.eml")]

    with serve_node(tmp_path / "node") as address:
        monkeypatch.setenv("MAILRAFT_SERVER", address)
        monkeypatch.setenv("MAILRAFT_INSECURE", "1")
        assert run_line("mail import alice plain/1.eml --create --state safe/state").exit_code == 0
        assert run_line("mail export alice safe/export").exit_code == 0
        expect_refusal("mail import alice plain/1.eml", "import state")
        expect_refusal("mail export alice plain/export", "export directory")
        expect_refusal("backup create --store plain/store", "backup store")
        expect_refusal("backup stream --store plain/store --for 1", "backup store")
        expect_refusal("up --dir plain/cluster", "cluster directory")
        for command in ("backup verify", "restore account alice", "restore cluster"):
            expect_refusal(f"{command} --store safe --scratch plain", "scratch directory")
        monkeypatch.setenv("TMPDIR", str(tmp_path / "plain"))
        for line in (
            "mail import alice plain/1.eml --state safe/state",
            "migration compare alice --from plain",
            "account rename alice bob --yes",
            "domain rename example.org example.com --yes",
            "sieve run alice INBOX",
        ):
            expect_refusal(line, "temporary directory")
        assert run_line("account list").exit_code == 0


@pytest.mark.slow
def test_a_core_dump_gets_no_memory():
    """A limit alone would not stop a dump that the kernel pipes to a program."""
    program = (
        "import os; from mailraft.cluster.volumes.policy import VolumePolicy;"
        "VolumePolicy(True).enforce([], has_temporary_files=False);"
        "os.system('ulimit -Hc; cat /proc/self/coredump_filter')"
    )
    assert subprocess.check_output([sys.executable, "-c", program]).split() == [b"0", b"00000000"]


def test_a_store_with_a_key_needs_no_encrypted_volume(layout):
    """Its files are encrypted already, and a bucket is no volume of this host."""
    layout.write("etc/mailraft-volumes.toml", "require_encryption = true")
    check_backup_store("plain", Path("key"))
    check_backup_store("s3://backups/mail", None)
    with pytest.raises(VolumeNotEncryptedError):
        check_backup_store("plain", None)


@pytest.mark.parametrize(
    ("text", "variable", "problem"),
    [
        ("require_encrypton = true", "", "require_encrypton in"),
        ("require_encryption = 'no'", "", "must be true or false"),
        ("require_encryption", "", "cannot read"),
        ("trusted_volumes = ['srv']", "", "must be a list of absolute paths"),
        ("", "MAILRAFT_REQUIRE_ENCRYPTION", "must be true or false, not '/srv'"),
        ("", "MAILRAFT_TRUSTED_VOLUMES", "in MAILRAFT_TRUSTED_VOLUMES: must be a list"),
    ],
)
def test_a_bad_policy_does_not_turn_the_checks_off(layout, monkeypatch, text, variable, problem):
    """The error names the file or the variable."""
    layout.write("etc/mailraft-volumes.toml", text)
    if variable:
        monkeypatch.setenv(variable, "/srv")
    result = run_line("backup verify --store safe")
    assert result.exit_code == 2
    assert problem in result.stderr


def test_doctor_names_each_directory(layout, host, tmp_path, monkeypatch):
    """What keeps a service from starting fails, and swap, logs and the queue are warnings."""
    queue = SimpleNamespace(parameters={"queue_directory": "/srv/queue"})
    monkeypatch.setattr(encryption, "Postfix", lambda _: queue)
    monkeypatch.setattr(encryption, "find_program", str)
    host.run_doctor("encryption").expect("skipped", "require_encryption is not set")
    host.write_settings("node-1", require_encryption=True)
    (host.directory / "node-1.env").write_text(f"TMPDIR={tmp_path}/safe\n")
    (host.directory / "backup.env").write_text(
        'BACKUP_OPTIONS="--store /srv/backup --keep 14"\nMAILRAFT_REQUIRE_ENCRYPTION="true"\n'
    )
    layout.set_swap("/dev/sda1")
    report = host.run_doctor("encryption")
    report.expect("failed", f"node-1: the data directory {host.root}/node-1", "trusted_volumes")
    report.expect("ok", f"node-1: {tmp_path}/safe: dm-crypt encrypts")
    report.expect("failed", "backup: the backup store /srv/backup")
    report.expect("failed", "backup: the temporary directory /var/tmp")
    report.expect("warning", "gateway: require_encryption is not set")
    report.expect("warning", "swap on /dev/sda1")
    report.expect("warning", "the log directory /var/log ")
    report.expect("warning", "the queue directory /srv/queue")


@pytest.mark.slow
def test_the_setup_reaches_every_service_and_the_commands(tmp_path, monkeypatch):
    """A host can override both keys, and without the option no file mentions them."""
    admin = Administrator(tmp_path, monkeypatch)
    admin.create(*name_hosts(1, 2), "--backup=mail1:/srv/backup", "--set=hosts.mail1.router={}")
    before = admin.read_bundle("mail2")
    admin.setup(
        "--require-encryption",
        '--set=hosts.mail1.trusted_volumes=["/", "/srv"]',
        "--set=hosts.mail2.require_encryption=false",
    )
    assert admin.read_bundle("mail2") == before
    files = {path: content.decode() for path, content in admin.read_bundle("mail1").items()}
    expected = {"require_encryption": True, "trusted_volumes": ["/", "/srv"]}
    assert tomllib.loads(files["/etc/mailraft-volumes.toml"]) == expected
    services = admin.open_bundle("mail1").manifest.services
    assert {each.kind for each in services} == {"node", "router", "gateway", "backup", "web"}
    for each in services:
        drop_in = files[f"/etc/systemd/system/{each.unit}.d/encryption.conf"]
        assert "LimitCORE=0" in drop_in
        assert ("/var/lib/mailraft/node-1" in drop_in) == (each.kind == "node")
        if each.config:
            values = tomllib.loads(files[each.config.removeprefix("/etc/mailraft/")])
            assert values.items() >= expected.items()
    assert "/etc/systemd/system/mailraft-volumes.service" in files
    (tmp_path / "backup.env").write_text(files["backup.env"])
    backup = policy.load_command_policy(read_variables(tmp_path / "backup.env"))
    assert backup == policy.VolumePolicy(True, [Path("/"), Path("/srv")])
    assert "move it above" in admin.read_error("--set=node.require_encryption=true")
    assert "absolute path" in admin.read_error('--set=trusted_volumes=["srv"]')
