"""A workstation and hosts under systemd-nspawn, which run the commands of the manual."""

from __future__ import annotations

import json
import re
import shlex
import shutil
import subprocess
import sys
import textwrap
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest

import debian_hosts
import outside_provider
from debian_hosts import Machine, Release, wait_until
from tidy import ROOT

GUIDE_PAGES = (
    "docs/mail-server.md",
    "docs/upgrade.md",
    "docs/setup.md",
    "docs/install-by-hand.md",
)
GUIDE = "\n".join((ROOT / page).read_text("utf-8") for page in GUIDE_PAGES)
FIRST_HOSTS = ("mail1", "mail2", "mail3")
ADDRESSES = {f"mail{n}": f"192.0.2.{n}" for n in range(1, 5)} | {"workstation": "192.0.2.9"}
CERTIFICATES = "/etc/letsencrypt/live/mail.example.org"
PYTHON = "/opt/python3.14/bin/python3.14"
SUBJECT = "Subject: Harbour walk on Saturday"
ALARM_ADDRESS = "you@example.net"
WEB_URL = "https://mail.example.org"
CSRF_TOKEN = re.compile(r'name="csrf_token" value="(.+?)"')
_APT_PROGRESS = re.compile(
    r"Reading package lists.*^Processing triggers.*?\n", re.DOTALL | re.MULTILINE
)


def read_commands(heading: str, guide: str = GUIDE) -> str:
    """Return the code blocks of a section of the guide, including those of its subsections."""
    level = heading.split(maxsplit=1)[0]
    section = re.split(rf"\n#{{2,{len(level)}}} ", guide.partition(f"\n{heading}\n")[2])[0]
    assert section, f"the guide has no section {heading}"
    return textwrap.dedent("".join(re.findall(r"^    .*\n", section, re.MULTILINE)))


def install_python(machine: Machine) -> None:
    """Install Python as the manual describes, in a shell that has a strict umask."""
    machine.run(f"umask 077\n{read_commands('### Install Python')}")


def list_problems(host: Machine, *checks: str) -> list[str]:
    """Return the warnings and failures of some of the doctor's checks, or of all."""
    options = "".join(f" --only {each}" for each in checks)
    findings = json.loads(host.try_run(f"mailraft doctor --json{options}").stdout)["findings"]
    problems = [each for each in findings if each["status"] in ("warning", "failed")]
    return ["{subject}: {message}: {advice}".format(**each) for each in problems]


