"""The mailboxes of other owners below Shared/, with the extensions that personal ones have."""

from __future__ import annotations

import asyncio
import re
from unittest.mock import Mock

import pytest

from imap_client import connect_client
from intercepted_calls import intercept_calls, record_calls
from mailraft.accounts.shares import groups
from mailraft.accounts.shares.policy import SharingPolicy
from mailraft.client import errors
from mailraft.gateway.common import watching
from mailraft.gateway.imap.sharing import outages
from shared_mailboxes import ACCESS_LOST, MAIL, TEAM, SharingUsers

INBOX_ONLY = ['* LIST (\\HasNoChildren) "/" "INBOX"']


async def test_list_shows_only_visible_mailboxes(users: SharingUsers) -> None:
    """Hidden parents and children, and special uses, do not appear. New shares are subscribed."""
    alice, bob = users.alice, users.bob
    for name in ("Team/Hidden", "Private/Open", "Sent"):
        await alice.ok(f"CREATE {name}")
    for name in ("Team", "Private/Open", "Sent"):
        await users.grant("lr", name)
    assert await bob.ok('LIST "" *') == [
        *INBOX_ONLY,
        '* LIST (\\Noselect \\HasChildren) "/" "Shared"',
        '* LIST (\\Noselect \\HasChildren) "/" "Shared/alice"',
        '* LIST (\\HasNoChildren) "/" "Shared/alice/Private/Open"',
        '* LIST (\\HasNoChildren) "/" "Shared/alice/Sent"',
        f'* LIST (\\HasNoChildren) "/" "{TEAM}"',
    ]
    await bob.ok("STATUS Shared/alice/Private/Open (MESSAGES)")
    for command, count in (("NOOP", 3), (f"UNSUBSCRIBE {TEAM}", 2), (f"SUBSCRIBE {TEAM}", 3)):
        await bob.ok(command)
        assert len(await bob.ok('LSUB "" Shared/*')) == count
    assert await alice.ok('LSUB "" Team') == []
    for name in ("Team", "Private/Open", "Sent"):
        await users.grant("", name)
    assert await bob.ok('LIST "" *') == INBOX_ONLY


async def test_a_personal_mailbox_named_shared_keeps_its_name(users: SharingUsers) -> None:
    """A grant diverts nothing from a personal mailbox, and the namespace gets another prefix."""
    bob = users.bob
    await bob.ok("CREATE Shared")
    await bob.ok(f"CREATE {TEAM}")
    await users.grant("lri")
    await bob.append(TEAM, MAIL, MAIL)
    assert '(("#Shared/" "/"))' in (await bob.ok("NAMESPACE"))[0]
    listed = await bob.ok('LIST "" *Team RETURN (STATUS (MESSAGES))')
    assert listed[1::2] == [f'* STATUS "#{TEAM}" (MESSAGES 1)', f'* STATUS "{TEAM}" (MESSAGES 2)']
    assert "* 1 EXISTS" in await bob.ok(f"SELECT #{TEAM}")
    await bob.ok("RENAME Shared Mine")
    assert "* 1 EXISTS" in await bob.ok(f"SELECT {TEAM}")
    for command in ("CREATE Shared", "CREATE Shared/alice", "RENAME Mine Shared"):
        assert await bob(command) == ["NO [NOPERM] Permission denied"]


async def test_mailboxes_are_created_and_renamed_within_one_account(users: SharingUsers) -> None:
    """New mailboxes inherit rights, and RENAME needs k on the new parent in the same account."""
    bob = users.bob
    await users.grant("lrkx")
    await bob.ok(f"CREATE {TEAM}/a/b")
    await bob.ok(f"RENAME {TEAM}/a/b {TEAM}/c/d")
    await users.alice.ok("STATUS Team/c/d (MESSAGES)")
    await bob.ok("CREATE Mine")
    for command, code in (
        (f"CREATE {TEAM}/a", "ALREADYEXISTS"),
        ("CREATE Shared/alice/INBOX", "NOPERM"),
        (f"RENAME {TEAM}/a Shared/alice/Top", "NOPERM"),
        (f"RENAME {TEAM}/a Shared/alice/INBOX", "NOPERM"),
        (f"RENAME {TEAM}/a {TEAM}/a/b", "CANNOT"),
        (f"RENAME {TEAM}/a Taken", "CANNOT"),
        (f"RENAME Mine {TEAM}/Given", "CANNOT"),
    ):
        assert (await bob(command))[-1].startswith(f"NO [{code}]"), command
    await bob.ok(f"SELECT {TEAM}")
    assert await bob.ok("DELETE Mine") == []  # Both mailboxes have the same id in the store.


