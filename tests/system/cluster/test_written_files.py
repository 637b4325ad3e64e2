"""Traces the files that real processes write, and compares them with the directories they check.

With -s, the test prints what each process has written.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import smtplib
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

import pytest

from commands import COMMAND, DEADLINE_S
from doctor_host import DOMAIN, InstalledHost
from mailraft.cluster.control.topology.addresses import split_address
from mailraft.cluster.local import ports
from mailraft.cluster.volumes.mounts import MountTable
from mailraft.gateway.common.spool import BUFFER_MAX_BYTES
from mailraft.wire.server.access import Role

pytestmark = [pytest.mark.xdist_group("processes"), pytest.mark.slow, pytest.mark.timeout(600)]

ACCOUNT = f"alice@{DOMAIN}"
IMPORTED_MESSAGES = 20
# Only a very large account makes the temporary tables of a command outgrow SQLite's cache.
FILL_TEMPORARY_TABLE = """
import sqlite3
from mailraft.cluster.volumes.commands import check_temporary_files
check_temporary_files()
sqlite3.connect("").execute("CREATE TABLE large AS SELECT randomblob(8000000)")
"""
_CALLS = "%file,write,writev,pwrite64,pwritev,pwritev2"
# Opening a file for writing counts, because a process could write to it through mmap.
_OPENED = re.compile(r"open\w*\(.*O_(?:WRONLY|RDWR).* = \d+<(/[^>]*)>")
_WRITTEN = re.compile(r"write\w*\(\d+<(/[^>]*)>.* = (\d+)$")
# A check begins with a lookup of DIRECTORY/. and so leaves its directory in the trace.
_CHECKED = re.compile(r'stat\w*\(.*"(/[^"]*)/\."')
_NOT_STORED = ("/dev/null", "/proc/")


class TracedRun:
    """Runs commands under strace, with `require_encryption` and without TMPDIR."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        mounts = MountTable(Path("/proc/self/mountinfo"))
        used = (directory.resolve(), Path("/var/tmp").resolve())
        volumes = [next(filter(mounts.find_volume, (each, *each.parents))) for each in used]
        self._environment = {
            **{name: value for name, value in os.environ.items() if "TMPDIR" not in name},
            "MAILRAFT_REQUIRE_ENCRYPTION": "true",
            "MAILRAFT_TRUSTED_VOLUMES": json.dumps(list(map(str, volumes))),
            "PYTHONDONTWRITEBYTECODE": "1",
        }
        self.names: list[str] = []

    def start(self, name: str, *command: str | Path) -> subprocess.Popen[bytes]:
        self.names.append(name)
        # With a filter for the status, strace prints each call of a thread on one line.
        options = ("-f", "--seccomp-bpf", "-y", "-s0", "-estatus=successful,failed", f"-e{_CALLS}")
        return subprocess.Popen(
            ["strace", *options, "-o", self._directory / f"{name}.trace", *command],
            env=self._environment,
            cwd=self._directory,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )

    def run(self, name: str, *arguments: str | Path, program: Sequence[str] = COMMAND) -> None:
        with self.start(name, *program, *arguments) as process:
            output, _ = process.communicate(timeout=DEADLINE_S)
        assert process.returncode == 0, output.decode()

    def read(self, name: str) -> tuple[Counter[Path], set[Path]]:
        """Return the bytes written to each file, and the files that no earlier check covered."""
        checked: list[Path] = []
        sizes: Counter[Path] = Counter()
        unchecked = set()
        for line in (self._directory / f"{name}.trace").read_text().splitlines():
            if match := _CHECKED.search(line):
                checked.append(Path(match[1]).resolve())
            match = _OPENED.search(line) or _WRITTEN.search(line)
            if match and not match[1].startswith(_NOT_STORED):
                path = Path(match[1])
                sizes[path] += int(match[2]) if match.re is _WRITTEN else 0
                if not any(map(path.is_relative_to, checked)):
                    unchecked.add(path)
        return sizes, unchecked


