"""`mailraft debug bundle` does not include any mail data of a running cluster."""

from __future__ import annotations

import base64
import gzip
import json
import re
import tarfile
from email import message_from_bytes
from pathlib import Path

import pytest

import commands
from mailraft.client import AsyncClient
from mailraft.cluster.local.cluster import LocalCluster

CORPUS = Path(__file__).parents[2] / "data"
ACCOUNTS = ("ada.lovelace@example.org", "charles.babbage")
# Short words occur both in messages and in this program, so they do not indicate a leak.
WORD_CHARS_MIN = 12


async def deliver_corpus(client: AsyncClient) -> set[bytes]:
    """Deliver the corpus and return the account names and long words that must not leak."""
    words = {account.encode() for account in ACCOUNTS}
    for account in ACCOUNTS:
        await client.create_account(account)
    for path in sorted(CORPUS.glob("*.eml")):
        raw = path.read_bytes()
        await client.deliver(raw, to=list(ACCOUNTS))
        subject = str(message_from_bytes(raw)["subject"] or "").encode()
        words |= {subject} if len(subject) >= WORD_CHARS_MIN else set()
        words |= set(re.findall(rb"[\w.+/=-]{%d,60}" % WORD_CHARS_MIN, raw)[:50])
    return words


def read_source_code() -> bytes:
    """Return the lowercased source code, whose method, header and metric names are not leaks."""
    root = Path(__file__).parents[3]
    code = b"".join(
        path.read_bytes()
        for package in ("node", "router", "client", "cluster", "proto")
        for path in (root / package).rglob("*.py")
    )
    return code.lower()


@pytest.mark.slow
async def test_bundle_contains_no_mail_account_names_or_keys(
    cluster: LocalCluster, client: AsyncClient, tmp_path: Path
) -> None:
    """The bundle has the diagnostic files but no private data, in plain text or in base64."""
    program = read_source_code()
    words = {word for word in await deliver_corpus(client) if word.lower() not in program}
    assert len(words) > 100, "inconclusive: too few samples"
    # This writes an audit record.
    await commands.run("rebalance", "plan", *commands.build_connection_options(cluster))
    path = tmp_path / "bundle.tar.gz"
    # An operator runs the command in the directory that contains `.mailraft`.
    home = cluster.folder.parent / "home"
    home.mkdir()
    (home / ".mailraft").symlink_to(cluster.folder)
    for redact in ("--redact", "--no-redact"):
        path.unlink(missing_ok=True)
        print(await commands.run("debug", "bundle", str(path), redact, directory=home))
        content = gzip.decompress(path.read_bytes())
        leaked = [word for word in words if word in content or base64.b64encode(word) in content]
        assert not leaked, leaked
        assert b"PRIVATE KEY" not in content
        assert cluster.certs_folder is not None
        for key in [*cluster.certs_folder.glob("*.key"), *cluster.certs_folder.glob("*.pem")]:
            secret = key.read_text().splitlines()[1].encode()
            assert secret not in content, key
        with tarfile.open(path) as archive:
            top_directory = archive.getnames()[0].partition("/")[0]
            names = {each.partition("/")[2] for each in archive.getnames()}
            status = archive.extractfile(f"{top_directory}/status.json")
            assert status is not None
            cluster_status = json.load(status)
        assert {"versions.json", "status.json", "settings.json", "map.json"} <= names
        for process in ("n1", "n2", "n3", "router"):
            assert f"configuration/{process}.json" in names
            assert f"logs/{process}.log" in names
            assert f"metrics/{process}.txt" in names
        assert any(each.startswith("audit/") for each in names)
        assert len(cluster_status["nodes"]) == 3
        assert cluster_status["nodes"][0]["version"]
