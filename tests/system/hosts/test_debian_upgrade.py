"""Upgrades hosts from release 1.0.0 and from Debian 12 while mail arrives.

The tests are the stages of one trial: `make hosts TRIAL=debian_upgrade`. APT replaces every
package, but the containers keep the kernel of the machine that runs the test.
"""

from __future__ import annotations

import dataclasses
import subprocess
from collections.abc import Iterator

import pytest
from tests.system.hosts.deliveries import deliver_continuously

from debian_hosts import DEBIAN_12, DEBIAN_13, Machine, download_wheels, wait_until
from guide_site import (
    FIRST_HOSTS,
    PYTHON,
    SUBJECT,
    Site,
    create_site,
    install_python,
    read_commands,
)
from mailraft.cluster.setup.host_bundle import STANDARD_EXTRAS
from mailraft.wire.feature_levels import RELEASED_LEVEL
from releases import parse_releases
from tidy import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3600)]

# This is the last release that runs on Debian's own Python.
OLD_RELEASE = "1.0.0"
OLD_CHECKOUT = f"mailraft-{OLD_RELEASE}"
OLD_PYTHONS = {"mail1": "3.13", "mail2": "3.11", "mail3": "3.11"}


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """Yield two hosts with Debian 12, and a host and a workstation that already have Debian 13."""
    releases = dict.fromkeys(("mail2", "mail3"), DEBIAN_12)
    releases |= dict.fromkeys(("mail1", "workstation"), DEBIAN_13)
    with create_site(tmp_path_factory.mktemp("machines"), releases, has_python=False) as created:
        yield created


def _upgrade_system(site: Site, host: Machine) -> None:
    *commands, reboot = (
        read_commands("### 2. Upgrade the system").replace("mail3", host.name).splitlines()
    )
    site.run("\n".join(commands))
    site.run(f"{reboot} || [ $? = 255 ]")  # The shutdown may close the SSH connection first.
    host.complete_reboot()
    assert host.run("cat /etc/debian_version").startswith("13.")


def _check_services(site: Site, host: Machine, python: str = PYTHON) -> None:
    site.wait_until_healthy()
    processes = site.list_processes(host.name)
    assert len(processes) == 4, "a host runs a node, two gateways and the web process"
    for unit, (pid, _) in processes.items():
        assert host.run(f"readlink /proc/{pid}/exe") == f"{python}\n", unit
    assert "core: native" in host.run("mailraft version")
    assert host.run("systemctl --failed --no-legend") == ""
    host.run("fail2ban-client status mailraft")


def _unpack_old_release(workstation: Machine) -> None:
    """Put a checkout of the old release on the workstation, with the wheels that it has locked."""
    changelog = (ROOT / "CHANGELOG.md").read_text("utf-8")
    [commit] = [each.commit for each in parse_releases(changelog) if each.version == OLD_RELEASE]
    checkout = workstation.root / "root" / OLD_CHECKOUT
    checkout.mkdir()
    archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
    subprocess.run(["tar", "-x", "-C", checkout], input=archive, check=True)
    for python in set(OLD_PYTHONS.values()):
        wheels = checkout.with_name(f"wheels-{python}")
        download_wheels(wheels, STANDARD_EXTRAS, python, checkout)
        workstation.run(f"echo '    /root/{wheels.name}' >> /etc/pip.conf")


def _install_bundles(site: Site) -> None:
    for name in FIRST_HOSTS:
        site.run(f"scp ~/mail/bundles/{name}.bundle root@{name}:")
        site[name].run(f"sh {name}.bundle")


def _upgrade_and_finalize(site: Site) -> None:
    """Follow the manual, whose finalization asks for a confirmation if there is a new level."""
    commands = read_commands("## Upgrade with bundles")
    output = site.run(commands.replace("upgrade finalize", "upgrade finalize --yes"))
    assert f"→{RELEASED_LEVEL}\n" in output
    site.run("mailraft setup ~/mail")
    _install_bundles(site)


def test_hosts_without_python_keep_the_old_release(site: Site) -> None:
    """A new bundle changes nothing on a host that has only Debian's Python, and says what to do."""
    _unpack_old_release(site["workstation"])
    old_site = dataclasses.replace(site, checkout=OLD_CHECKOUT)
    old_guide = old_site.run("cat docs/mail-server.md")
    assert SUBJECT in old_site.run(read_commands("## Three machines", old_guide))

    refused = site["workstation"].try_run("mailraft/deploy/install.sh .venv node gateway")
    assert (refused.returncode, "install-by-hand.md#python" in refused.stdout) == (2, True)
    install_python(site["workstation"])
    site.run("deploy/install.sh .venv node gateway")
    site.change("", *FIRST_HOSTS)
    for name in FIRST_HOSTS:
        listing = "find /opt /etc /var/lib/mailraft/installer -printf '%p %T@\\n'"
        before = (site.list_processes(name), site[name].run(listing))
        refused = site[name].try_run(f"sh {name}.bundle")
        assert (refused.returncode, "install-by-hand.md#python" in refused.stdout) == (2, True)
        refused = site[name].try_run(f"python3 {name}.bundle")
        assert (refused.returncode, "needs Python 3.14" in refused.stdout) == (2, True)
        assert (site.list_processes(name), site[name].run(listing)) == before


def test_the_old_release_is_upgraded_and_rolled_back(site: Site) -> None:
    """Bundles from Debian 13 move both releases of Debian to Python 3.14, back, and there again."""
    for name in FIRST_HOSTS:
        install_python(site[name])
    with deliver_continuously(site, FIRST_HOSTS, "mail1"):
        _install_bundles(site)
        for name in FIRST_HOSTS:
            _check_services(site, site[name])

        dataclasses.replace(site, checkout=OLD_CHECKOUT).change("--downgrade")
        _install_bundles(site)
        for name, python in OLD_PYTHONS.items():
            assert f"mailraft {OLD_RELEASE}\n" in site[name].run("mailraft version")
            _check_services(site, site[name], f"/usr/bin/python{python}")

        _upgrade_and_finalize(site)
        for name in FIRST_HOSTS:
            _check_services(site, site[name])


def test_one_host_is_upgraded_by_the_manual(site: Site) -> None:
    """No message is lost or rejected, and the host's Postfix defers while its gateway is down."""
    host = site["mail3"]
    with deliver_continuously(site, FIRST_HOSTS, host.name):
        site.follow("### 1. Stop the host's services")
        assert site.list_processes(host.name) == {}
        wait_until(lambda: "mail3 4" in site.run("cat ~/attempts"), "a deferral")
        _upgrade_system(site, host)
        site.follow("### 3. Return the host to service")
        _check_services(site, host)
    assert "up to date" in host.run("sh mail3.bundle")


def test_a_host_survives_an_upgrade_without_the_manual(site: Site) -> None:
    """A host that is only upgraded and rebooted serves mail, and a program by hand still runs."""
    host = site["mail2"]
    site.run("tar -c --exclude=.venv --exclude=build . | ssh root@mail2 tar -x -C /srv")
    host.run("/srv/deploy/install.sh /opt/by-hand cli")
    with deliver_continuously(site, FIRST_HOSTS, host.name):
        _upgrade_system(site, host)
        _check_services(site, host)
    host.run("mailraft doctor; /opt/by-hand/bin/mailraft version")
