"""Users can delete their mail over IMAP and POP3 while the disk is full."""

from imap_client import connect_client
from mailraft.node.engine.disk_space import DiskSpace
from pop3_client import connect_pop3


async def test_mail_clients_can_delete_while_the_disk_is_full(store, port, pop3_port, monkeypatch):
    """Logins and every way through the Trash work, while other copies are rejected."""
    await store.append("alice", [b"Subject: x\r\n\r\n"] * 3)
    always = property(lambda _: True, lambda _, _value: None)
    monkeypatch.setattr(DiskSpace, "full", always, raising=False)
    async with connect_client(port) as imap:
        await imap.ok("CREATE Trash")
        await imap.ok("SELECT INBOX")
        assert "NO [" in (await imap("COPY 1 INBOX"))[-1]
        await imap.ok("COPY 1 Trash")
        await imap.ok("MOVE 2 Trash")
        await imap.ok("STORE 1 +FLAGS (\\Deleted)")
        await imap.ok("EXPUNGE")
        await imap.ok("DELETE Trash")
    async with connect_pop3(pop3_port) as pop3:
        assert len(await pop3.list_uidls()) == 1
        await pop3("DELE 1")
        await pop3("QUIT")
    assert not [each async for each in store.iter_messages("alice")]
