"""Every IMAP command against every right (RFC 4314 section 4)."""

from __future__ import annotations

import itertools
import re
from pathlib import Path
from typing import NamedTuple

import pytest

from imap_client import connect_client
from intercepted_calls import intercept_calls
from mailraft.gateway.imap.grammar import parser
from mailraft.wire.rights import LETTERS
from shared_mailboxes import ACCESS_LOST, MAIL, TEAM, SharingUsers

REVEALING = set("lrikxa")


class Rule(NamedTuple):
    """The arguments of a command, in which @ is the shared mailbox, and the rights that it needs.

    If `reveals` is set, the command always succeeds, but sends that text only with the rights.
    """

    arguments: str
    rights: str
    reveals: str = ""


WITHOUT_MAILBOX = {
    *("AUTHENTICATE", "CAPABILITY", "COMPRESS DEFLATE", "ENABLE", "GETQUOTA", "ID", "LOGIN"),
    *("LOGOUT", "NAMESPACE", "SETQUOTA", "STARTTLS"),
}
# These commands name the shared mailbox, while the user's own INBOX is selected.
BY_NAME = {
    "SELECT": [Rule("@", "r")],
    "EXAMINE": [Rule("@", "r")],
    "STATUS": [Rule("@ (MESSAGES UNSEEN SIZE DELETED-STORAGE MAILBOXID HIGHESTMODSEQ)", "r")],
    "LIST": [
        Rule('"" @*', "l", "* LIST"),
        Rule('"" @ RETURN (MYRIGHTS)', "l", "* MYRIGHTS"),
        Rule('"" @ RETURN (STATUS (MESSAGES SIZE))', "lr", "* STATUS"),
    ],
    "LSUB": [Rule('"" @', "l", "* LSUB")],
    "NOTIFY": [Rule("SET STATUS (MAILBOXES @ (MessageNew MessageExpunge))", "lr", "* STATUS")],
    "SUBSCRIBE": [Rule("@", "l")],
    "UNSUBSCRIBE": [Rule("@", "")],
    "GETQUOTAROOT": [Rule("@", "")],
    "CREATE": [Rule("@/Child", "k")],
    "DELETE": [Rule("@", "x")],
    "RENAME": [Rule("@ Shared/alice/Parent/New", "x")],
    "APPEND": [Rule("@ {}", "i"), Rule('INBOX CATENATE (URL "/@/;uid=1")', "r")],
    "COPY": [Rule("1 @", "i")],
    "MOVE": [Rule("1 @", "i")],
    "REPLACE": [Rule("1 @ {}", "i")],
    "SETACL": [Rule("@ bob +p", "a")],
    "DELETEACL": [Rule("@ bob", "a")],
    "GETACL": [Rule("@", "a")],
    "LISTRIGHTS": [Rule("@ bob", "a")],
    "MYRIGHTS": [Rule("@", "any")],
}
# These commands run while the shared mailbox is selected.
SELECTED = {
    "NOOP": [Rule("", "r")],
    "CHECK": [Rule("", "r")],
    "IDLE": [Rule("\r\nDONE", "r")],
    "FETCH": [Rule("1 (FLAGS ENVELOPE BODYSTRUCTURE PREVIEW)", "r"), Rule("1 BINARY.PEEK[1]", "r")],
    "SEARCH": [Rule("SUBJECT one", "r"), Rule("BODY text", "r")],
    "SORT": [Rule("(SUBJECT) UTF-8 ALL", "r")],
    "THREAD": [Rule("REFERENCES UTF-8 ALL", "r")],
    "CANCELUPDATE": [Rule('"t3"', "r")],
    "STORE": [
        Rule("1 +FLAGS (\\Seen)", "rs"),
        Rule("1 -FLAGS (\\Deleted)", "rt"),
        Rule("1 +FLAGS (\\Flagged Label)", "rw"),
    ],
    "EXPUNGE": [Rule("", "re")],
    "UID EXPUNGE": [Rule("1", "re")],
    "COPY": [Rule("1 INBOX", "r"), Rule("1 Shared/alice/Parent", "r")],
    "MOVE": [Rule("1 INBOX", "rte"), Rule("1 Shared/alice/Parent", "rte")],
    "REPLACE": [Rule("1 INBOX {}", "rte")],
    "CLOSE": [Rule("", "")],
    "UNSELECT": [Rule("", "")],
}


def list_commands(table: dict[str, list[Rule]]) -> list[tuple[str, Rule]]:
    """Return the command line of each rule, together with the rule."""
    return [
        (f"{name} {rule.arguments}".replace(" \r", "\r").strip(), rule)
        for name, rules in table.items()
        for rule in rules
    ]


def is_allowed(rule: Rule, rights: str) -> bool:
    """Return whether rights satisfy a rule."""
    return (
        bool(REVEALING & set(rights)) if rule.rights == "any" else set(rule.rights) <= set(rights)
    )


async def run(client, command: str, mailbox: str) -> list[str]:
    """Run a command on a mailbox, and return the responses with @ in place of its name."""
    responses = await client(command.replace("@", mailbox), *[MAIL] * command.count("{}"))
    if command.startswith("NOTIFY"):
        await client.ok("NOTIFY NONE")
    return [each.replace(mailbox, "@") for each in responses]


