"""The commands LIST and LSUB (RFC 9051 section 6.3.9, RFC 5258, RFC 5819, RFC 6154)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mailraft.client.paths import SEPARATOR
from mailraft.gateway.common.pacing import paced
from mailraft.gateway.imap.commands.mailboxes import send_status
from mailraft.gateway.imap.errors import BadError
from mailraft.gateway.imap.grammar import commands as c
from mailraft.gateway.imap.grammar import output
from mailraft.gateway.imap.mailbox import folders, names
from mailraft.gateway.imap.mailbox.folders import INBOX, Folders
from mailraft.gateway.imap.mailbox.patterns import Patterns

if TYPE_CHECKING:
    from mailraft.gateway.imap.connection import Connection, Handler


def matcher(reference: str, patterns: tuple[str, ...]) -> Patterns:
    """Compile the mailbox patterns of LIST or LSUB, ignoring empty ones (RFC 5258 section 3)."""
    return Patterns(reference, [each for each in patterns if each])


async def _list(connection: Connection, command: c.ListMailboxes) -> str:
    verb = "LSUB" if command.old else "LIST"
    recursive = "RECURSIVEMATCH" in command.selection
    if recursive and "SUBSCRIBED" not in command.selection:
        raise BadError("RECURSIVEMATCH requires the SUBSCRIBED selection option")
    if command.patterns == ("",) and not (command.old or command.extended):
        connection.out.untagged(f'LIST (\\Noselect) "{SEPARATOR}" ""')
        return "LIST completed"
    patterns = matcher(command.reference, command.patterns)
    if "HIGHESTMODSEQ" in command.status:
        connection.enable_condstore()
    found = await folders.read(connection.mail, connection.account)
    selected = _select(command, found)
    listed = {path async for path in paced(selected) if patterns.match(path)}
    # A superior name is listed in place of the selected names that the patterns do not match.
    superiors = await _superiors(selected - listed)
    if command.old and not command.patterns[0].endswith("%"):
        superiors = set()  # RFC 3501 section 6.3.9 makes this exception only for "%".
    elif not recursive and not command.old:
        # A stored name may contain the separator. Clients that descend level by level find such a
        # mailbox only through a placeholder.
        superiors = set() if command.selection else superiors - selected
    listed |= {path async for path in paced(superiors) if patterns.match(path)}
    with_child_info = await _superiors(selected) if recursive else set()
    missing = listed - found.by_path.keys()
    with_children = await _superiors(set(found.by_path)) if missing else set()
    async for path in paced(sorted(listed, key=lambda each: "" if each == INBOX else each)):
        if command.old:
            attributes = [] if path in selected else ["\\Noselect"]
        else:
            attributes = _attributes(
                command, found, path, with_children, "IMAP4REV2" in connection.enabled
            )
        connection.out.untagged(
            f'{verb} ({" ".join(attributes)}) "{SEPARATOR}" ',
            output.mailbox(path, connection.utf8),
            ' ("CHILDINFO" ("SUBSCRIBED"))' if path in with_child_info else "",
        )
        if command.status and path in selected and path in found.by_path:
            await send_status(connection, path, found.by_path[path], command.status)
        await connection.out.drain()
    return f"{verb} completed"


def _select(command: c.ListMailboxes, found: Folders) -> set[str]:
    """Return the mailbox names that satisfy all selection options of a LIST command."""
    selected = found.subscribed if "SUBSCRIBED" in command.selection else set(found.by_path)
    if "SPECIAL-USE" in command.selection:
        with_role = found.path_by_role.values()
        return selected & {path for path in with_role if folders.use_of(found.by_path[path])}
    return selected


async def _superiors(paths: set[str]) -> set[str]:
    superiors: set[str] = set()
    async for path in paced(paths):
        superior = names.parent(path)
        while superior and superior not in superiors:
            superiors.add(superior)
            superior = names.parent(superior)
    return superiors


def _attributes(
    command: c.ListMailboxes, found: Folders, path: str, with_children: set[str], rev2: bool
) -> list[str]:
    requested = "SUBSCRIBED" in command.selection or "SUBSCRIBED" in command.returned
    subscribed = ["\\Subscribed"] if requested and path in found.subscribed else []
    mailbox = found.by_path.get(path)
    if mailbox is None:
        if command.selection and "CHILDREN" in command.returned:
            children = "\\HasChildren" if path in with_children else "\\HasNoChildren"
            return [children, *subscribed, "\\NonExistent"]
        if command.selection:
            return [*subscribed, "\\NonExistent"]
        missing = "\\NonExistent" if command.extended or rev2 else "\\Noselect"
        return [missing, "\\HasChildren", *subscribed]
    children = "\\HasChildren" if mailbox.id in found.parent_ids else "\\HasNoChildren"
    use = folders.use_of(mailbox)
    return [children, *subscribed, *([use] if use else [])]


HANDLERS: dict[type, Handler] = {c.ListMailboxes: _list}
