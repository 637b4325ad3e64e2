"""The operations in which a user reads and changes messages, with or without the right to."""

from __future__ import annotations

import re

from tests.sim.imap_model.client import find_number
from tests.sim.imap_model.model import DELETED, Flags, Message, apply_store
from tests.sim.imap_model.sharing.model import REVEALING_RIGHTS, SEEN, Rights, filter_flags
from tests.sim.imap_model.sharing.world import UserSession, World, build_message

FLAGS = ("\\seen", "\\flagged", "\\deleted", "todo")
# Each command names a mailbox in place of the @.
PROBES = (
    *("SELECT @", "EXAMINE @", "STATUS @ (MESSAGES)", "MYRIGHTS @", "GETACL @", "GETQUOTAROOT @"),
    *("LISTRIGHTS @ anyone", "SETACL @ anyone lr", "DELETEACL @ anyone", "DELETE @"),
    *("RENAME @ @2", "APPEND @ {4+}\r\ntext", "SUBSCRIBE @", "UNSUBSCRIBE @"),
)


async def select(world: World, session: UserSession) -> None:
    """Select a mailbox, which requires the right r."""
    folder = world.choose_folder(session.user, "r")
    if "r" in folder.get_rights(session.user):
        await session.select_folder(folder)
    else:
        session.leave_mailbox()
        await session.expect(False, f"SELECT {folder.get_name(session.user)}")


async def reconnect(world: World, session: UserSession) -> None:
    """Drop the connection, and resynchronize the mailbox through either gateway."""
    folder = session.folder
    session.disconnect()
    await world.prepare(session)
    await session.select_folder(folder)


async def synchronize(_: World, session: UserSession) -> None:
    """Check that NOOP reports the changes of all other users."""
    await session.ok("NOOP")
    await session.fetch_unknown()
    session.check_view()


async def _choose_uids(world: World, session: UserSession) -> tuple[list[int], str]:
    # Without a NOOP before it, the next command is the first one to meet a change of rights.
    if world.random.random() < 0.5:
        await synchronize(world, session)
    known = session.folder.mailbox.filter_existing(each.uid for each in session.view)
    uids = sorted(world.random.sample(known, min(len(known), world.random.randint(1, 3))))
    return uids, ",".join(map(str, uids))


def _choose_flags(world: World) -> Flags:
    return Flags(world.random.sample(FLAGS, world.random.randint(1, 2)))


def _check_uid_code(world: World, lines: list[str], rights: Rights) -> None:
    """Check that only a user who may read the target learns the new UIDs (RFC 4315 section 3)."""
    has_code = bool(re.search(r"\[(APPEND|COPY)UID ", "".join(lines)))
    world.report.check_equal(has_code, "r" in rights, "the presence of the new UIDs")


async def append(world: World, session: UserSession) -> None:
    """Append a message, which loses the flags that the user may not set."""
    folder, flags = world.choose_folder(session.user, "i"), _choose_flags(world)
    rights, subject = folder.get_rights(session.user), world.create_subject()
    command = f"APPEND {folder.get_name(session.user)} ({' '.join(sorted(flags))}) {{}}"
    lines = await session.expect("i" in rights, command, build_message(subject))
    if "i" in rights:
        flags = filter_flags(flags, rights)
        folder.mailbox.add(Message(subject, flags - {DELETED}), DELETED in flags)
        _check_uid_code(world, lines, rights)
    await world.audit([folder])


async def store(world: World, session: UserSession) -> None:
    """Change flags, of which only those change that the user has the right for."""
    uids, numbers = await _choose_uids(world, session)
    if not uids:
        return
    mode, flags = world.random.choice(("+", "+", "-", "")), _choose_flags(world)
    command = f"UID STORE {numbers} {mode}FLAGS ({' '.join(sorted(flags))})"
    if filter_flags(flags, session.rights):
        await session.expect(True, command)
    elif (await session.send(command))[-1].startswith("NO"):  # RFC 4314 allows OK and NO here.
        uids = []
    for each in map(session.folder.mailbox.messages.get, uids):
        changed = each.flags ^ apply_store(each.flags, mode, flags)
        each.store("", each.flags ^ filter_flags(changed, session.rights))
    await world.audit([session.folder])


