"""Follows docs/mail-server.md on Debian machines that run under systemd-nspawn.

The tests are the stages of one trial, and each continues from the state that the previous one left.

`make hosts` runs the commands of the guide on Debian 13 containers, each with its own network
namespace and systemd (systemd-nspawn). It also kills a host, interrupts an installation, and
installs on all hosts at once. The test uses a self-issued TLS certificate, `/etc/hosts` instead of
the DNS, and local copies of the Debian and PyPI packages. It calls the certbot hook, but not
certbot itself.
"""

from __future__ import annotations

import itertools
import json
import re
import shlex
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlencode

import pytest
from packaging.utils import canonicalize_name

import debian_hosts
from debian_hosts import Machine, wait_until
from guide_site import (
    ADDRESSES,
    ALARM_ADDRESS,
    CERTIFICATES,
    CSRF_TOKEN,
    FIRST_HOSTS,
    SUBJECT,
    WEB_URL,
    Site,
    create_site,
    issue_certificate,
    read_commands,
)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3600)]

NEW_VERSION = "99.0.0"


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """Yield a workstation and four hosts with Debian 13."""
    releases = dict.fromkeys(ADDRESSES, debian_hosts.DEBIAN_13)
    with create_site(tmp_path_factory.mktemp("machines"), releases) as created:
        yield created


def test_three_hosts_from_nothing(site: Site) -> None:
    """The guide leads from bare hosts to a mail that is submitted and read, in ten commands."""
    script = read_commands("## Three machines").replace("\\\n", " ")
    commands = [line for line in script.splitlines() if line.split()[0] not in ("for", "done")]
    assert len(commands) <= 10
    assert not re.search(r"[<>]|\btee\b", script), "the guide must not write files by hand"
    assert site["mail1"].try_run("command -v python3 postfix").returncode != 0

    assert SUBJECT in site.follow("## Three machines")
    site.sent = 1
    for host in FIRST_HOSTS:
        assert site[host].run("systemctl is-system-running") == "running\n"
        assert site[host].run("find / -xdev -name admin.key -o -name ca.key") == ""
        assert "core: native" in site[host].run("mailraft version")
        assert site[host].run("postconf -Fh submission/inet/chroot") == "y\n"


def test_the_bill_of_materials_lists_the_installed_packages(site: Site) -> None:
    """A host's document names exactly the packages of its program, except for pip."""
    host = site["mail1"]
    document = json.loads(host.run("cat /opt/mailraft/sbom.cdx.json"))
    components = [document["metadata"]["component"], *document["components"]]
    packages = json.loads(host.run("/opt/mailraft/bin/python -m pip inspect"))["installed"]
    installed = {
        canonicalize_name(each["metadata"]["name"]): each["metadata"]["version"]
        for each in packages
    }
    del installed["pip"]
    assert {each["name"]: each["version"] for each in components} == installed


def test_web_pages_and_provisioning(site: Site) -> None:
    """A token creates an account, whose user logs in on one host and continues on another."""
    [link] = re.findall(r"/login/link/\w+", site.follow("## Log in to the web pages"))
    site.browse("admin", "mail1", link)
    assert "mail3-1" in site.browse("admin", "mail2", "/admin/status")

    token = json.loads(site.run("mailraft token create billing --json"))["token"]
    name, old, new = "bob@example.org", "the-first-passphrase", "the-second-passphrase"
    body = json.dumps({"id": name, "password": old})
    site.browse("api", "mail3", "/api/v1/accounts", "--oauth2-bearer", token, "--json", body)
    assert name in site.submit("bob", "mail3", "/login", name=name, password=old)
    fields = {"current_password": old, "password": new, "repeated_password": new}
    assert "has been changed" in site.submit("bob", "mail2", "/account/password", **fields)
    imap = f"curl --silent imaps://mail.example.org --user {name}"
    assert "INBOX" in site.run(f"{imap}:{new}")
    assert site["workstation"].try_run(f"{imap}:{old}").returncode == 67  # The login is denied.
    assert name in site["mail2"].run("cat /var/log/mailraft-web/web.audit.jsonl")
    assert "<port>993</port>" in site.browse(
        "api", "mail1", f"/mail/config-v1.1.xml?emailaddress={name}"
    )


def test_the_web_process_has_its_own_user(site: Site) -> None:
    """The web process can read neither mail nor the other keys, and only it reads the web key."""
    host = site["mail1"]
    pid, _ = site.list_processes("mail1")["mailraft-web"]
    assert host.run(f"stat --format=%U /proc/{pid}") == "mailraft-web\n"
    for path, reader in (
        ("/etc/mailraft-web/web.secret", "mailraft-web"),
        ("/etc/mailraft/certs/gateway.key", "mailraft"),
        ("/var/lib/mailraft/node-1", "mailraft"),
    ):
        for user in ("mailraft", "mailraft-web", "nobody"):
            can_read = host.try_run(f"runuser -u {user} -- test -r {path}").returncode == 0
            assert can_read == (user == reader), (user, path)


