"""Round-trip test of the import and export commands.

`make roundtrip CORPUS=directory` runs it with another corpus.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from mailraft.client import AsyncClient
from mailraft.cluster.errors import CorpusError
from mailraft.cluster.local.cluster import LocalCluster
from mailraft.migrate.corpus import default_path
from mailraft.migrate.imports.importer import check_size
from mailraft.migrate.sources.reading import FileSource
from mailraft.migrate.sources.source import SkippedItem, SourceMessage
from mailraft.wire.limits import UPLOAD_MAX_BYTES

pytestmark = [pytest.mark.xdist_group("processes"), pytest.mark.timeout(900)]

CORPUS = Path(os.environ.get("MAILRAFT_ROUNDTRIP_CORPUS") or default_path())
COMMAND_DEADLINE_S = 600.0
FETCHES = 16  # This many fetches run concurrently.
# An import exits with this status if it skipped a message.
SKIPPED = 1


class MailCommands:
    """A helper that runs `mailraft mail` commands against a cluster."""

    def __init__(self, cluster: LocalCluster) -> None:
        self._connection_options = (
            "--server",
            cluster.router_address,
            "--certs",
            str(cluster.certs_folder),
        )

    async def run(self, *arguments: str, may_skip: bool = False) -> dict[str, object]:
        """Run a `mailraft mail` subcommand and return its parsed JSON output."""
        return await asyncio.to_thread(self._run, arguments, may_skip)

    def _run(self, arguments: tuple[str, ...], may_skip: bool) -> dict[str, object]:
        process = subprocess.run(
            (
                *(sys.executable, "-P", "-m", "mailraft.cluster.cli", "mail"),
                *(*arguments, "-o", "json", *self._connection_options),
            ),
            check=False,
            capture_output=True,
            timeout=COMMAND_DEADLINE_S,
        )
        allowed = (0, SKIPPED) if may_skip else (0,)
        assert process.returncode in allowed, process.stderr.decode()
        # If a message was skipped, an error object follows the result.
        output: dict[str, object]
        output, _ = json.JSONDecoder().raw_decode(process.stdout.decode())
        return output


async def fetch_digests(client: AsyncClient, account: str) -> list[str]:
    """Return the SHA-256 digest of each of the account's messages, in UID order."""
    ids = [each.id async for each in client.iter_messages(account, page_size=500)]
    hashes: list[str] = []
    for start in range(0, len(ids), FETCHES):
        group = ids[start : start + FETCHES]
        raws = await asyncio.gather(*(client.fetch_body(account, one) for one in group))
        hashes += [hashlib.sha256(raw).hexdigest() for raw in raws]
    return hashes


@pytest.mark.slow
async def test_export_and_reimport_preserve_messages(
    cluster: LocalCluster, client: AsyncClient, tmp_path: Path
) -> None:
    """Exporting a corpus as mbox or Maildir and importing it again preserves bytes and order.

    The import reports every message that it skips.
    """
    expected, problems = [], 0
    for each in FileSource(CORPUS, UPLOAD_MAX_BYTES):
        try:
            if isinstance(each, SourceMessage):
                raw = check_size(each.read() or b"", UPLOAD_MAX_BYTES)
                expected.append(hashlib.sha256(raw).hexdigest())
        except CorpusError:
            problems += 1
        problems += isinstance(each, SkippedItem) and each.lost
    mail = MailCommands(cluster)
    started_s = time.monotonic()
    state = ("--state", str(tmp_path / "first.state"))
    report = await mail.run("import", "first", str(CORPUS), "--create", *state, may_skip=True)
    skipped = report["skipped"]
    assert isinstance(skipped, list)
    assert (report["imported"], len(skipped)) == (len(expected), problems)
    assert await fetch_digests(client, "first") == expected
    print(f"\n{report['imported']} imported, {len(skipped)} skipped: {_format_elapsed(started_s)}")
    for format_ in ("mbox", "maildir"):
        started_s = time.monotonic()
        out = str(tmp_path / format_)
        report = await mail.run("export", "first", out, "--format", format_)
        assert (report["exported"], report["skipped"]) == (len(expected), [])
        print(f"{report['exported']} exported as {format_}: {_format_elapsed(started_s)}")
        started_s = time.monotonic()
        state = ("--state", str(tmp_path / f"{format_}.state"))
        report = await mail.run("import", f"from-{format_}", out, "--create", *state)
        assert (report["imported"], report["skipped"]) == (len(expected), [])
        assert await fetch_digests(client, f"from-{format_}") == expected
        print(
            f"{report['imported']} imported from {format_}, bytes equal: "
            f"{_format_elapsed(started_s)}"
        )


def _format_elapsed(started_s: float) -> str:
    return f"{time.monotonic() - started_s:.1f} s"
