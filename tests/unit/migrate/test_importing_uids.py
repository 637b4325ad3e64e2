"""Imports that preserve UIDs, so that mail clients can keep their caches."""

from pathlib import Path

import pytest
from tests.unit.migrate.test_importing import NAME, client, run
from tests.unit.migrate.test_mailfiles import raise_interrupt
from tests.unit.migrate.test_reading import deliver, make_mbox, make_message, write
from tests.unit.node.services.test_node import ALICE

from mailraft.client import AsyncClient, MessageView, NewMessage, errors
from mailraft.migrate.imports.state import ImportState

__all__ = ["client"]


def fill_maildir(directory: Path, head: str, uids: dict[int, int]) -> None:
    """Replace the content of a Dovecot Maildir folder.

    `head` is the header of its UID list. `uids` maps each message number to its UID, or to 0 if it
    has none yet.
    """
    for each in directory.glob("cur/*"):
        each.unlink()
    for each in uids:
        deliver(directory / "cur", f"{NAME.format(each, each)}:2,", str(each))
    lines = "".join(f"{uid} :{NAME.format(each, each)}\n" for each, uid in uids.items() if uid)
    write(directory / "dovecot-uidlist", f"3 {head}\n{lines}")


async def read_uids(client: AsyncClient, path: str = "INBOX") -> tuple[str, dict[int, int]]:
    """Return the UIDVALIDITY, UIDNEXT and UIDs of a mailbox in the form that `fill_maildir`
    takes.
    """
    mailbox = await client.find_mailbox(ALICE, path)
    listed = client.iter_messages(ALICE, mailbox.id, view=MessageView.ENVELOPE)
    uids_by_message = {
        int(entry.derived.envelope.subject): entry.memberships[0].uid async for entry in listed
    }
    assert len(uids_by_message) == mailbox.total_messages
    return f"V{mailbox.uid_validity} N{mailbox.uid_next}", uids_by_message


async def test_uids_are_kept_across_runs(client: AsyncClient, tmp_path: Path) -> None:
    """Later runs keep UIDs without --keep-uids, including gaps and the UIDs of moved messages."""
    source = tmp_path / "Maildir"
    fill_maildir(source, "V77 N20", {1: 3, 2: 4, 3: 9, 4: 10, 6: 0})
    assert not (await run(client, source, keep_uids=True)).skipped
    assert await read_uids(client) == ("V77 N21", {1: 3, 2: 4, 3: 9, 4: 10, 6: 20})
    inbox, work = ("V77 N40", {4: 10, 6: 20, 3: 30}), ("V78 N9", {2: 2, 5: 3, 1: 7})
    fill_maildir(source, *inbox)
    fill_maildir(source / ".Work", *work)
    assert not (await run(client, source)).skipped
    assert (await read_uids(client), await read_uids(client, "Work")) == (inbox, work)


async def test_taken_uid_is_replaced(client: AsyncClient, tmp_path: Path) -> None:
    """A message whose UID is taken gets one that the source never assigned, which is reported.

    The following messages keep their UIDs.
    """
    source = tmp_path / "Maildir"
    fill_maildir(source, "V77 N2", {1: 1})
    await run(client, source, keep_uids=True)
    await client.append(ALICE, [make_message("9").encode()])
    fill_maildir(source, "V77 N8", {1: 1, 2: 2, 3: 3})
    [problem] = (await run(client, source)).skipped
    assert "UIDs of 1 messages in INBOX" in problem
    assert await read_uids(client) == ("V77 N9", {1: 1, 9: 2, 3: 3, 2: 8})


async def test_used_mailbox_keeps_its_uid_validity(client: AsyncClient, tmp_path: Path) -> None:
    """A mailbox that has held mail keeps its UIDVALIDITY. The import proceeds and reports that."""
    await client.append(ALICE, [make_message("9").encode()])
    fill_maildir(tmp_path / "Maildir", "V77 N8", {1: 5})
    [problem] = (await run(client, tmp_path / "Maildir", keep_uids=True)).skipped
    assert "has already held mail" in problem
    assert (await read_uids(client))[1] == {9: 1, 1: 2}


@pytest.mark.parametrize("step", ["record_request", "record_response", "forget"])
async def test_interrupted_import_keeps_uids(
    step: str, client: AsyncClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After an interruption around an append or a move, each message exists once with its UID."""
    source = tmp_path / "Maildir"
    fill_maildir(source, "V77 N3", {1: 1, 2: 2})
    await run(client, source, keep_uids=True)
    inbox, work = ("V77 N3", {2: 2}), ("V78 N9", {3: 2, 1: 5, 4: 7})
    fill_maildir(source, *inbox)
    fill_maildir(source / ".Work", *work)
    with monkeypatch.context() as broken:
        broken.setattr(ImportState, step, raise_interrupt)
        with pytest.raises(KeyboardInterrupt):
            await run(client, source)
    assert not (await run(client, source)).skipped
    assert (await read_uids(client), await read_uids(client, "Work")) == (inbox, work)


async def test_uids_in_mbox_headers_are_kept(client: AsyncClient, tmp_path: Path) -> None:
    """An import keeps the UIDs that Dovecot and Pine store in the headers of an mbox file."""
    text = make_mbox(
        make_message("1", "X-IMAPbase: 77 0000000008\nX-UID: 3\n"), make_message("2", "X-UID: 6\n")
    )
    await run(client, write(tmp_path / "inbox", text), keep_uids=True)
    assert await read_uids(client) == ("V77 N9", {1: 3, 2: 6})


async def test_store_never_reuses_a_uid(client: AsyncClient) -> None:
    """The store rejects requests that would reuse a UID.

    Later mailboxes get a higher UIDVALIDITY.
    """
    await client.update_mailbox(ALICE, "INBOX", uid_validity=4_000_000_000)
    await client.append(ALICE, [NewMessage(make_message("1", text="x" * 2**20).encode(), uid=5)])
    for uids in ([5], [9, 8]):
        with pytest.raises(errors.BadFieldError, match="uid: must be at least"):
            await client.append(ALICE, [NewMessage(b"x", uid=uid) for uid in uids])
    with pytest.raises(errors.MailboxNotEmptyError):
        await client.update_mailbox(ALICE, "INBOX", uid_validity=7)
    await client.update_mailbox(ALICE, "INBOX", uid_next=2)
    assert await read_uids(client) == ("V4000000000 N6", {1: 5})
    later = await client.create_mailbox(ALICE, "Later")
    assert later.uid_validity > 4_000_000_000
    await client.update_mailbox(ALICE, later.id, uid_validity=2**32 - 1)
    await client.create_mailbox(ALICE, "Still possible")