def test_a_member_sends_as_a_team_mailbox(site: Site) -> None:
    """Postfix accepts the team's address as the sender of a member, and of nobody else."""
    site.run("mailraft share create help@example.org --member alice")
    send = (
        "curl --silent --show-error --ssl-reqd smtp://mail.example.org:587 --upload-file "
        "tests/data/plain.eml --mail-from help@example.org --mail-rcpt help@example.org --user"
    )
    site.run(f"{send} alice:secret")
    wait_until(lambda: "Harbour" in site.run("mailraft mail list help@example.org"), "the mail")
    site.run("echo secret | mailraft account create carol --password-stdin")
    assert "553" in site.run(f"{send} carol:secret || true")


def test_port_465_has_the_restrictions_of_port_587(site: Site) -> None:
    """Submission with implicit TLS is advertised, and needs a login that owns the sender."""
    send = (
        "curl --silent --show-error smtps://mail.example.org:465 --upload-file "
        "tests/data/plain.eml --mail-rcpt carol@example.org --mail-from"
    )
    assert "554" in site.run(f"{send} stranger@elsewhere.example || true")
    assert "553" in site.run(f"{send} alice@example.org --user carol:secret || true")
    site.run(f"{send} alice@example.org --user alice:secret")
    wait_until(lambda: "Harbour" in site.run("mailraft mail list carol"), "the mail")
    path = "/mail/config-v1.1.xml?emailaddress=carol@example.org"
    assert "<port>465</port>" in site.browse("api", "mail1", path)
    report = site["mail1"].run("mailraft doctor --only postfix --only delivery --json")
    assert ":465 accepted the login" in report
    assert "proxy_read_maps" not in report


def test_a_repeated_installation_changes_nothing(site: Site) -> None:
    """The same bundle restarts nothing, and the bundle of another host is refused."""
    before = site.list_processes("mail1")
    assert json.loads(site["mail1"].run("sh mail1.bundle --json"))["changes"] == []
    site.run("scp ~/mail/bundles/mail2.bundle root@mail1:")
    refused = site["mail1"].try_run("sh mail2.bundle; rm mail2.bundle")
    assert (refused.returncode, "this host is mail1" in refused.stdout) == (2, True)
    assert site.list_processes("mail1") == before


def test_local_edits_survive_a_change(site: Site) -> None:
    """A new domain restarts no node, and keeps edits of the gateway's settings and of Postfix."""
    host = site["mail1"]
    host.run("printf '\\nspam_to_junk = true\\n' >> /etc/mailraft/gateway.toml")
    host.run("postconf message_size_limit=20000000")
    before = site.list_processes("mail1")
    site.change("--domain example.net", "mail1")
    assert "would restart mailraft-gateway" in host.run("sh mail1.bundle --dry-run")
    assert site.list_processes("mail1") == before
    print(host.run("sh mail1.bundle"))

    after = site.list_processes("mail1")
    assert [unit for unit in before if before[unit] != after[unit]] == [
        "mailraft-gateway",
        "mailraft-gateway@grpc",
        "mailraft-web",
    ]
    settings = host.run("cat /etc/mailraft/gateway.toml")
    assert "example.net" in settings
    assert "spam_to_junk" in settings
    parameters = host.run("postconf -h message_size_limit virtual_mailbox_domains")
    table = "socketmap:inet:127.0.0.1:2425:domains"
    assert parameters == f"20000000\nexample.org, example.net, {table}\n"


def test_a_stored_domain_needs_no_bundle(site: Site) -> None:
    """Every host accepts the mail of a domain that a command has added, without a restart."""
    before = [site.list_processes(each) for each in FIRST_HOSTS]
    send = (
        "curl --silent --show-error --upload-file tests/data/plain.eml "
        "--mail-from stranger@elsewhere.example --mail-rcpt"
    )
    # An smtpd process remembers an address that it has refused, so the probe uses another one.
    assert "RCPT failed" in site.run(f"{send} early@added.example smtp://mail1 || true")
    site.run("mailraft domain add added.example; mailraft account create dora@added.example")
    for host in FIRST_HOSTS:
        site.run(f"{send} dora@added.example --retry 5 --retry-all-errors smtp://{host}")
    listing = "mailraft mail list dora@added.example"
    wait_until(lambda: site.run(listing).count("Harbour") == len(FIRST_HOSTS), "the mail")
    assert [site.list_processes(each) for each in FIRST_HOSTS] == before


