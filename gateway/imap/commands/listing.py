"""The commands LIST and LSUB (RFC 9051 section 6.3.9, RFC 5258, RFC 5819, RFC 6154, RFC 8440)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mailraft.client import MailraftError
from mailraft.client.paths import SEPARATOR
from mailraft.common.pacing import iterate_paced
from mailraft.gateway.imap.commands.acl import send_my_rights
from mailraft.gateway.imap.commands.mailboxes import send_status
from mailraft.gateway.imap.grammar import commands as c
from mailraft.gateway.imap.grammar import output
from mailraft.gateway.imap.mailbox.patterns import MailboxPatterns
from mailraft.gateway.imap.sharing.tree import VisibleMailboxes, read_visible
from mailraft.gateway.mailboxes import folders, names
from mailraft.gateway.mailboxes.folders import INBOX, MailboxTree
from mailraft.gateway.mailboxes.imap_errors import BadError

if TYPE_CHECKING:
    from mailraft.gateway.imap.connection import Handler, ImapConnection


def compile_patterns(reference: str, patterns: tuple[str, ...]) -> MailboxPatterns:
    """Compile the mailbox patterns of LIST or LSUB, ignoring empty ones (RFC 5258 section 3)."""
    return MailboxPatterns(reference, [each for each in patterns if each])


async def _handle_list(connection: ImapConnection, command: c.ListMailboxesCommand) -> str:
    verb = "LSUB" if command.is_lsub else "LIST"
    recursive = "RECURSIVEMATCH" in command.selection
    if recursive and "SUBSCRIBED" not in command.selection:
        raise BadError("RECURSIVEMATCH requires the SUBSCRIBED selection option")
    if command.patterns == ("",) and not (command.is_lsub or command.extended):
        connection.out.write_untagged(f'LIST (\\Noselect) "{SEPARATOR}" ""')
        return "List completed"
    patterns = compile_patterns(command.reference, command.patterns)
    if patterns.ignored_count:
        # An untagged NO is a warning and does not fail the command (RFC 9051 section 7.1.2).
        connection.out.write_untagged(
            f"NO [LIMIT] Ignored {patterns.ignored_count} pattern(s) over the length limit"
        )
    if "HIGHESTMODSEQ" in command.status:
        connection.enable_condstore()
    visible = await read_visible(connection.namespaces, patterns.may_match_along)
    if visible.warning:
        connection.out.write_untagged("NO ", visible.warning)
    account_folders = visible.tree
    selected = _apply_selection_options(command, account_folders)
    listed = {path async for path in iterate_paced(selected) if patterns.match(path)}
    # A superior name is listed in place of the selected names that the patterns do not match.
    superiors = await _find_superiors(selected - listed)
    if command.is_lsub and not command.patterns[0].endswith("%"):
        superiors = set()  # RFC 3501 section 6.3.9 makes this exception only for "%".
    elif not recursive and not command.is_lsub:
        # A stored name may contain the separator. Clients that descend level by level find such a
        # mailbox only through a placeholder.
        superiors = set() if command.selection else (superiors | visible.placeholders) - selected
    listed |= {path async for path in iterate_paced(superiors) if patterns.match(path)}
    with_child_info = await _find_superiors(selected) if recursive else set()
    missing = listed - account_folders.by_path.keys()
    with_children = await _find_superiors(set(account_folders.by_path)) if missing else set()
    async for path in iterate_paced(sorted(listed, key=lambda each: "" if each == INBOX else each)):
        if command.is_lsub:
            attributes = [] if path in selected else ["\\Noselect"]
        else:
            attributes = _list_attributes(
                command, visible, path, with_children, "IMAP4REV2" in connection.enabled
            )
        connection.out.write_untagged(
            f'{verb} ({" ".join(attributes)}) "{SEPARATOR}" ',
            output.format_mailbox_name(path, connection.utf8),
            ' ("CHILDINFO" ("SUBSCRIBED"))' if path in with_child_info else "",
        )
        if command.returned and path in selected and path in account_folders.by_path:
            await _send_return_data(connection, command, visible, path)
        await connection.out.drain()
    return f"{verb.capitalize()} completed"


async def _send_return_data(
    connection: ImapConnection,
    command: c.ListMailboxesCommand,
    visible: VisibleMailboxes,
    path: str,
) -> None:
    """Send the STATUS and MYRIGHTS responses that follow the LIST response of a mailbox."""
    (owner, mailbox), rights = visible.get_source(path), visible.get_rights(path)
    if command.status and "r" in rights:
        try:
            await send_status(connection, owner, path, mailbox, command.status)
        except MailraftError:
            if not owner.is_shared:  # Another owner must not fail the LIST (RFC 5819 section 2).
                raise
    if "MYRIGHTS" in command.returned and rights:
        send_my_rights(connection, path, rights)


def _apply_selection_options(
    command: c.ListMailboxesCommand, account_folders: MailboxTree
) -> set[str]:
    """Return the mailbox names that satisfy all selection options of a LIST command."""
    selected = (
        account_folders.subscribed
        if "SUBSCRIBED" in command.selection
        else set(account_folders.by_path)
    )
    if "SPECIAL-USE" in command.selection:
        with_role = account_folders.path_by_role.values()
        return selected & {
            path for path in with_role if folders.get_special_use(account_folders.by_path[path])
        }
    return selected


async def _find_superiors(paths: set[str]) -> set[str]:
    superiors: set[str] = set()
    async for path in iterate_paced(paths):
        superior = names.get_parent(path)
        while superior and superior not in superiors:
            superiors.add(superior)
            superior = names.get_parent(superior)
    return superiors


def _list_attributes(
    command: c.ListMailboxesCommand,
    visible: VisibleMailboxes,
    path: str,
    with_children: set[str],
    rev2: bool,
) -> list[str]:
    account_folders = visible.tree
    requested = "SUBSCRIBED" in command.selection or "SUBSCRIBED" in command.returned
    subscribed = ["\\Subscribed"] if requested and path in account_folders.subscribed else []
    mailbox = account_folders.by_path.get(path)
    if mailbox is None:
        if command.selection and "CHILDREN" in command.returned:
            children = "\\HasChildren" if path in with_children else "\\HasNoChildren"
            return [children, *subscribed, "\\NonExistent"]
        if command.selection:
            return [*subscribed, "\\NonExistent"]
        missing = "\\NonExistent" if command.extended or rev2 else "\\Noselect"
        return [missing, "\\HasChildren", *subscribed]
    children = "\\HasChildren" if mailbox.id in account_folders.parent_ids else "\\HasNoChildren"
    if command.status and (rights := visible.get_rights(path)) and "r" not in rights:
        return [children, *subscribed, "\\Noselect"]  # This explains the missing STATUS.
    use = folders.get_special_use(mailbox)
    return [children, *subscribed, *([use] if use else [])]


HANDLERS: dict[type, Handler] = {c.ListMailboxesCommand: _handle_list}