async def fetch(world: World, session: UserSession) -> None:
    """Read bodies, which marks them as seen only with the right s."""
    uids, numbers = await _choose_uids(world, session)
    if not uids:
        return
    lines = await session.ok(f"UID FETCH {numbers} BODY[]")
    responses = {find_number("UID", each): each for each in lines if "BODY[]" in each}
    for uid in uids:
        each = session.folder.mailbox.messages[uid]
        body = build_message(each.message.subject).decode()
        world.report.check(body in responses.get(uid, ""), f"UID {uid} has another body")
        each.store("+", filter_flags(Flags([SEEN]), session.rights))
    await world.audit([session.folder])


async def search(world: World, session: UserSession) -> None:
    """Search for text that other mailboxes of the owner contain as well."""
    await synchronize(world, session)
    text = f"mail-{world.random.randint(1, 9)}"
    lines = await session.ok(f"UID SEARCH BODY {text}")
    [found] = [each.split()[2:] for each in lines if each.startswith("* SEARCH")]
    messages = session.folder.mailbox.messages
    expected = [uid for uid, each in messages.items() if text in each.message.subject]
    world.report.check_equal(sorted(map(int, found)), expected, "SEARCH")


async def expunge(world: World, session: UserSession) -> None:
    """Send EXPUNGE or CLOSE. Without the right e, the former fails and the latter only closes."""
    await synchronize(world, session)
    folder, allowed = session.folder, "e" in session.rights
    if world.random.random() < 0.3:
        session.leave_mailbox()
        await session.ok("CLOSE")
    else:
        await session.expect(allowed, "EXPUNGE")
    if allowed:
        messages = folder.mailbox.messages
        folder.mailbox.messages = {uid: each for uid, each in messages.items() if not each.deleted}
    await world.audit([folder])


async def transfer(world: World, session: UserSession) -> None:
    """Copy or move messages, usually to another account."""
    uids, numbers = await _choose_uids(world, session)
    if not uids:
        return
    source, target = session.folder, world.choose_folder(session.user, "i")
    verb, rights = world.random.choice(("COPY", "MOVE", "MOVE")), target.get_rights(session.user)
    allowed = "i" in rights and (verb == "COPY" or Rights("te") <= session.rights)
    lines = await session.expect(allowed, f"UID {verb} {numbers} {target.get_name(session.user)}")
    if allowed:
        for uid in uids:
            message = source.mailbox.messages[uid].message
            target.mailbox.add(Message(message.subject, filter_flags(message.keywords, rights)))
            if verb == "MOVE":
                del source.mailbox.messages[uid]
        _check_uid_code(world, lines, rights)
        world.report.events[f"{verb} between accounts"] += source.owner is not target.owner
    await world.audit([source, target])


async def read_status(world: World, session: UserSession) -> None:
    """Ask for the number of messages, which requires the right r."""
    folder = world.choose_folder(session.user, "l")
    allowed = "r" in folder.get_rights(session.user)
    lines = await session.expect(allowed, f"STATUS {folder.get_name(session.user)} (MESSAGES)")
    expected = len(folder.mailbox.messages) if allowed else 0
    world.report.check_equal(find_number("MESSAGES", "".join(lines)), expected, "STATUS")


async def probe_hidden(world: World, session: UserSession) -> None:
    """Check that a command gets the same response for a hidden mailbox as for a missing one."""
    user, probe = session.user, world.random.choice(PROBES)
    hidden = [each for each in world.list_folders() if not each.get_rights(user) & REVEALING_RIGHTS]
    if not hidden:
        return
    if session.folder:  # Updates of the selected mailbox would appear in only one response.
        session.leave_mailbox()
        await session.ok("UNSELECT")
    name = world.random.choice(hidden).get_name(user)
    responses = [
        [line.replace(each, "@") for line in await session.send(probe.replace("@", each))]
        for each in (name, f"{name}x")
    ]
    world.report.check_equal(*responses, f"{probe} reveals {name}")
    world.report.events["probes of hidden mailboxes"] += 1
