"""Parses the NOTIFY command (RFC 5465 section 8)."""

from __future__ import annotations

from mailraft.gateway.imap.grammar import commands as c
from mailraft.gateway.imap.grammar.fetch import FetchItem, parse_fetch_items
from mailraft.gateway.imap.grammar.scanner import CommandScanner
from mailraft.gateway.mailboxes.imap_errors import BadError, NoError

MESSAGE_EVENTS = frozenset({"MESSAGENEW", "MESSAGEEXPUNGE", "FLAGCHANGE"})
_EVENTS = "MessageNew MessageExpunge FlagChange MailboxName SubscriptionChange"
_WITH_NAMES = ("SUBTREE", "MAILBOXES")
_KINDS = ("SELECTED", "SELECTED-DELAYED", "INBOXES", "PERSONAL", "SUBSCRIBED", *_WITH_NAMES)
_GROUPS_MAX = 100


def parse_notify(scanner: CommandScanner) -> c.Command:
    """Parse the arguments of a NOTIFY command."""
    if scanner.skip(b"NONE"):
        return c.NotifyCommand()
    scanner.expect(b"SET ")
    status = scanner.skip(b"STATUS ")
    groups = [_parse_event_group(scanner)]
    while scanner.skip(b" "):
        groups.append(_parse_event_group(scanner))
    for group in groups:
        _validate(group, status)
    if len(groups) > _GROUPS_MAX:
        raise NoError(f"Too many event groups (maximum {_GROUPS_MAX})", "NOTIFICATIONOVERFLOW")
    if sum(group.kind.startswith("SELECTED") for group in groups) > 1:
        raise BadError("Only one of SELECTED and SELECTED-DELAYED may be given, and only once")
    return c.NotifyCommand(tuple(groups), status)


def _parse_event_group(scanner: CommandScanner) -> c.EventGroup:
    scanner.expect(b"(")
    kind, names = scanner.read_atom(), []
    if kind not in _KINDS:
        raise BadError(f"Unknown mailbox specifier {kind}")
    scanner.expect_space()
    if kind in _WITH_NAMES:
        names = scanner.read_item_or_list(scanner.read_mailbox_name)
        scanner.expect_space()
    events = {} if scanner.skip(b"NONE") else dict(scanner.read_list(lambda: _parse_event(scanner)))
    scanner.expect(b")")
    return c.EventGroup(kind, tuple(names), frozenset(events), events.get("MESSAGENEW", ()))


def _validate(group: c.EventGroup, status: bool) -> None:
    """Raise BadError if an event group is not allowed by RFC 5465 sections 5, 6.1 and 8."""
    selected = group.kind.startswith("SELECTED")
    # Dovecot accepts a single message event in NOTIFY SET STATUS for named mailboxes, and imaptest
    # requires that. It is harmless there, because no sequence numbers depend on the events.
    tolerated = status and group.kind == "MAILBOXES" and len(group.events) == 1
    needs_both = group.events & MESSAGE_EVENTS and not tolerated
    if needs_both and not group.events >= {"MESSAGENEW", "MESSAGEEXPUNGE"}:
        raise BadError("Message events require both MessageNew and MessageExpunge")
    if selected:
        if group.events - MESSAGE_EVENTS:
            raise BadError(f"{group.kind} allows only message events")
    elif group.items:
        raise BadError("Fetch attributes are allowed only for the selected mailbox")


def _parse_event(scanner: CommandScanner) -> tuple[str, tuple[FetchItem, ...]]:
    name = scanner.read_atom()
    if name not in _EVENTS.upper().split():
        raise NoError(f"Unsupported event {name}", f"BADEVENT ({_EVENTS})")
    if name == "MESSAGENEW" and scanner.peek(b" ("):
        scanner.expect_space()
        return name, parse_fetch_items(scanner)
    return name, ()
