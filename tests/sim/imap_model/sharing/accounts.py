"""The operations that create, rename, delete and recreate accounts and groups."""

from __future__ import annotations

import bcrypt
from tests.sim.imap_model.model import Flags, Message
from tests.sim.imap_model.sharing.model import ALL_RIGHTS, Account, Folder, Grantee, Group
from tests.sim.imap_model.sharing.world import (
    UserSession,
    World,
    build_message,
    count_subjects,
    describe,
)

from imap_gateway import PASSWORD
from mailraft.client import Consistency

CHEAP_HASH = bcrypt.hashpw(PASSWORD.encode(), bcrypt.gensalt(4)).decode()
_RENAMED_PREFIX = "new-"


async def add_messages(world: World, folder: Folder, subjects: list[str]) -> list[int]:
    """Append messages through the API, and return their UIDs."""
    mail, owner = world.site.mail, folder.owner.name
    # A gateway may just have created the mailbox, which this client's session does not cover.
    mailbox = await mail.find_mailbox(owner, folder.path, consistency=Consistency.LINEARIZABLE)
    for start in range(0, len(subjects), 200):
        await mail.append(owner, [*map(build_message, subjects[start : start + 200])], mailbox.id)
    return [folder.mailbox.add(Message(each, Flags())) for each in subjects]


async def _populate(world: World, account: Account) -> Account:
    await world.site.mail.create_mailbox(account.name, "Work")
    for each in await world.site.mail.list_mailboxes(account.name):
        account.add_folder(each.name)
    for folder in account.folders.values():
        await add_messages(world, folder, [world.create_subject() for _ in range(3)])
    return account


async def create_user(world: World, name: str) -> Account:
    """Create an account with a password and some mail."""
    await world.site.mail.create_account(name)
    await world.site.mail.set_password(name, CHEAP_HASH)
    return await _populate(world, Account(name))


async def create_team(world: World, name: str) -> Account:
    """Create a team mailbox with one member."""
    member = world.random.choice(world.users)
    await world.run_command(f"share create {name} --member {member.name}")
    return await _populate(world, Account(name, grants={member: ALL_RIGHTS}))


async def create_group(world: World, name: str) -> Group:
    """Create a group with two members."""
    members = world.random.sample(world.users, 2)
    options = " ".join(f"--member {each.name}" for each in members)
    await world.run_command(f"group create {name} {options}")
    return Group(name, members)


async def _end_sessions(world: World, account: Account) -> None:
    """Check that no session uses an incarnation that has ended, as its owner or as its grantee."""
    for session in world.sessions:
        if session.user is account and session.connection:
            while not (await session.receive()).startswith("* BYE"):
                pass
            session.disconnect()
        elif session.folder and session.folder.owner is account:
            await world.expect_end(session)


def _forget_grantee(world: World, grantee: Grantee) -> None:
    for place in (*world.owners, *world.list_folders()):
        place.grants.pop(grantee, None)


async def rename(world: World, account: Account) -> None:
    """Rename an account. The caller must then read the new UIDs of its messages."""
    old = account.name
    is_renamed = old.startswith(_RENAMED_PREFIX)
    account.name = old.removeprefix(_RENAMED_PREFIX) if is_renamed else _RENAMED_PREFIX + old
    await world.run_command(f"account rename {old} {account.name} --yes")
    await _end_sessions(world, account)
    world.report.events["renamed accounts"] += 1


async def adopt_new_uids(world: World, folder: Folder) -> None:
    """Check that a rename has kept all messages and flags, and give the model the new UIDs."""
    stored = await world.read_stored(folder)
    world.check_nothing_lost(count_subjects(folder.mailbox), count_subjects(stored))
    contents = [sorted(describe(each).values()) for each in (stored, folder.mailbox)]
    world.report.check_equal(*contents, f"{folder} after the rename")
    folder.mailbox = stored


async def rename_account(world: World, _: UserSession) -> None:
    """Rename an account, which keeps the rights that it has granted and received."""
    account = world.random.choice(world.owners)
    await rename(world, account)
    for folder in account.folders.values():
        await adopt_new_uids(world, folder)


async def recreate_account(world: World, _: UserSession) -> None:
    """Delete an account and create another with its name, which inherits no right or group."""
    old = world.random.choice(world.owners)
    if world.random.random() < 0.5:
        await world.run_command(f"account delete {old.name} --yes")
    else:  # The API leaves the grants of other accounts behind, so only the incarnation protects.
        world.log.append(f"DeleteAccount {old.name}")
        await world.site.mail.delete_account(old.name, force=True)
    accounts, create = (
        (world.users, create_user) if old in world.users else (world.teams, create_team)
    )
    new = accounts[accounts.index(old)] = await create(world, old.name)
    await _end_sessions(world, old)
    _forget_grantee(world, old)
    for session in world.sessions:
        if session.user is old:
            session.user = new
    world.report.events["recreated accounts"] += 1


async def recreate_group(world: World, _: UserSession) -> None:
    """Delete a group and create another with its name, which inherits no right."""
    old = world.groups.pop(0)
    await world.run_command(f"group delete {old.name} --yes")
    world.groups.append(await create_group(world, old.name))
    _forget_grantee(world, old)
    world.report.events["recreated groups"] += 1
