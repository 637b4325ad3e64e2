"""POP3 reads ahead for a client that retrieves messages in order."""

from __future__ import annotations

from intercepted_calls import record_calls
from mailraft.accounts.uidls.saved_uidls import SavedUidl, save_uidls
from mailraft.gateway.mailboxes import read_ahead
from mailraft.gateway.pop3 import message_reader
from pop3_client import connect_pop3, read_maildrop

MESSAGES = [b"Subject: %d\r\n\r\n.text\r\n" % each for each in range(1, 34)]


async def test_a_download_takes_few_calls(pop3_port, store, monkeypatch):
    """Pages double in size, and a message that was expunged before its page is an error."""
    monkeypatch.setattr(message_reader, "PAGE_LIFETIME_S", 600.0)
    appended = await store.append("alice", MESSAGES)
    async with connect_pop3(pop3_port) as client:
        with record_calls() as calls:
            assert [(await client(f"RETR {each}")).data for each in range(1, 34)] == MESSAGES
        assert calls == ["BatchGetMessages"] * 7
        await store.expunge_messages("alice", [appended[6].message_id])
        results = [(await client(f"RETR {each}")).result for each in range(1, 11)]
        assert results == ["+OK"] * 6 + ["-ERR"] + ["+OK"] * 3


async def test_a_page_expires(pop3_port, store, monkeypatch):
    """An idle client does not keep the messages that were read ahead."""
    monkeypatch.setattr(message_reader, "PAGE_LIFETIME_S", 0.0)
    appended = await store.append("alice", MESSAGES)
    async with connect_pop3(pop3_port) as client:
        assert [(await client(f"RETR {each}")).data for each in range(1, 5)] == MESSAGES[:4]
        await store.expunge_messages("alice", [appended[4].message_id])
        assert (await client("RETR 5")).result == "-ERR"


async def test_an_imported_order_need_not_be_ascending(pop3_port, store, monkeypatch):
    """A short page contains the requested message, even if the next ones have lower UIDs."""
    monkeypatch.setattr(read_ahead, "FULL_PAGE_BYTES", 1)
    await store.update_mailbox("alice", "INBOX", uid_validity=7)
    await store.append("alice", MESSAGES[:9])
    saved = {uid: SavedUidl(7, uid, order=10 - uid) for uid in range(1, 10)}
    await save_uidls(store, "alice", 7, saved)
    assert [data for _, data in await read_maildrop(pop3_port)] == MESSAGES[8::-1]
