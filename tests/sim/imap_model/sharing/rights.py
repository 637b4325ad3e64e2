"""The operations that change and inspect rights, group memberships and the mailbox hierarchy."""

from __future__ import annotations

from tests.compat.dovecot.protocol import parse
from tests.sim.imap_model.model import apply_store
from tests.sim.imap_model.sharing.model import (
    ALL_RIGHTS,
    ANYONE,
    NO_RIGHTS,
    REVEALING_RIGHTS,
    Account,
    Folder,
    Grantee,
    Group,
    Rights,
    format_rights,
)
from tests.sim.imap_model.sharing.world import UserSession, World

# Only these mailboxes are created, renamed and deleted, so no superior is ever missing.
LEAVES = ("Work/A", "Work/B", "INBOX/C", "Old")


def _choose_grantee(world: World, owner: Account) -> Grantee:
    users = [each for each in world.users if each is not owner]
    return world.random.choice([*users, *users, *world.groups, ANYONE])


def _choose_rights(world: World) -> Rights:
    rng = world.random
    base = rng.choice(("", "lr", "lr", "lrte"))
    return Rights([*base, *rng.sample(sorted(ALL_RIGHTS), rng.randint(1, 8))])


def _parse_responses(lines: list[str], kind: str) -> list[list]:
    return [parse(each)[2:] for each in lines if each.startswith(f"* {kind} ")]


async def set_rights(
    world: World, place: Account | Folder, grantee: Grantee, rights: Rights
) -> None:
    """Replace or revoke a grant with the operator's command."""
    owner = place.owner if isinstance(place, Folder) else place
    words = f"{owner.name} {'group:' * isinstance(grantee, Group)}{grantee.name}"
    words += f" --mailbox {place.path}" if isinstance(place, Folder) else ""
    if place is not owner:  # The command refuses to give less than the whole account gives.
        rights |= owner.grants.get(grantee, NO_RIGHTS)
    if rights:
        await world.run_command(f"share grant {words} --rights {format_rights(rights)}")
    else:
        await world.run_command(f"share revoke {words}")
    place.grants[grantee] = rights
    if place is owner and not rights:  # Without --mailbox, the command revokes every grant.
        for folder in owner.folders.values():
            folder.grants.pop(grantee, None)
    world.report.events["grants" if rights else "revocations"] += 1


async def grant(world: World, _: UserSession) -> None:
    """Grant rights on a mailbox, or sometimes on a whole account."""
    folder = world.random.choice(world.list_folders())
    place = folder.owner if world.random.random() < 0.2 else folder
    await set_rights(world, place, _choose_grantee(world, folder.owner), _choose_rights(world))


async def revoke(world: World, _: UserSession) -> None:
    """Revoke a grant on which some session relies for its selected mailbox."""
    grants = [
        (place, grantee)
        for session in world.sessions
        if session.folder and session.folder.owner is not session.user
        for place in (session.folder, session.folder.owner)
        for grantee, rights in place.grants.items()
        if rights and grantee.includes(session.user)
    ]
    if grants:
        await set_rights(world, *world.random.choice(grants), NO_RIGHTS)


async def set_acl(world: World, session: UserSession) -> None:
    """Send SETACL or DELETEACL, which require the right a."""
    folder = world.choose_folder(session.user, "a")
    grantee = _choose_grantee(world, folder.owner)
    mode, rights = world.random.choice(("", "", "+", "-")), _choose_rights(world)
    words = f"{folder.get_name(session.user)} {grantee.identifier}"
    command = f"SETACL {words} {mode}{format_rights(rights)}"
    if world.random.random() < 0.2:
        command, mode, rights = f"DELETEACL {words}", "", NO_RIGHTS
    # A right that the grantee has in the whole account cannot be removed from one mailbox.
    kept = folder.owner.grants.get(grantee, NO_RIGHTS)
    allowed = "a" in folder.get_rights(session.user) and kept <= apply_store(kept, mode, rights)
    await _leave(session, folder)
    await session.expect(allowed, command)
    if allowed:
        folder.grants[grantee] = apply_store(folder.grants.get(grantee, NO_RIGHTS), mode, rights)
        world.report.events["grants" if rights and mode != "-" else "revocations"] += 1


