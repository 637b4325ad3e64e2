"""If an import keeps UIDVALIDITY, the MODSEQ never decreases for a client of the old server."""

from pathlib import Path

import pytest
from tests.unit.migrate.test_importing import client, run
from tests.unit.migrate.test_importing_uids import fill_maildir, read_uids
from tests.unit.node.services.test_node import ALICE

from imap_gateway import run_single_node
from mailraft.client import AsyncClient, errors

__all__ = ["client"]


@pytest.mark.parametrize("old_modseq", [1, 2, 5_000, 2**45])
async def test_a_client_of_the_old_server_resynchronizes(
    client: AsyncClient, tmp_path: Path, old_modseq: int
) -> None:
    """Every imported message is newer than a client's old MODSEQ, which forces a full resync."""
    fill_maildir(tmp_path / "Maildir", "V77 N5", {1: 1, 3: 3})
    fill_maildir(tmp_path / "Maildir/.Emptied", "V78 N9", {})
    await run(client, tmp_path / "Maildir", keep_uids=True)
    assert min([each.modseq async for each in client.iter_messages(ALICE)]) > old_modseq
    for mailbox in await client.list_mailboxes(ALICE):
        assert mailbox.highest_modseq > old_modseq
        with pytest.raises(errors.StateTooOldError):
            await client.list_mailbox_changes(ALICE, mailbox.id, mailbox.uid_validity, old_modseq)


async def test_a_later_run_keeps_the_history(client: AsyncClient, tmp_path: Path) -> None:
    """After a repeated import, a client that is already synchronized gets only the changes."""
    fill_maildir(tmp_path / "Maildir", "V77 N5", {1: 1})
    await run(client, tmp_path / "Maildir", keep_uids=True)
    mailbox = await client.get_mailbox(ALICE, "INBOX")
    fill_maildir(tmp_path / "Maildir", "V77 N6", {1: 1, 2: 5})
    await run(client, tmp_path / "Maildir")
    changes = await client.list_mailbox_changes(ALICE, mailbox.id, 77, mailbox.highest_modseq)
    assert [each.uid for each in changes.changed] == [5]


async def test_an_import_into_a_recreated_account_uses_higher_modseqs(
    client: AsyncClient, tmp_path: Path
) -> None:
    """An import into a recreated account uses MODSEQs above those of the deleted account."""
    reached = []
    for name in ("first", "second"):
        fill_maildir(tmp_path / name, "V77 N5", {1: 1})
        await run(client, tmp_path / name, keep_uids=True)
        reached.append((await client.get_mailbox(ALICE, "INBOX")).highest_modseq)
        await client.delete_account(ALICE, force=True)
        await client.create_account(ALICE)
    assert reached[0] < reached[1]


@pytest.mark.slow
async def test_below_the_feature_level_the_import_warns(tmp_path: Path) -> None:
    """Below feature level 4, an import keeps UIDs and warns that it cannot raise the MODSEQ."""
    fill_maildir(tmp_path / "Maildir", "V77 N5", {1: 3})
    async with (
        run_single_node(tmp_path / "node", 3) as address,
        AsyncClient(address, insecure=True) as mail,
    ):
        await mail.create_account(ALICE)
        [note] = (await run(mail, tmp_path / "Maildir", keep_uids=True)).notes
        assert "upgrade finalize" in note
        assert await read_uids(mail) == ("V77 N5", {1: 3})
