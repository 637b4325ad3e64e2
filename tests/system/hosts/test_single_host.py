"""Tests what the guide leaves on a Debian 13 host, from its Postfix to its removal.

The tests are the stages of one trial: `make hosts TRIAL=single_host`.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from debian_hosts import DEBIAN_13, wait_until
from guide_site import ALARM_ADDRESS, CERTIFICATES, Site, create_site, list_problems, read_commands

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3600)]

ROLE_ADDRESSES = [
    f"{name}@{domain}"
    for name in ("postmaster", "abuse", "hostmaster", "root")
    for domain in ("example.org", "mail.example.org", "added.example")
]
SERVICES = "mailraft-node@1 mailraft-gateway mailraft-web postfix"
# A container has no block devices, so this unit stands for the unlocking of a volume.
UNLOCK_UNIT = """\
[Unit]
DefaultDependencies=no
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=test -e /srv/unlocked
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """Yield a workstation, and one host that has been installed by the guide."""
    releases = dict.fromkeys(("workstation", "mail1"), DEBIAN_13)
    with create_site(tmp_path_factory.mktemp("machines"), releases) as created:
        created.install_single_host()
        yield created


def _send(site: Site, subject: str, recipient: str, server: str = "smtp://mail1") -> str:
    """Offer a message as another server or as alice, and return curl's log of the session."""
    sender = "stranger@example.net"
    if server.startswith("smtps:"):
        sender = "alice@example.org --user alice:secret"
    return site.run(
        f"printf 'Subject: {subject}\\r\\n\\r\\nText\\r\\n' | curl --silent --verbose "
        f"--max-time 40 --upload-file - {server} --mail-rcpt {recipient} --mail-from {sender} || :"
    )


def _is_sent_with_tls(site: Site, subject: str) -> bool:
    _send(site, subject, "friend@example.net", "smtps://mail.example.org")
    return site.wait_for_outside_mail(f"Subject: {subject}")["tls"]


def test_outgoing_mail_uses_tls(site: Site) -> None:
    """A new host uses STARTTLS, and the doctor has no complaint about its Postfix."""
    assert _is_sent_with_tls(site, "from a new host")
    assert list_problems(site["mail1"], "postfix", "postmaster", "delivery") == []


def test_a_bundle_repairs_a_host_without_outgoing_tls(site: Site) -> None:
    """The doctor reports what earlier releases have left, and the next installation corrects it."""
    host = site["mail1"]
    host.run("postconf -X smtp_tls_security_level; systemctl restart postfix")
    assert not _is_sent_with_tls(site, "before the repair")
    [problem] = list_problems(host, "postfix")
    assert "without TLS" in problem
    host.run("sh mail1.bundle")
    assert _is_sent_with_tls(site, "after the repair")


def test_role_addresses_reach_the_alarm_address_and_then_the_postmaster(site: Site) -> None:
    """Each role address at each name of the host reaches somebody, and so does the mail of cron."""
    host = site["mail1"]
    site.run("mailraft domain add added.example")

    def send_to_all(stage: str) -> list[str]:
        recipients = [*ROLE_ADDRESSES, "Postmaster"]  # RFC 5321 allows it without a domain.
        for each in recipients:
            assert "queued as" in _send(site, f"{stage} {each}.", each), each
        host.run(f"echo 'Subject: {stage} cron.' | sendmail root")
        return [f"{stage} {each}." for each in (*recipients, "cron")]

    for subject in send_to_all("first"):
        assert site.wait_for_outside_mail(subject)["to"] == [ALARM_ADDRESS]
    site.run("mailraft alias set postmaster@example.org alice")
    subjects = send_to_all("second")

    def has_all() -> bool:
        listing = site.run("mailraft mail list alice --json")
        return all(each in listing for each in subjects)

    wait_until(has_all, "the mail of the postmaster")
    assert host.run("find /var/mail -type f") == ""
    assert "< 550 5.1.1" in _send(site, "unknown", "nobody-here@example.org")


def test_postfix_follows_a_restart_of_the_gateway(site: Site) -> None:
    """Senders are asked to retry, and a client that fails meanwhile does not block submission."""
    host = site["mail1"]
    submission = "smtps://mail.example.org"
    # The restart ends the smtpd processes that are still connected to the gateway.
    host.run("systemctl stop mailraft-gateway; systemctl restart postfix")
    refusal = _send(site, "deferred", "alice@example.org")
    assert "< 451 4.3." in refusal
    assert "configuration" not in refusal
    assert "queued as" not in _send(site, "refused", "alice@example.org", submission)
    wait_until(lambda: "throttling" in host.run("journalctl --unit postfix"), "the pause of smtpd")
    host.run("systemctl start mailraft-gateway")
    wait_until(lambda: not list_problems(host, "processes"), "the gateway")
    assert "queued as" in _send(site, "submitted", "alice@example.org", submission)