async def _leave(session: UserSession, folder: Folder) -> None:
    """Leave a mailbox that the next command may make unreadable, which would end the session."""
    if session.folder is folder:
        session.leave_mailbox()
        await session.ok("UNSELECT")


async def get_acl(world: World, session: UserSession) -> None:
    """Compare the responses to MYRIGHTS and GETACL with the model."""
    folder = world.choose_folder(session.user, "a")
    name, rights = folder.get_name(session.user), folder.get_rights(session.user)
    lines = await session.expect(bool(rights & REVEALING_RIGHTS), f"MYRIGHTS {name}")
    for _, letters in _parse_responses(lines, "MYRIGHTS"):
        world.report.check_equal(Rights(letters) & ALL_RIGHTS, rights, "MYRIGHTS")
    lines = await session.expect("a" in rights, f"GETACL {name}")
    if "a" in rights:
        [(_, *words)] = _parse_responses(lines, "ACL")
        expected = {folder.owner.name: ALL_RIGHTS}
        for grantee, granted in (*folder.grants.items(), *folder.owner.grants.items()):
            if granted:
                expected[grantee.identifier] = expected.get(grantee.identifier, granted) | granted
        pairs = zip(words[::2], words[1::2], strict=True)
        actual = {identifier: Rights(letters) & ALL_RIGHTS for identifier, letters in pairs}
        world.report.check_equal(actual, expected, "GETACL")


async def list_shared(world: World, session: UserSession) -> None:
    """Check that LIST shows the mailboxes with the right l, and besides them only superiors."""
    user = session.user
    expected = {
        (each.get_name(user), format_rights(each.get_rights(user)))
        for each in world.list_folders(user, "l")
        if each.owner is not user
    }
    lines = await session.ok('LIST "" Shared/* RETURN (MYRIGHTS)')
    actual = {
        (name, format_rights(Rights(letters) & ALL_RIGHTS))
        for name, letters in _parse_responses(lines, "MYRIGHTS")
    }
    world.report.check_equal(actual - expected, expected - actual, f"LIST of {user}")
    for _, _, listed, *_ in _parse_responses(lines, "LIST"):
        is_known = any(f"{name}/".startswith(f"{listed}/") for name, _ in expected)
        world.report.check(is_known, f"LIST reveals {listed}")


async def change_membership(world: World, _: UserSession) -> None:
    """Add a user to a group, or remove the user from it."""
    group, user = world.random.choice(world.groups), world.random.choice(world.users)
    if user in group.members:
        await world.run_command(f"group remove {group.name} {user.name}")
        group.members.remove(user)
    else:
        await world.run_command(f"group add {group.name} {user.name}")
        group.members.append(user)
    world.report.events["changes of group members"] += 1


async def change_hierarchy(world: World, session: UserSession) -> None:
    """Create, rename or delete a mailbox, which requires the rights k and x."""
    user = session.user
    owner = world.choose_folder(user, world.random.choice(("k", "x", "kx"))).owner
    if user in world.users and world.random.random() < 0.4:  # Grantees rarely have both rights.
        owner = user
    path, new_path = world.random.sample(LEAVES, 2)
    name, folder = owner.get_name(user, path), owner.folders.get(path)

    def may_create(path: str) -> bool:
        return "k" in owner.get_rights(user, path.rpartition("/")[0])

    if folder is None:
        await session.expect(may_create(path), f"CREATE {name}")
        if may_create(path):
            owner.add_folder(path)
        return
    await _leave(session, folder)
    allowed = "x" in folder.get_rights(user)
    if new_path in owner.folders:
        await session.expect(allowed, f"DELETE {name}")
        if allowed:
            del owner.folders[path]
            world.report.events["deleted mailboxes"] += 1
        return
    allowed = allowed and may_create(new_path)
    await session.expect(allowed, f"RENAME {name} {owner.get_name(user, new_path)}")
    if allowed:
        folder.path, owner.folders[new_path] = new_path, owner.folders.pop(path)
        world.report.events["renamed mailboxes"] += 1
