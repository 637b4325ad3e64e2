"""Builds copies of a Debian root file system that have further packages."""

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path

import debian_hosts

INSTALL = "apt-get install --yes --no-install-recommends"


def derive_root(release: debian_hosts.Release, name: str, commands: Sequence[str]) -> Path:
    """Return a cached copy of the release's root, in which these shell commands have run."""
    base = debian_hosts.build_root(release)
    root = base.with_name(f"{base.name}-{name}")
    marker = root / "complete"
    script = "\n".join(("apt-get update", *commands))
    with root.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if marker.exists() and marker.read_text() == script:
            return root
        shutil.rmtree(root, ignore_errors=True)
        debian_hosts.copy_root(base, root)
        for each in ("resolv.conf", "hosts"):
            shutil.copyfile(f"/etc/{each}", root / "etc" / each)
        # The packages would otherwise start their services on the ports of this machine.
        policy = root / "usr/sbin/policy-rc.d"
        policy.write_text("#!/bin/sh\nexit 101\n")
        policy.chmod(0o755)
        run_in(root, "sh", "-e", "-c", script)
        policy.unlink()
        marker.write_text(script)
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
