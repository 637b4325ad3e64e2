"""Tests that neither an import nor an export gives anybody more rights than its source did."""

from __future__ import annotations

import pytest

from imap_gateway import run_single_node
from mailraft.accounts.shares.policy import SharingPolicy
from mailraft.client import AsyncClient
from mailraft.client.calls import INBOX_ID
from mailraft.common.errors import SettingsError
from mailraft.migrate.acl_files import parse_imap_acl
from mailraft.migrate.exports.exporter import Exporter
from mailraft.migrate.exports.files_target import MaildirTarget
from mailraft.migrate.global_acl import GlobalAcl
from mailraft.migrate.imports.account import ImportAccount
from mailraft.migrate.imports.mailboxes import TargetMailbox
from mailraft.migrate.imports.report import ImportReport
from mailraft.migrate.imports.rights import RightsImport, SourceAclSettings
from mailraft.migrate.imports.state import ImportState
from mailraft.migrate.sources.source import SourceFolder

OWNER = "ann@a.test"
BOB = "bob@a.test"


@pytest.fixture
async def client(tmp_path):
    """Yield a client of a node with users in two domains."""
    async with (
        run_single_node(tmp_path / "node") as node,
        AsyncClient(node, insecure=True) as client,
    ):
        for each in (OWNER, BOB, "eve@b.test"):
            await client.create_account(each)
        yield client


@pytest.fixture
def carry(client, tmp_path):
    """Return a function that imports GETACL responses into one mailbox, and returns its rights."""

    async def run(*responses, **settings):
        acls = [parse_imap_acl(each.items(), OWNER) for each in responses]
        targets = [TargetMailbox(SourceFolder(("Pay",), acl=each), INBOX_ID, 1) for each in acls]
        policy = SharingPolicy(allow_other_domains=True)
        run.report = ImportReport()
        with ImportState.open(tmp_path / "state", OWNER) as state:
            account = ImportAccount(client, OWNER, state, run.report)
            await RightsImport(
                account, policy, SourceAclSettings(OWNER, **settings), dry_run=False
            ).run(targets)
        return {each.grantee.name: each.rights for each in await client.list_rights(OWNER)}

    return run


async def test_a_global_entry_in_getacl_only_restricts(carry):
    """It matches the owner's name for the folder, and may or may not match the grantee's."""
    assert await carry({BOB: "lrs"}) == {BOB: "lrs"}
    assert await carry({BOB: "lrs", f"#{BOB}": "l"}) == {BOB: "l"}
    assert await carry({BOB: "l", f"#{BOB}": "lrs"}) == {BOB: "l"}
    for other in ("#anyone", "#$staff", f"-#{BOB}"):
        assert await carry({BOB: "lrs", other: "l"}) == {}
    assert await carry({f"#{BOB}": "lr"}) == {}
    assert carry.report.skipped


@pytest.mark.parametrize("prefix", ["Shared/%%u/", "Shared/$user/"])
async def test_the_global_file_applies_by_the_shared_name(carry, tmp_path, prefix):
    """Patterns for other namespaces have no effect, and an invalid line stops the import."""
    path = tmp_path / "global"
    path.write_text(f'Pay anyone lr\nPublic/* anyone lr\n"Shared/{OWNER}/P?y" user={BOB} ls\n')
    assert await carry({BOB: "lr"}, global_acl=GlobalAcl(path, prefix)) == {BOB: "ls"}
    path.write_text("# comment\n* bob l\n")
    with pytest.raises(SettingsError, match="line 2"):
        GlobalAcl(path, prefix)


async def test_a_name_does_not_reach_another_user(carry, client):
    """An entry that had no effect in the source, or meant somebody else, is not imported."""
    assert await carry({"bob": "lr"}) == {BOB: "lr"}
    assert await carry({"bob": "lr"}, has_domains=True) == {}
    assert await carry({"Bob@a.test": "lr"}) == {}
    assert await carry({BOB: "lr"}, master_user=BOB) == {}
    await client.create_account("bob")
    assert await carry({"bob": "lr"}) == {}


async def test_what_cannot_be_kept_is_reported(carry):
    """A private folder that shares its mailbox stays private, and a restricted owner is named."""
    assert await carry({BOB: "lr"}, {}) == {}
    assert "same mailbox" in carry.report.skipped[0]
    await carry({OWNER: "lra"})
    assert "restricts the owner" in carry.report.notes[0]


async def test_exported_rights_of_anyone_stay_in_the_domain(carry, client, tmp_path):
    """A user of another domain gets them neither through `anyone` nor through the own entry."""
    rights = {"$anyone@a.test": "lr", BOB: "lrs", "eve@b.test": "l"}
    assert await carry(rights) == {"": "lr", BOB: "lrs", "eve@b.test": "l"}
    await Exporter(client, OWNER, MaildirTarget(tmp_path / "out")).run()
    assert (tmp_path / "out/dovecot-acl").read_text() == (
        f"group=anyone@a.test lr\nuser={BOB} lrs\nuser=eve@b.test l\n"
    )