async def test_list_survives_an_owner_that_does_not_answer(
    users: SharingUsers, monkeypatch: pytest.MonkeyPatch
) -> None:
    """LIST warns, and shows the last known names without counts."""
    await users.grant("lr")
    [listed] = await users.bob.ok(f'LIST "" {TEAM}')
    monkeypatch.setattr(outages, "OWNER_TIMEOUT_S", 0.01)

    async def hang(request) -> None:
        if request.account_id == "alice":
            await asyncio.Event().wait()

    with intercept_calls(hang):
        warning, *others = await users.bob.ok(f'LIST "" {TEAM} RETURN (STATUS (MESSAGES) MYRIGHTS)')
        monkeypatch.setattr(outages, "OWNER_TIMEOUT_S", 3600)  # A second full wait would hang.
        assert await users.bob.ok(f'LIST "" {TEAM}') == [warning, listed]
    monkeypatch.setattr(outages, "SHORT_TIMEOUT_S", 3600)
    assert await users.bob.ok(f'LIST "" {TEAM}') == [listed]
    assert warning.startswith("* NO [UNAVAILABLE]")
    assert others == [listed]
    with record_calls() as calls:
        await users.bob.ok('LIST "" INBOX*')
    assert calls == ["ListMailboxes"]


async def test_flags_follow_the_rights(users: SharingUsers) -> None:
    """Only permitted flags change, and the session learns of new rights."""
    bob = users.bob
    await users.alice.append("Team", MAIL, flags="\\Deleted ToDo")
    await users.grant("r")
    assert (await bob(f"SELECT {TEAM}"))[-1].startswith("OK [READ-ONLY]")
    assert "Seen" not in "".join(await bob.ok("FETCH 2 (FLAGS BODY[])"))
    await users.grant("rsi")
    access, _, permanent = await bob.ok("NOOP")
    assert access.startswith("* OK [READ-WRITE]")
    assert "[PERMANENTFLAGS (\\Seen)]" in permanent
    [stored] = await bob.ok("STORE 2 FLAGS (\\Seen \\Flagged)")
    assert "(\\Seen ToDo \\Deleted" in stored
    # The client cannot compute the result of a command that was applied only in part.
    assert await bob.ok("STORE 1 +FLAGS.SILENT (\\Seen \\Flagged)")
    await bob.append(TEAM, MAIL, flags="\\Seen \\Deleted Other")
    assert await bob.ok("FETCH 3 FLAGS") == ["* 3 FETCH (FLAGS (\\Seen \\Recent))"]


async def test_object_ids_and_qresync(users: SharingUsers) -> None:
    """Identifiers differ from the owner's cached ones, and a grantee can resynchronize."""
    alice, bob = users.alice, users.bob
    await users.grant("lr")
    await alice.ok("SELECT Team")
    [own] = await alice.ok("FETCH 1 (EMAILID THREADID)")
    email_id, thread_id = re.findall(r"ID \((\S+?)\)", own)
    await bob.ok("ENABLE QRESYNC")
    state = dict(re.findall(r"\[(\w+) \(?([\w-]+)", "".join(await bob.ok(f"SELECT {TEAM}"))))
    shared_id = f"{state['MAILBOXID'].split('-')[0]}-{email_id}"
    for more in ("", " BODY[]"):
        [fetched] = await bob.ok(f"FETCH 1 (EMAILID THREADID{more})")
        assert f"EMAILID ({shared_id}) THREADID NIL" in fetched
    assert await bob.ok(f"SEARCH EMAILID {shared_id}") == ["* SEARCH 1"]
    assert await bob.ok(f"SEARCH OR EMAILID {email_id} THREADID {thread_id}") == ["* SEARCH"]
    assert await alice.ok("FETCH 1 (EMAILID THREADID)") == [own]
    await alice.ok("MOVE 1 INBOX")
    resync = f"(QRESYNC ({state['UIDVALIDITY']} {state['HIGHESTMODSEQ']}))"
    assert "* VANISHED (EARLIER) 1" in await bob.ok(f"SELECT {TEAM} {resync}")


@pytest.mark.parametrize("cause", ["revocation", "deleted owner"])
async def test_idle_reports_mail_until_access_is_lost(users: SharingUsers, cause: str) -> None:
    """IDLE ends by itself, and the user's other connections are not affected."""
    await users.grant("lr")
    async with connect_client(users.port, "bob") as idler:
        await idler.ok("ENABLE IMAP4rev2")
        await idler.ok(f"SELECT {TEAM}")
        idler.send("i IDLE\r\n")
        await idler.read_line()
        await users.alice.append("Team", MAIL)
        assert await idler.read_line() == "* 2 EXISTS"
        if cause == "revocation":
            await users.grant("")
        else:
            await users.mail.delete_account("alice", force=True)
            await users.mail.create_account("alice")
            await users.mail.create_mailbox("alice", "Team")
        assert await idler.read_line() == ACCESS_LOST
    assert await users.bob(f"SELECT {TEAM}") == ["NO [NONEXISTENT] Mailbox does not exist"]
    assert await users.bob.ok('LIST "" *') == INBOX_ONLY


