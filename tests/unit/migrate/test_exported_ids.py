"""Tests that the import of an export reuses no UID, and translates the mailbox IDs in scripts."""

from __future__ import annotations

import asyncio

import pytest
from tests.unit.accounts.test_copied_scripts import NAMED, create_filter, list_named_mailboxes
from tests.unit.accounts.test_copied_uids import append, read_uids
from tests.unit.migrate.test_mailfiles import SilentProgress
from typer.testing import CliRunner

from mailraft.accounts.scripts.store import AccountScripts
from mailraft.accounts.uid_gaps import UID_GAP_MIN
from mailraft.cluster.cli import app
from mailraft.migrate.comparison.account import compare_account
from mailraft.migrate.comparison.differences import ALL_KINDS, DifferenceKind
from mailraft.migrate.comparison.digests import ContentDigests
from mailraft.migrate.imports.documents import ScriptImport
from mailraft.migrate.imports.importer import Importer
from mailraft.migrate.imports.mode import ImportMode
from mailraft.migrate.imports.state import ImportState
from mailraft.migrate.sources.reading import FileSource
from mailraft.migrate.sources.sieve_scripts import find_scripts
from mailraft.wire import feature_levels
from site_builder import InProcessSite

ANN, AMY = "ann", "amy"


@pytest.fixture
async def site(tmp_path):
    """Yield a node whose IDs count from 1, where ann has a filter and a message, and amy not."""
    level = feature_levels.UNIQUE_IDS - 1
    async with InProcessSite(tmp_path / "node", feature_level=level, fixed_port=True) as site:
        client = site.connect()
        await create_filter(client)
        await append(client, ANN, "a")
        await client.create_account(AMY)
        yield site


async def run(site, *arguments, status=0):
    """Run a subcommand of `mailraft mail`, check its exit status, and return its output."""
    line = ["mail", *map(str, arguments), "--server", site.addresses["node"], "--insecure"]
    result = await asyncio.to_thread(CliRunner().invoke, app, line)
    assert result.exit_code == status, result.output
    return result.output


@pytest.mark.slow
@pytest.mark.parametrize("format_", ["maildir", "mbox"])
async def test_new_mail_gets_no_uid_that_the_export_may_lack(site, tmp_path, format_):
    """A later export is imported without an error, and does not widen the gap."""
    client, export = site.connect(), tmp_path / "export"
    await run(site, "export", ANN, export, "--format", format_)
    await run(site, "import", AMY, export, "--keep-uids")
    found = await read_uids(client, AMY)
    assert found["INBOX"][0] == {1: "a"}
    assert all(uid_next > UID_GAP_MIN for _, uid_next in found.values())
    await append(client, ANN, "b")
    await run(site, "export", ANN, export, "--format", format_)
    assert "1 messages in INBOX have new UIDs" in await run(site, "import", AMY, export)
    uid = found["INBOX"][1]
    assert await read_uids(client, AMY) == found | {"INBOX": ({1: "a", uid: "b"}, uid + 1)}


@pytest.mark.slow
async def test_without_a_gap_a_later_export_keeps_its_uids(site, tmp_path):
    """The last import leaves the gap."""
    client, export = site.connect(), tmp_path / "export"
    await run(site, "export", ANN, export)
    await run(site, "import", AMY, export, "--keep-uids", "--no-uid-gap")
    assert await read_uids(client, AMY) == await read_uids(client, ANN)
    await append(client, ANN, "b")
    await run(site, "export", ANN, export)
    await run(site, "import", AMY, export)
    subjects, uid_next = (await read_uids(client, AMY))["INBOX"]
    assert subjects == {1: "a", 2: "b"}
    assert uid_next > UID_GAP_MIN


@pytest.mark.slow
@pytest.mark.parametrize("format_", ["maildir", "mbox"])
async def test_an_imported_script_names_the_imported_mailboxes(
    site, tmp_path, monkeypatch, format_
):
    """While the mail is imported it names none. A run that has lost its state accepts it."""
    client, export = site.connect(), tmp_path / "export"
    await run(site, "export", ANN, export, "--format", format_)
    with monkeypatch.context() as patch:
        patch.setattr(ScriptImport, "adapt_mailbox_names", lambda *_: asyncio.sleep(0))
        await run(site, "import", AMY, export)
    assert await list_named_mailboxes(client, AMY) == [None, None]
    for options in ((), (), ("--state", tmp_path / "other.db")):
        await run(site, "import", AMY, export, *options)
        assert await list_named_mailboxes(client, AMY) == NAMED
    computing = b'require ["mailboxid", "variables"]; if mailboxidexists "${1}" {}'
    await AccountScripts(client, ANN).put("other", computing)
    await run(site, "export", ANN, export, "--format", format_)
    assert '"other" computes mailbox IDs' in await run(site, "import", AMY, export)


@pytest.mark.slow
async def test_without_a_gap_a_taken_uid_is_an_error(site, tmp_path):
    """A client may know the UID as a message that has been expunged since."""
    client, export = site.connect(), tmp_path / "export"
    await run(site, "export", ANN, export)
    await run(site, "import", AMY, export, "--keep-uids", "--no-uid-gap")
    await client.expunge_messages(AMY, [await append(client, AMY, "other")])
    await append(client, ANN, "b")
    await run(site, "export", ANN, export)
    assert "had already taken them" in await run(site, "import", AMY, export, status=1)


async def test_a_migration_leaves_no_gap(site, tmp_path):
    """Its last import has all UIDs of the source."""
    client, export = site.connect(), tmp_path / "export"
    await run(site, "export", ANN, export)
    with ImportState.open(tmp_path / "state.db", AMY) as state:
        importer = Importer(client, AMY, FileSource(export, 1 << 20), state, "", SilentProgress())
        await importer.run(keep_uids=True, mode=ImportMode.BEFORE_MOVE)
    assert await read_uids(client, AMY) == await read_uids(client, ANN)


async def test_a_comparison_accepts_the_new_ids(site, tmp_path):
    """It still reports a script that names another mailbox."""
    client, export = site.connect(), tmp_path / "export"
    await run(site, "export", ANN, export, "--format", "maildir")
    await run(site, "import", AMY, export, "--keep-uids")

    async def list_differences():
        source, scripts = FileSource(export, 1 << 20), find_scripts(export)
        comparison = await compare_account(client, AMY, source, scripts, ContentDigests())
        return [each.kind for each in comparison.tables.iter_differences(ALL_KINDS)]

    assert await list_differences() == []
    scripts = AccountScripts(client, AMY)
    await scripts.put("main", (await scripts.get("main")).replace(b'"F2"', b'"F3"'))
    assert await list_differences() == [DifferenceKind.CHANGED_SCRIPT]
