"""Follows the LUKS procedure of docs/encryption.md on Debian 13, and then takes power and TPM away.

The tests are the stages of one trial: `make hosts TRIAL=virtual_machine`.
"""

from __future__ import annotations

import mmap
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.system.hosts.deliveries import deliver_continuously, wait_for_acceptance
from tests.system.hosts.virtual_machine import (
    DATA_DISK,
    DEADLINE_S,
    VirtualMachine,
    build_bootable_root,
    convert_container,
    find_missing_program,
)

from debian_hosts import DEBIAN_13, find_missing_requirement, wait_until
from guide_site import ADDRESSES, SUBJECT, Site, create_site, list_problems, read_commands
from tidy import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3600)]

HOST = "mail1"
RECOVERY_PHRASE = "the-recovery-passphrase"
SERVICES = "mailraft-node@1 mailraft-gateway postfix"
MOVED_PATHS = "/var/lib/mailraft /var/log/mailraft /var/spool/postfix"
MESSAGES_BEFORE_CUT = 100


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """Yield a workstation, and a virtual machine that has been installed by the guide."""
    if reason := find_missing_requirement():
        pytest.skip(reason)
    if program := find_missing_program():
        pytest.skip(f"{program} is not installed")
    directory = tmp_path_factory.mktemp("machines")
    releases = {"workstation": DEBIAN_13}
    with create_site(directory, releases, roots={HOST: build_bootable_root()}) as created:
        # Each further Python process would add a minute to each boot under emulation.
        created.install_single_host("--no-web --set grpc=false")
        created[HOST].run("systemctl disable fail2ban")
        with convert_container(created[HOST], ADDRESSES[HOST], created["workstation"]) as machine:
            created.machines[HOST] = machine
            yield created


@pytest.fixture
def host(site: Site) -> VirtualMachine:
    """Return the virtual machine."""
    return site[HOST]


def _read_luks_procedure() -> str:
    """Return the manual's commands for this machine's disk, with the answers to their prompts."""
    page = (ROOT / "docs/encryption.md").read_text("utf-8")
    script = read_commands("## Set up LUKS", page)
    answer = f"printf {RECOVERY_PHRASE} |"
    # The default derivation of the key is calibrated to the machine, and may need half its memory.
    cheap_key = "--pbkdf pbkdf2 --pbkdf-force-iterations 1000"
    for old, new in (
        ("/dev/sdb", DATA_DISK),
        ("apt-get install", "apt-get install --yes"),
        ("cryptsetup luksFormat", f"{answer} cryptsetup luksFormat {cheap_key}"),
        ("cryptsetup open", f"{answer} cryptsetup open"),
        ("systemd-cryptenroll", f"PASSWORD={RECOVERY_PHRASE} systemd-cryptenroll"),
    ):
        assert old in script
        script = script.replace(old, new)
    return script


def _list_states(host: VirtualMachine) -> set[str]:
    return set(host.try_run(f"systemctl is-active {SERVICES}").stdout.split())


def _wait_for_services(site: Site) -> None:
    """Wait until all services run and a user can log in."""
    wait_until(lambda: _list_states(site[HOST]) == {"active"}, "the services", DEADLINE_S)
    login = "curl --silent --max-time 60 --user alice:secret imaps://mail.example.org || true"
    wait_until(lambda: "INBOX" in site.run(login), "a login", DEADLINE_S)


def _contains(disk: Path, text: bytes) -> bool:
    with disk.open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as content:
        return content.find(text) >= 0


def test_the_procedure_moves_the_mail_to_an_encrypted_volume(
    site: Site, host: VirtualMachine
) -> None:
    """The doctor rejects the plain disk, and the TPM unlocks the new volume after the reboot."""
    _wait_for_services(site)
    preview = host.try_run("MAILRAFT_REQUIRE_ENCRYPTION=true mailraft doctor --only encryption")
    assert "/var/lib/mailraft/node-1 is not known to be encrypted" in " ".join(
        preview.stdout.split()
    )

    *commands, reboot = _read_luks_procedure().splitlines()
    host.run("\n".join(commands))
    assert host.try_run(reboot).returncode in (0, 255)  # The shutdown may close the connection.
    host.wait_for_shutdown()
    host.boot()
    _wait_for_services(site)
    for path in (*MOVED_PATHS.split(), "/var/tmp"):
        source = host.run(f"findmnt --noheadings --output SOURCE {path}")
        assert source.startswith("/dev/mapper/mailraft"), path
    assert SUBJECT in site.run("curl --user alice:secret 'imaps://mail.example.org/INBOX;UID=1'")


def test_the_services_start_with_required_encryption(site: Site, host: VirtualMachine) -> None:
    """The sandboxed services recognize dm-crypt, and the doctor warns only as the manual says."""
    site.change("--require-encryption", HOST)
    print(host.run(f"sh {HOST}.bundle --timeout {DEADLINE_S}"))
    _wait_for_services(site)
    assert host.run("systemctl show --value --property Result mailraft-volumes") == "success\n"
    problems = list_problems(host, "encryption", "units")
    assert [each.partition(":")[0] for each in problems] == ["logs", "logs"], problems


def test_a_power_cut_loses_no_acknowledged_mail(site: Site, host: VirtualMachine) -> None:
    """The kernel loses its cache during deliveries, and each accepted message is stored once."""
    with deliver_continuously(site, [HOST], HOST, DEADLINE_S):
        wait_for_acceptance(site, HOST, DEADLINE_S, MESSAGES_BEFORE_CUT)
        host.run("echo cached > /var/lib/mailraft/unflushed")
        host.kill()
        host.boot()
        _wait_for_services(site)
    assert "cached" not in host.try_run("cat /var/lib/mailraft/unflushed").stdout


def test_the_services_wait_for_a_late_passphrase(site: Site, host: VirtualMachine) -> None:
    """Without the TPM, nothing is written below the mount points until the operator unlocks."""
    with deliver_continuously(site, [HOST], HOST, DEADLINE_S):
        host.try_run("poweroff")
        host.wait_for_shutdown()
        host.boot(has_tpm=False)
        log = "journalctl --boot --unit mailraft-node@1"
        wait_until(lambda: "Dependency failed" in host.run(log), "the first failure", DEADLINE_S)
        assert _list_states(host) == {"inactive"}
        assert host.run(f"find {MOVED_PATHS} -mindepth 1") == ""
        host.answer_prompt("systemd-tty-ask-password-agent", "passphrase", RECOVERY_PHRASE)
        _wait_for_services(site)
    assert host.run("systemctl --failed --no-legend") == ""


def test_no_disk_has_readable_mail(host: VirtualMachine) -> None:
    """The mail that has arrived since the procedure is on neither disk in plain text."""
    host.try_run("poweroff")
    host.wait_for_shutdown()
    assert _contains(host.system_disk, b"sender@elsewhere.example"), "the logs hold addresses"
    assert not _contains(host.system_disk, b"Subject: steady ")
    assert not _contains(host.data_disk, b"elsewhere.example")