def test_every_command_has_a_rule() -> None:
    """A command cannot be added to the parser without a rule here and in the manual."""
    parsed = {*parser._PARSERS, *parser._COMMANDS_WITHOUT_ARGUMENTS}
    ruled = {each.removeprefix("UID ") for each in (*BY_NAME, *SELECTED)}
    assert {each.removeprefix("UID ") for each in parsed} == ruled | WITHOUT_MAILBOX
    manual = (Path(__file__).parents[4] / "docs/imap.md").read_text()
    assert ruled <= set(re.findall("[A-Z]+", manual.split("### Rights")[1].split("###")[0]))


@pytest.mark.slow
async def test_the_rights_of_a_rule_suffice(users: SharingUsers) -> None:
    """Each command works with exactly its rights, and reads mail only with a principal."""
    await users.alice.ok("CREATE Parent")
    await users.grant("ik", "Parent")
    await users.bob.append("INBOX", MAIL, MAIL, MAIL)
    numbers, unrestricted = itertools.count(), set()

    async def record(request) -> None:
        options = getattr(request, "read_options", None) or request.write_options
        if request.account_id == "alice" and not options.HasField("principal"):
            unrestricted.add(type(request).__name__.removesuffix("Request"))

    for table in (BY_NAME, SELECTED):
        for command, rule in list_commands(table):
            mailbox = await users.mail.create_mailbox("alice", f"M{next(numbers)}")
            await users.alice.append(mailbox.name, MAIL, flags="\\Deleted")
            rights = "x" if rule.rights == "any" else rule.rights
            await users.grant(rights + "r" * (table is SELECTED), mailbox.name)
            name = f"Shared/alice/{mailbox.name}"
            async with connect_client(users.port, "bob") as bob:
                with intercept_calls(None, record):
                    await bob.ok(f"SELECT {name if table is SELECTED else 'INBOX'}")
                    await bob.ok("SEARCH RETURN (UPDATE) ALL")
                    responses = await run(bob, command, name)
            if command.startswith("DELETEACL"):  # It also revokes in the copy of a running rename.
                unrestricted.remove("GetAccount")
            assert "GetAccount" not in unrestricted, command
            text = "\n".join(responses)
            assert responses[-1].startswith("OK"), (command, responses)
            assert rule.reveals in text, command
            assert "* QUOTA " not in text
            assert "r" in rights or not re.search("APPENDUID|COPYUID", text), command
    # These calls keep the spellings of keywords and the queue entries of MOVE.
    assert unrestricted <= {"GetMailbox", "UpdateMailbox", "GetDocuments", "WriteDocuments"}


@pytest.mark.slow
async def test_a_named_mailbox_needs_each_right(users: SharingUsers) -> None:
    """No other right replaces a missing one, and a hidden mailbox looks like a missing one."""
    bob = users.bob
    await users.alice.ok("CREATE Parent")
    await users.grant("ik", "Parent")
    await bob.append("INBOX", MAIL)
    for rights in ("", "swpte", *(LETTERS.replace(each, "") for each in LETTERS)):
        await users.grant(rights)
        state = (await users.mail.list_messages("alice")).state
        for command, rule in list_commands(BY_NAME):
            if command.startswith("COPY"):
                await bob.ok("SELECT INBOX")
            if REVEALING & set(rights) and is_allowed(rule, rights):
                continue
            responses = await run(bob, command, TEAM)
            if rule.reveals:
                assert rule.reveals not in "\n".join(responses), (command, rights)
            elif rule.rights:
                assert responses[0].startswith("NO"), (command, rights, responses)
            if rights in ("", "swpte"):
                for missing in ("Shared/alice/Missing", "Shared/nobody/Team"):
                    assert await run(bob, command, missing) == responses, (command, rights)
        assert (await users.mail.list_messages("alice")).state == state, rights
        await bob.ok("UNSELECT")
    assert await users.read_bodies("bob", "INBOX") == [MAIL]


@pytest.mark.slow
async def test_a_revocation_applies_to_the_next_command(users: SharingUsers) -> None:
    """A command on the selected mailbox needs each right again, even if its answer is cached."""
    await users.alice.ok("CREATE Parent")
    await users.grant("i", "Parent")
    await users.alice.append("Team", MAIL, flags="\\Deleted")
    for command, rule in list_commands(SELECTED):
        for right in rule.rights or "re":
            await users.grant(LETTERS)
            async with connect_client(users.port, "bob") as bob:
                await bob.ok(f"SELECT {TEAM}")
                await bob.ok("FETCH 1 (FLAGS ENVELOPE BODYSTRUCTURE PREVIEW)")
                await users.grant(f"-{right}")
                state = (await users.mail.list_messages("alice")).state
                responses = await run(bob, command, TEAM)
            if not rule.rights:
                assert responses[0].startswith("OK"), command
            elif right == "r":
                assert responses == [ACCESS_LOST], command
            else:
                assert responses[-1] == "NO [NOPERM] Permission denied", (command, right)
            assert (await users.mail.list_messages("alice")).state == state, (command, right)
    assert await users.read_bodies("bob", "INBOX") == []
