"""Tests that the mailbox IDs in a Sieve script (RFC 9042) name the same mailboxes in a copy."""

from __future__ import annotations

import re

import pytest

from damage_sweep import BackedUpSite, run_target
from intercepted_calls import intercept_calls
from mailraft.accounts.copy.mirror import AccountMirror
from mailraft.accounts.renaming.account import rename_account
from mailraft.accounts.scripts import mailbox_ids
from mailraft.accounts.scripts.mailbox_ids import translate_mailbox_ids
from mailraft.accounts.scripts.store import AccountScripts
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.backup.restoring.restore import restore_cluster
from mailraft.wire import feature_levels
from site_builder import InProcessSite

ANN, AMY = "ann", "amy"
SCRIPT = """require ["fileinto", "mailboxid"];\r
if mailboxidexists "{deleted}" {{ stop; }}\r
fileinto :mailboxid "{renamed}" "Doctor";\r
"""
# The mailboxes that the script of `create_filter` names.
NAMED = [None, "Medical"]


@pytest.fixture
async def site(tmp_path):
    """Yield a node with the account ann, and a store with its backup."""
    async with run_target(tmp_path / "old") as (target, node):
        await create_filter(target.client)
        site = BackedUpSite(target, node, DirectoryStore(tmp_path / "store", create=True))
        await site.back_up()
        yield site


async def create_filter(client, name=ANN):
    """Create an account whose script names a mailbox that is deleted, and one that is renamed."""
    await client.create_account(name)
    old, doctor, _ = [await client.create_mailbox(name, each) for each in ("Old", "Doctor", "Team")]
    source = SCRIPT.format(deleted=old.id, renamed=doctor.id).encode()
    await AccountScripts(client, name).put("main", source, activate=True)
    await client.delete_mailbox(name, old.id)
    await client.update_mailbox(name, doctor.id, name="Medical")


async def list_named_mailboxes(client, name):
    """Return the name of the mailbox for each ID in an account's script, or None if it has none."""
    names = {each.id: each.name for each in await client.list_mailboxes(name)}
    source = await AccountScripts(client, name).get("main")
    return [names.get(each) for each in re.findall(r'"(F\w+)"', source.decode())]


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ('fileinto :MailboxId "F2" "F2"; # F2\r\n', 'fileinto :MailboxId "Fa" "F2"; # F2\r\n'),
        (
            'if anyof(mailboxidexists ["F3",\r\n"F2"], header "F2" "F2") {}',
            'if anyof(mailboxidexists ["F2",\r\n"Fa"], header "F2" "F2") {}',
        ),
        (
            'set "Box" "F2"; set "key" "F2"; fileinto :mailboxid "${bOX}" "é";',
            'set "Box" "Fa"; set "key" "F2"; fileinto :mailboxid "${bOX}" "é";',
        ),
        (
            'if mailboxidexists ["F9", "S0-F2", "x"] {}',
            'if mailboxidexists ["F0", "S0-F2", "x"] {}',
        ),
        ('fileinto :mailboxid "F2" "unterminated', 'fileinto :mailboxid "F2" "unterminated'),
    ],
)
def test_only_mailbox_ids_are_replaced(source, expected):
    """An ID without a copy names nothing, and shared mailboxes and invalid scripts are left."""
    assert translate_mailbox_ids(source.encode(), {"F2": "Fa", "F3": "F2"}) == (
        expected.encode(),
        "",
    )


@pytest.mark.parametrize(
    "source",
    [
        b'fileinto :mailboxid "F${1}" "a";',
        b'fileinto :mailboxid "${global.box}" "a";',
        b'set "box" "${1}"; if mailboxidexists "${box}" {}',
    ],
)
def test_a_computed_id_is_reported(source):
    """Its value is known only at run time."""
    translated, problem = translate_mailbox_ids(source, {"F2": "Fa"})
    assert translated == source
    assert problem.startswith("computes mailbox IDs")