def _guess_until_banned(client: Machine, host: Machine) -> None:
    login = (
        f"curl --silent --max-time 20 --connect-to ::{host.name}: imaps://mail.example.org --user"
    )

    def guess() -> bool:
        client.run(f"for user in a b c d; do {login} $user$RANDOM:wrong & done; wait")
        return ADDRESSES[client.name] in host.run("nft list ruleset")

    wait_until(guess, "the ban")
    assert client.try_run(f"{login} alice:secret").returncode == 7  # The connection is refused.
    host.run("fail2ban-client unban --all")


def test_fail2ban_logrotate_and_certbot_hook(site: Site, tmp_path: Path) -> None:
    """Failed logins ban an address, audit logs are rotated, and a renewal reaches the gateway."""
    host = site["mail2"]
    _guess_until_banned(site["mail4"], host)

    host.run("logrotate --force /etc/logrotate.d/mailraft")
    site.deliver("mail2", "mail2")
    host.run("cd /var/log/mailraft; test -s gateway.audit.jsonl.1 -a -s gateway.audit.jsonl")

    certificate, key = issue_certificate(tmp_path)
    for machine in site.machines.values():
        machine.run("cat >> /etc/ssl/certs/ca-certificates.crt", certificate)
    host.write(f"{CERTIFICATES}/fullchain.pem", certificate)
    host.write(f"{CERTIFICATES}/privkey.pem", key, 0o600)
    host.run("/etc/letsencrypt/renewal-hooks/deploy/mailraft")
    for port in ("443", "465", "993", "587 -starttls smtp"):
        connect = f"openssl s_client -connect mail2:{port}"
        wait_until(lambda c=connect: certificate in host.try_run(c).stdout, "the new certificate")


def test_fail2ban_and_logrotate_cover_the_web_process(site: Site) -> None:
    """Failed logins on the pages close port 443 to an address, and the audit log is rotated."""
    host, client = site["mail2"], site["mail4"]
    curl = f"curl --silent --max-time 20 --connect-to ::mail2: {WEB_URL}/login"
    token = CSRF_TOKEN.findall(client.run(f"{curl} --cookie-jar jar"))[0]
    form = shlex.quote(urlencode({"csrf_token": token, "password": "wrong"}))

    def guess() -> bool:
        login = f"{curl} --cookie jar --data {form} --data name=$user$RANDOM"
        client.run(f"for user in a b c d; do {login} & done; wait")
        return ADDRESSES[client.name] in host.run("nft list ruleset")

    wait_until(guess, "the ban")
    assert client.try_run(curl).returncode == 7  # The connection is refused.
    host.run("fail2ban-client unban --all; logrotate --force /etc/logrotate.d/mailraft-web")
    host.run("test -s /var/log/mailraft-web/web.audit.jsonl.1")


def test_renewed_cluster_certificates_need_no_restart(site: Site) -> None:
    """A renewal replaces a host's certificates while its processes keep running."""
    read = "cat /etc/mailraft/certs/node-3.pem"
    site.change("", "mail3")  # The host lacks the changes of the previous stages.
    site["mail3"].run("sh mail3.bundle")
    certificate, processes = site["mail3"].run(read), site.list_processes("mail3")
    site.change("--renew-certificates", "mail3")
    site["mail3"].run("sh mail3.bundle")
    assert site["mail3"].run(read) != certificate
    assert site.list_processes("mail3") == processes
    site.deliver("mail3", "mail3")


def test_mail_is_delivered_while_a_host_is_down(site: Site) -> None:
    """Two hosts serve mail and send the alarm, neither restarts its node, and the third returns."""
    site.change("--set node.stop_grace_s=6", *FIRST_HOSTS)
    site["mail3"].kill()
    site.deliver("mail1", "mail2")
    assert "bob@example.org" in site.browse("bob", "mail1", "/")  # He logged in on mail3.

    before = site.list_processes("mail2")
    refused = site["mail2"].try_run("sh mail2.bundle --timeout 0")
    print(refused.stdout)
    assert (refused.returncode, "would lose its majority" in refused.stdout) == (3, True)
    assert site.list_processes("mail2") == before

    alarm = site.wait_for_outside_mail("ALARM: node-silent/3", 600)
    assert (alarm["to"], alarm["tls"]) == ([ALARM_ADDRESS], True)
    site["mail3"].boot()
    site.wait_until_healthy()
    site.deliver("mail3", "mail3")


def test_installing_on_all_hosts_at_once_keeps_the_quorum(site: Site) -> None:
    """Concurrent installers restart their nodes one after the other."""
    with ThreadPoolExecutor() as pool:
        outputs = list(pool.map(lambda name: site[name].run(f"sh {name}.bundle"), FIRST_HOSTS))
    assert all("restart mailraft-node@" in each for each in outputs)
    outages = []
    for number, name in enumerate(FIRST_HOSTS, 1):
        show = f"systemctl show mailraft-node@{number} --value --property"
        stopped, started = (
            int(site[name].run(f"{show} Active{event}TimestampMonotonic"))
            for event in ("Exit", "Enter")
        )
        outages.append((stopped, started))
    # The machines share one kernel, and so one monotonic clock.
    assert all(first[1] < second[0] for first, second in itertools.pairwise(sorted(outages)))
    site.deliver("mail2", "mail1")