@dataclass
class Site:
    """The machines of the trial, and the checkout in which the administrator works."""

    machines: dict[str, Machine]
    outside_mail: Path  # The other provider writes the mail that it receives to this file.
    checkout: str = "mailraft"
    sent: int = 0

    def __getitem__(self, name: str) -> Machine:
        return self.machines[name]

    def follow(self, heading: str) -> str:
        """Run the commands of a section of the guide, and return their output."""
        return self._run_section(heading, read_commands(heading))

    def install_single_host(self, options: str = "") -> None:
        """Follow the guide without its second and third host, and with these options of setup."""
        heading = "## Three machines"
        script = re.sub(r" --host mail[23]=\S+| mail2 mail3", "", read_commands(heading))
        script = script.replace("mailraft setup ~/mail", f"mailraft setup ~/mail {options}")
        assert SUBJECT in self._run_section(heading, script)
        self.sent = 1

    def _run_section(self, heading: str, script: str) -> str:
        output = self.run(script)
        print(f"\n{heading}", *_APT_PROGRESS.sub("", output).splitlines(), sep="\n")
        return output

    def wait_for_outside_mail(self, text: str, deadline_s: float = 180) -> dict[str, Any]:
        """Return the first message with this text that has reached the other provider."""

        def select() -> list[dict[str, Any]]:
            lines = self.outside_mail.read_text().split("\n")[:-1]
            return [each for each in map(json.loads, lines) if text in each["text"]]

        wait_until(select, f"a message with {text!r}", deadline_s)
        return select()[0]

    def run(self, script: str) -> str:
        """Run commands in the administrator's shell on the workstation."""
        shell = f"cd {self.checkout}; [ ! -e .venv ] || . .venv/bin/activate\n"
        return self["workstation"].run(shell + script)

    def copy_checkout(self, version: str = "") -> None:
        """Put this tree on the workstation, optionally as another version."""
        target = self["workstation"].root / "root" / self.checkout
        listing = ("git", "ls-files", "--cached", "--others", "--exclude-standard")
        for name in subprocess.check_output(listing, cwd=ROOT, text=True).splitlines():
            if (ROOT / name).is_file():
                (target / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(ROOT / name, target / name)
        if version:
            project = target / "pyproject.toml"
            text = re.sub(r"(?m)^version = .*", f'version = "{version}"', project.read_text())
            project.write_text(text)

    def change(self, options: str, *hosts: str) -> None:
        """Change the description, and copy the new bundles without installing them."""
        self.run(f"mailraft setup ~/mail {options}")
        for host in hosts:
            self.run(f"scp ~/mail/bundles/{host}.bundle root@{host}:")

    def deliver(self, sender: str, reader: str) -> None:
        """Submit a mail on one host, and read it over IMAP on another."""
        self.sent += 1
        curl = "curl --silent --show-error --user alice:secret --connect-to"
        self.run(
            f"{curl} ::{sender}: --ssl-reqd smtp://mail.example.org:587 --retry 5 "
            "--retry-all-errors --upload-file tests/data/plain.eml "
            "--mail-from alice@example.org --mail-rcpt alice@example.org"
        )
        fetch = f"{curl} ::{reader}: 'imaps://mail.example.org/INBOX;UID={self.sent}' || true"

        def has_arrived() -> bool:
            self[sender].run("postqueue -f")
            return SUBJECT in self.run(fetch)

        wait_until(has_arrived, f"mail {self.sent} to arrive")

    def browse(self, user: str, host: str, path: str, *options: str) -> str:
        """Request a page from one host with a user's cookies. curl verifies the certificate."""
        return self.run(
            f"curl --silent --show-error --fail-with-body --location --connect-to ::{host}: "
            f"--cookie ~/{user}.jar --cookie-jar ~/{user}.jar {shlex.join(options)} {WEB_URL}{path}"
        )

    def submit(self, user: str, host: str, path: str, **fields: str) -> str:
        """Fill in the form on a page, and return the page that follows."""
        fields["csrf_token"] = CSRF_TOKEN.findall(self.browse(user, host, path))[0]
        return self.browse(user, host, path, "--data", urlencode(fields))

    def wait_until_healthy(self) -> None:
        """Wait until the cluster has no alarm."""
        wait_until(lambda: self.run("mailraft cluster status || true").startswith("OK"), "OK")

    def list_processes(self, host: str) -> dict[str, tuple[str, str]]:
        """Return the id and the executable of the main process of each mailraft unit."""
        units = self[host].run("systemctl list-units --plain --no-legend 'mailraft-*.service'")
        processes = {}
        for unit in (line.split()[0] for line in units.splitlines()):
            pid = self[host].run(f"systemctl show --value --property MainPID {unit}").strip()
            command = self[host].run(f"cat /proc/{pid}/cmdline")
            processes[unit.removesuffix(".service")] = (pid, command.split("\0")[0])
        return processes


def issue_certificate(directory: Path) -> tuple[str, str]:
    """Return a new self-issued certificate for mail.example.org, and its key."""
    certificate, key = directory / "fullchain.pem", directory / "privkey.pem"
    subprocess.run(
        [
            *("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "90"),
            *("-subj", "/CN=mail.example.org", "-addext", "subjectAltName=DNS:mail.example.org"),
            *("-out", certificate, "-keyout", key),
        ],
        check=True,
        capture_output=True,
    )
    return certificate.read_text(), key.read_text()


@contextmanager
def _run_outside_provider(directory: Path, workstation: Machine) -> Iterator[Path]:
    """Serve example.net at the workstation's address, and yield the file with its mail."""
    path = directory / "outside-mail.jsonl"
    command = [
        *("ip", "netns", "exec", workstation.namespace),
        *(sys.executable, "-I", outside_provider.__file__, ADDRESSES[workstation.name]),
        *(directory / "fullchain.pem", directory / "privkey.pem"),
    ]
    with path.open("w") as output, subprocess.Popen(command, stdout=output) as process:
        try:
            yield path
        finally:
            process.kill()


@contextmanager
def create_site(
    directory: Path,
    releases: Mapping[str, Release],
    *,
    roots: Mapping[str, Path] | None = None,
    has_python: bool = True,
) -> Iterator[Site]:
    """Yield machines that have what the guide requires, and nothing of mailraft.

    `roots` names further machines, each with a root file system that the caller has built.
    """
    if reason := debian_hosts.find_missing_requirement():
        pytest.skip(reason)
    if shutil.which("micromamba") is None:
        pytest.skip("micromamba is not installed")
    bases = {name: debian_hosts.build_root(release) for name, release in releases.items()}
    bases |= roots or {}
    for base in set(bases.values()):
        debian_hosts.provide_micromamba(base)
    certificate, key = issue_certificate(directory)
    subprocess.run(["ssh-keygen", "-q", "-N", "", "-f", directory / "ssh"], check=True)
    names = ["127.0.0.1 localhost", *(f"{address} {name}" for name, address in ADDRESSES.items())]
    names += [f"{ADDRESSES[each]} mail.example.org" for each in FIRST_HOSTS]
    with (
        debian_hosts.create_machines(bases, directory, ADDRESSES) as machines,
        _run_outside_provider(directory, machines["workstation"]) as outside_mail,
    ):
        for name, machine in machines.items():
            machine.write("/etc/hostname", f"{name}\n")
            machine.write("/etc/hosts", "\n".join([*names, ""]))
            machine.write("/etc/resolv.conf", f"nameserver {ADDRESSES['workstation']}\n")
            machine.write("/usr/local/share/ca-certificates/trial.crt", certificate)
            if name == "workstation":
                machine.write("root/.ssh/id_rsa", (directory / "ssh").read_text(), 0o600)
                machine.write("root/.ssh/config", "StrictHostKeyChecking accept-new\n")
                # The administrator is root here.
                machine.write("/usr/local/bin/sudo", '#!/bin/sh\nexec "$@"\n', 0o755)
            else:
                machine.write("root/.ssh/authorized_keys", (directory / "ssh.pub").read_text())
                machine.write(f"{CERTIFICATES}/fullchain.pem", certificate)
                machine.write(f"{CERTIFICATES}/privkey.pem", key, 0o600)
            machine.boot()
            machine.run(
                "cat /usr/local/share/ca-certificates/* >> /etc/ssl/certs/ca-certificates.crt"
            )
            if has_python:
                install_python(machine)
        created = Site(machines, outside_mail)
        created.copy_checkout()
        yield created