async def test_notify_follows_grants(users: SharingUsers, monkeypatch: pytest.MonkeyPatch) -> None:
    """NOTIFY finds new owners, beyond one watch stream, and reports only readable mailboxes."""
    monkeypatch.setattr(watching, "ACCOUNTS_MAX", 1)
    alice, bob = users.alice, users.bob
    await bob.ok("NOTIFY SET (SUBTREE Shared (MessageNew MessageExpunge MailboxName))")
    await users.grant("lr")
    assert await bob.read_line() == f'* LIST (\\Subscribed) "/" "{TEAM}"'
    assert (await bob.read_line()).startswith(f'* STATUS "{TEAM}" (MESSAGES 1 ')
    await alice.append("INBOX", MAIL)
    await alice.ok("CREATE Hidden")
    await alice.append("Team", MAIL)
    assert (await bob.read_line()).startswith(f'* STATUS "{TEAM}" (MESSAGES 2 ')
    await users.grant("l")
    assert await bob.read_line() == f'* LIST (\\NoAccess \\Subscribed) "/" "{TEAM}"'
    await alice.append("Team", MAIL)
    await users.grant("")
    assert await bob.read_line() == f'* LIST (\\NonExistent) "/" "{TEAM}"'
    await users.mail.create_account("a/b")
    async with connect_client(users.port, "a/b") as other:
        await other.ok("SETACL INBOX bob lr")
    assert await bob.read_line() == '* LIST (\\Subscribed) "/" "Shared/a^2Fb/INBOX"'
    await bob.ok("SELECT Shared/a^2Fb/inbox")


async def test_leaving_a_group_applies_at_once(users: SharingUsers) -> None:
    """IDLE, NOTIFY and cached flags follow a membership, which the owner's node does not know."""
    await groups.create_group(users.mail, "sales", ["bob"], SharingPolicy())
    await users.alice.ok("SETACL Team $sales lr")
    async with (
        connect_client(users.port, "bob") as idler,
        connect_client(users.port, "bob") as reader,
        connect_client(users.port, "bob") as author,
    ):
        for each in (idler, reader, author):
            await each.ok(f"SELECT {TEAM}")
            await each.ok("FETCH 1 FLAGS")
        idler.send("i IDLE\r\n")
        await idler.read_line()
        await users.bob.ok("NOTIFY SET (SUBSCRIBED (MailboxName))")
        group = await groups.get_group(users.mail, "sales")
        await groups.remove_members(users.mail, group, ["bob"], SharingPolicy())
        assert (await author('APPEND INBOX CATENATE (URL ";uid=1")'))[0].startswith("NO [BADURL")
        assert await reader("FETCH 1 FLAGS") == [ACCESS_LOST]
        assert await idler.read_line() == ACCESS_LOST
        assert await users.bob.read_line() == f'* LIST (\\NonExistent) "/" "{TEAM}"'


async def test_a_grantee_can_use_the_trash_of_the_owner(users: SharingUsers) -> None:
    """Copies that may exceed the quota are also allowed in another account."""
    await users.alice.ok("CREATE Trash")
    await users.grant("i", "Trash")
    await users.grant("rite")
    await users.bob.ok(f"SELECT {TEAM}")
    await users.bob.ok(f"MOVE 1 {TEAM}")
    assert await users.bob("UID COPY 2 Shared/alice/Trash") == ["OK Copy completed"]


async def test_a_copy_names_the_message_whose_body_is_lost(
    users: SharingUsers, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The user can then copy the other messages to the other account."""
    await users.grant("lr")
    await users.bob.ok(f"SELECT {TEAM}")
    monkeypatch.setattr(
        "mailraft.gateway.mailboxes.content.MessageContent.iter_stored_chunks",
        Mock(side_effect=errors.BlobCorruptError),
    )
    expected = "NO [CORRUPTION] The message with UID 1 cannot be read"
    assert await users.bob("UID COPY 1 INBOX") == [expected]


async def test_unusual_names_fail_cleanly(users: SharingUsers) -> None:
    """Empty, overlong and undecodable levels get NO, and leave the connection open."""
    await users.grant("lrk")
    for name in (
        "/x",
        "alice/",
        "bob/INBOX",
        "&/x",
        "alice/Team/&",
        "alice/Team" + "/a" * 500,
        "x" * 9000 + "/a",
    ):
        for verb in ("SELECT", "CREATE", "SUBSCRIBE", "GETACL"):
            if (verb, name) != ("SUBSCRIBE", "alice/"):
                response = (await users.bob(f'{verb} "Shared/{name}"'))[-1]
                assert response.startswith(("NO", "BAD")), (verb, name)