def test_upgrade(site: Site) -> None:
    """After the guide's upgrade, every process runs the new release and has the old mail."""
    site.checkout = "mailraft-new"
    site.copy_checkout(NEW_VERSION)
    site.follow("## Upgrade with bundles")
    for host in FIRST_HOSTS:
        programs = [program for _, program in site.list_processes(host).values()]
        assert len(programs) == 4
        assert all(each.startswith(f"/opt/mailraft-{NEW_VERSION}/") for each in programs)
        site[host].run("mailraft doctor")
    assert site.run("mailraft upgrade status").count(NEW_VERSION) >= len(FIRST_HOSTS)
    site.deliver("mail3", "mail1")


def _leave_half_installed(host: Machine, package: str) -> None:
    """Put a package into the state in which a crash during its unpacking leaves it."""
    host.run(
        f"dpkg --unpack /var/cache/apt/archives/{package}_*.deb\n"
        f"sed -i '/^Package: {package}$/{{n;s/.*/Status: install reinstreq half-installed/}}' "
        "/var/lib/dpkg/status"
    )


def test_fourth_host(site: Site) -> None:
    """A host that the guide adds receives replicas and serves mail, even after a crash."""
    host = site["mail4"]
    site.change("--host mail4=192.0.2.4", "mail4")
    _leave_half_installed(host, "libpython3.13-minimal")  # fail2ban needs Debian's Python.
    host.run("systemd-run --working-directory=$HOME sh mail4.bundle")
    wait_until(lambda: "unpacked postfix" in host.run("cat /var/log/dpkg.log"), "Postfix", 600)
    host.kill()
    host.boot()
    _leave_half_installed(host, "libnftables1")
    site.follow("### Add a host")
    assert host.run("postconf -h myhostname") == "mail.example.org\n"

    def has_replicas() -> bool:
        nodes = json.loads(site.run("mailraft node list --json"))
        return any(each["node"] == 4 and each["replicas"] for each in nodes)

    wait_until(has_replicas, "replicas on mail4")
    site.deliver("mail4", "mail4")
    site.wait_until_healthy()
    host.run("mailraft doctor")


def test_more_processes_and_backups_after_an_interruption(site: Site) -> None:
    """An installation that is killed halfway is completed by the next run."""
    host = site["mail4"]
    counts = "--set hosts.mail4.nodes=2 --set hosts.mail4.gateways=2"
    site.change(f"{counts} --backup mail4:/srv/backup", "mail4")
    host.run(
        "sh mail4.bundle > log 2>&1 & "
        "until grep -q '^start mailraft-node@5' log; do kill -0 $!; sleep 0.02; done; kill -9 $!"
    )
    print(host.run("cat log; sh mail4.bundle"))
    assert sorted(site.list_processes("mail4")) == [
        *("mailraft-backup", "mailraft-gateway", "mailraft-gateway@2", "mailraft-gateway@grpc"),
        *("mailraft-node@4", "mailraft-node@5", "mailraft-web"),
    ]
    site.deliver("mail4", "mail4")
    listing = "mailraft backup list --store /srv/backup --json"
    wait_until(lambda: '"id"' in host.try_run(listing).stdout, "the first backup", 300)
    assert "up to date" in host.run("sh mail4.bundle")

    # The further gateway serves mail by itself, and the jail covers it.
    host.run("systemctl stop mailraft-gateway")
    site.deliver("mail4", "mail4")
    _guess_until_banned(site["mail1"], host)


def test_removing_the_web_process_and_adding_it_beside_a_web_server(site: Site) -> None:
    """A removal leaves no key, and another program keeps port 443 when the process returns."""
    host = site["mail3"]
    site.change("--no-web", "mail3")
    host.run("sh mail3.bundle")
    assert "mailraft-web" not in site.list_processes("mail3")
    assert host.run("find /etc/mailraft-web -type f") == ""

    host.run("mkdir /srv/www; systemd-run python3 -m http.server --directory /srv/www 443")
    wait_until(lambda: host.run("ss -Hltn sport = 443"), "the web server")
    site.change("--web", "mail3")
    assert "another program listens" in host.run("sh mail3.bundle")
    assert "is in use by python3" in host.try_run("mailraft doctor --only ports").stdout
    site.change("--set web.listen_address=[::]:8443", "mail3")
    host.run("sh mail3.bundle; mailraft doctor --only units --only ports --only web")
    assert "bob@example.org" in site.browse("bob", "mail3", ":8443/")