def test_a_python_that_the_services_cannot_run_is_refused(site: Site) -> None:
    """The bundle names the obstacle, and leaves the services running."""
    host = site["mail1"]
    before = site.list_processes("mail1")
    host.run("cp -a /opt/python3.14 $HOME/python; cp -a /opt/python3.14 /srv/python")
    host.run("chmod 700 /srv/python")
    for python, obstacle in (
        ("$HOME/python/bin/python3.14", "has files below /root"),
        ("/srv/python/bin/python3.14", "other users cannot read /srv/python\n"),
        ("python3", "is Python 3.13"),
    ):
        refused = host.try_run(f"PYTHON={python} sh mail1.bundle")
        assert (refused.returncode, obstacle in refused.stdout) == (2, True), refused.stdout
    assert "up to date" in host.run("PATH=$HOME/python/bin:$PATH sh mail1.bundle")
    assert site.list_processes("mail1") == before
    host.run("rm -r $HOME/python /srv/python")


def test_the_bundle_follows_a_python_that_is_moved_or_updated(site: Site) -> None:
    """The loss of the interpreter is explained, and the bundle restarts what uses old files."""
    host = site["mail1"]
    host.run("mv /opt/python3.14 /srv/python")
    lost = host.try_run("mailraft version")
    assert (lost.returncode, "Python of mailraft is missing" in lost.stdout) == (2, True)
    assert "sh mail1.bundle" in lost.stdout
    host.run("PYTHON=/srv/python/bin/python3.14 sh mail1.bundle")
    assert "up to date" in host.run("sh mail1.bundle")
    assert len(host.run("grep -lx mailraft /proc/*/comm || :").split()) == 4

    host.run("mv /srv/python /opt/python3.14; sh mail1.bundle")
    host.run(read_commands("### Update Python"))
    assert "up to date" in host.run("sh mail1.bundle")
    host.run("cd /opt/python3.14/lib; cp libssl.so.3 update; mv update libssl.so.3")
    assert host.run("sh mail1.bundle").count("its Python has been replaced") == 4
    wait_until(lambda: not list_problems(host, "processes", "delivery"), "a delivery")


def test_the_services_wait_for_a_late_volume(site: Site) -> None:
    """All services start when their volume appears, except one that the operator has stopped."""
    host = site["mail1"]
    host.write("/etc/systemd/system/unlock.service", UNLOCK_UNIT)
    paths = "/var/lib/mailraft /var/log/mailraft /var/log/mailraft-web /var/spool/postfix"
    host.run(
        f"systemctl stop 'mailraft-*' postfix; for path in {paths}; do\n"
        "cp -a --parents $path /srv; rm -r $path; mkdir $path\n"
        'echo "/srv$path $path none bind,nofail,x-systemd.requires=unlock.service" >> /etc/fstab\n'
        "done"
    )
    host.kill()
    host.boot()

    def list_states() -> list[str]:
        return host.try_run(f"systemctl is-active {SERVICES}").stdout.split()

    failures = "journalctl --boot --unit mailraft-node@1"
    wait_until(lambda: host.run(failures).count("Dependency failed") > 2, "repeated starts")
    assert list_states() == ["inactive"] * 4
    host.run("systemctl stop mailraft-web; touch /srv/unlocked")
    wait_until(lambda: list_states() == ["active", "active", "inactive", "active"], "the services")
    retries = "systemctl list-units --plain --no-legend 'mailraft-retry@*'"
    wait_until(lambda: host.run(retries) == "", "the end of the attempts")
    assert list_states()[2] == "inactive"
    host.run("systemctl start mailraft-web")
    wait_until(lambda: not list_problems(host, "processes", "delivery"), "a delivery")
    host.run(f"systemctl stop 'mailraft-*' postfix; umount {paths}; rm /etc/fstab")
    host.run("rm -r /srv/var; systemctl daemon-reload")


def test_uninstalling_leaves_nothing(site: Site) -> None:
    """The manual's commands remove every file, user and listener, and fail2ban keeps working."""
    host = site["mail1"]
    host.run(read_commands("## Uninstall"))
    assert host.run("find / -xdev -name '*mailraft*'") == ""
    assert "mailraft" not in host.run("cat /etc/passwd /etc/group")
    assert "mailraft" not in host.run("systemctl list-units --type=service")
    assert host.run("ss -Hltn 'sport != 22'") == ""
    wait_until(lambda: not host.try_run("fail2ban-client status").returncode, "fail2ban")


def test_a_name_on_loopback_is_refused_and_storage_only_is_explained(site: Site) -> None:
    """The installer names Debian's line in /etc/hosts, and the doctor does not start a gateway."""
    host = site["mail1"]
    site.run(
        "mkdir -m 700 ~/named; cp -a ~/mail/programs ~/named\n"
        "mailraft setup ~/named --domain example.org --host mail1=mail1 --host mail2=mail2 "
        f"--tls-certificate {CERTIFICATES}/fullchain.pem\n"
        "scp ~/named/bundles/mail1.bundle root@mail1:"
    )
    host.run("cp /etc/hosts hosts; sed -i 's/^192.0.2.1 mail1$/127.0.1.1 mail1/' /etc/hosts")
    refused = host.try_run("sh mail1.bundle")
    assert (refused.returncode, "/etc/hosts" in refused.stdout) == (2, True), refused.stdout

    host.run("cp hosts /etc/hosts; sh mail1.bundle --storage-only")
    problems = "\n".join(list_problems(host))
    assert "--storage-only" in problems
    assert "mailraft-gateway" not in problems