def test_a_script_does_not_outgrow_its_limit(monkeypatch):
    """It would no longer compile, so it keeps its IDs, which is reported."""
    source = b'fileinto :mailboxid "F2" "a";'
    monkeypatch.setattr(mailbox_ids, "SCRIPT_MAX_BYTES", len(source))
    assert translate_mailbox_ids(source, {"F2": "Fa"}).problem == ""
    translated, problem = translate_mailbox_ids(source, {"F2": "Faa"})
    assert translated == source
    assert problem.startswith("would be too large")


@pytest.mark.parametrize("level", [feature_levels.UNIQUE_IDS - 1, feature_levels.LEVEL])
async def test_a_rename_translates_scripts(tmp_path, level):
    """It names the scripts that it cannot translate."""
    async with InProcessSite(tmp_path, feature_level=level) as site:
        client = site.connect()
        await create_filter(client)
        computing = b'require ["mailboxid", "variables"]; if mailboxidexists "${1}" {}'
        await AccountScripts(client, ANN).put("other", computing)
        result = await rename_account(client, ANN, AMY)
        assert await list_named_mailboxes(client, AMY) == NAMED
        [note] = result.notes
        assert note.startswith('the Sieve script "other" computes mailbox IDs')


async def test_a_mirror_translates_a_script_that_is_newer_than_its_mailboxes(site):
    """The pass that copies the script has not seen the mailbox, and the next sees no new script."""
    client = site.client
    pending = ["Late"]

    async def add_rule(request):
        if type(request).__name__ == "ListChangesRequest" and pending:
            late = await client.create_mailbox(ANN, pending.pop())
            source = SCRIPT.format(deleted="F1", renamed=late.id).encode()
            await AccountScripts(client, ANN).put("main", source)

    with AccountMirror(client, ANN, await client.create_account(AMY)) as mirror:
        await mirror.catch_up()
        await client.append(ANN, [b"Subject: x\r\n\r\n"])
        with intercept_calls(add_rule):
            await mirror.catch_up()
        await mirror.catch_up()
        assert await list_named_mailboxes(client, AMY) == ["INBOX", "Late"]
        await client.delete_mailbox(ANN, (await client.find_mailbox(ANN, "Late")).id)
        await client.create_mailbox(ANN, "Late")
        await mirror.catch_up()
    assert await list_named_mailboxes(client, AMY) == ["INBOX", None]


@pytest.mark.parametrize("way", ["deleted", "into", "cluster"])
async def test_a_restore_translates_scripts(site, tmp_path, way):
    """A repetition and its dry run find nothing to change."""
    await site.client.delete_account(ANN)
    if way == "cluster":
        async with run_target(tmp_path / "new") as (new, _):
            await restore_cluster(site.store, site.cluster_id, new)
            assert await list_named_mailboxes(new.client, ANN) == NAMED
        return
    name = AMY if way == "into" else ANN
    await site.restore(ANN, into=name)
    assert await list_named_mailboxes(site.client, name) == NAMED
    for dry_run in (True, False):
        result = await site.restore(ANN, into=name, dry_run=dry_run)
        assert result.documents == 0
        assert not [each for each in result.notes if "differs" in each]


@pytest.mark.parametrize("options", [{}, {"keep_new": True}, {"mailbox": "Medical"}])
async def test_a_script_finds_its_deleted_and_restored_mailbox(site, options):
    """The account still has the script. Its other IDs stay as they are."""
    client = site.client
    before = await AccountScripts(client, ANN).get("main")
    assert (await site.restore(ANN, **options)).documents == 0
    deleted = await client.find_mailbox(ANN, "Medical")
    await client.delete_mailbox(ANN, deleted.id)
    result = await site.restore(ANN, **options)
    assert (result.documents, result.notes) == (1, [])
    restored = await client.find_mailbox(ANN, "Medical")
    expected = before.replace(deleted.id.encode(), restored.id.encode())
    assert await AccountScripts(client, ANN).get("main") == expected