def _build_message(number: int, body_bytes: int) -> bytes:
    header = f"Message-ID: <{number}@example.net>\r\nSubject: {number}\r\n\r\n"
    return header.encode() + (b"x" * 62 + b"\r\n") * (body_bytes // 64)


def stop(process: subprocess.Popen[bytes]) -> None:
    """Stop a server that was started with --with-parent, by closing its standard input."""
    process.communicate(timeout=DEADLINE_S)


def _sum_below(sizes: Counter[Path], directory: Path) -> int:
    below = (path for path in sizes if path.is_relative_to(directory.resolve()))
    return sum(sizes[path] for path in below)


@pytest.mark.skipif(shutil.which("strace") is None, reason="strace is not installed")
def test_mail_is_written_only_to_checked_directories(tmp_path: Path) -> None:
    """No process writes any file outside the directories that it has checked before."""
    host = InstalledHost(tmp_path / "host")
    host.issue("router", Role.ROUTER)
    router, metrics = (f"127.0.0.1:{port}" for port in ports.choose(2))
    host.values["router"] = {
        "map_file": "map.json",
        "certs_folder": "certs",
        "listen_address": router,
        "metrics_address": metrics,
        "drain_s": 0,
    }
    for name in host.values:
        host.write_settings(name, log_level="error")
    source, state, store, scratch, export = (
        tmp_path / name for name in ("source", "state", "store", "scratch", "export")
    )
    for each in (source, state, scratch):
        each.mkdir()
    for number in range(IMPORTED_MESSAGES):
        (source / f"{number}.eml").write_bytes(_build_message(number, 1024))
    traced = TracedRun(tmp_path)
    admin = ("--server", router, "--certs", host.admin / "admin.pem")
    with ExitStack() as servers:
        for name in host.values:
            options = ("--config", host.directory / f"{name}.toml", "--with-parent")
            servers.callback(stop, traced.start(name, *COMMAND, name.partition("-")[0], *options))
        deadline = time.monotonic() + DEADLINE_S
        while not all(host.fetch(name, "/readyz") for name in host.values):
            assert time.monotonic() < deadline, "the servers did not become ready"
            time.sleep(0.2)
        state_option = ("--state", state / "alice")
        traced.run("import", "mail", "import", ACCOUNT, source, "--create", *state_option, *admin)
        lmtp_host, lmtp_port = split_address(host.get_address("lmtp"))
        with smtplib.LMTP(lmtp_host, lmtp_port, "localhost", timeout=DEADLINE_S) as lmtp:
            lmtp.sendmail("bob@example.net", [ACCOUNT], _build_message(-1, 1024))
            lmtp.sendmail("bob@example.net", [ACCOUNT], _build_message(-2, 8 * BUFFER_MAX_BYTES))
        traced.run("backup", "backup", "create", "--store", store, *admin)
        restore = ("restore", "account", ACCOUNT, "--store", store, *admin)
        traced.run("restore", *restore, "--into", f"bob@{DOMAIN}")
        traced.run("restore-scratch", *restore, "--scratch", scratch)
        traced.run("export", "mail", "export", f"bob@{DOMAIN}", export, *admin)
    traced.run("sqlite", "-c", FILL_TEMPORARY_TABLE, program=[sys.executable])
    written = {}
    for name in traced.names:
        written[name], unchecked = traced.read(name)
        print(f"{name}: {len(written[name])} files, {written[name].total():,} bytes")
        assert unchecked == set(), name
    # These show that the trace has seen each kind of file.
    temporary = Path("/var/tmp")
    assert _sum_below(written["node-1"], host.root / "node-1") > 0
    assert _sum_below(written["gateway"], temporary) > 7 * BUFFER_MAX_BYTES
    assert _sum_below(written["import"], state) > 0
    assert _sum_below(written["backup"], store) > 0
    assert _sum_below(written["restore"], temporary) > 0
    assert _sum_below(written["sqlite"], temporary) > 0
    assert _sum_below(written["restore-scratch"], scratch) > 0
    assert _sum_below(written["export"], export) > 8 * BUFFER_MAX_BYTES
    assert not written["router"]
