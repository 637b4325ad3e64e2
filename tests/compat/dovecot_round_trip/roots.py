"""Builds root file systems that have the Dovecot of a Debian release."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import debian_hosts

PACKAGES = ("dovecot-imapd", "dovecot-lmtpd", "dovecot-pop3d", "dovecot-sieve")
VMAIL_ID = 5000


def build_dovecot_root(release: debian_hosts.Release) -> Path:
    """Return a cached copy of the release's root, with Dovecot and the user vmail."""
    base = debian_hosts.build_root(release)
    root = base.with_name(f"{base.name}-dovecot")
    marker = root / "complete"
    if marker.exists() and marker.read_text() == " ".join(PACKAGES):
        return root
    shutil.rmtree(root, ignore_errors=True)
    subprocess.run(["cp", "--archive", base, root], check=True)
    for name in ("resolv.conf", "hosts"):
        shutil.copyfile(f"/etc/{name}", root / "etc" / name)
    # The packages would otherwise start Dovecot on the ports of this machine.
    policy = root / "usr/sbin/policy-rc.d"
    policy.write_text("#!/bin/sh\nexit 101\n")
    policy.chmod(0o755)
    run_in(root, "apt-get", "update")
    run_in(root, "apt-get", "install", "--yes", "--no-install-recommends", *PACKAGES)
    run_in(root, "useradd", "--uid", str(VMAIL_ID), "--user-group", "vmail")
    marker.write_text(" ".join(PACKAGES))
    return root


def run_in(root: Path, *command: str, stdin: bytes = b"") -> str:
    """Run a command in a root file system, assert that it succeeds, and return its output."""
    result = subprocess.run(
        ["chroot", root, *command],
        input=stdin,
        env={**os.environ, "PATH": debian_hosts.PATH, "DEBIAN_FRONTEND": "noninteractive"},
        capture_output=True,
        timeout=debian_hosts.COMMAND_DEADLINE_S,
        check=False,
    )
    assert result.returncode == 0, (result.stdout + result.stderr).decode()
    return result.stdout.decode()
