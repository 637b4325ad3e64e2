"""Parses the NOTIFY command (RFC 5465 section 8)."""

from __future__ import annotations

from mailraft.gateway.imap.errors import BadError, NoError
from mailraft.gateway.imap.grammar import commands as c
from mailraft.gateway.imap.grammar.fetch import FetchItem, fetch_items
from mailraft.gateway.imap.grammar.scanner import Scanner

MESSAGE_EVENTS = frozenset({"MESSAGENEW", "MESSAGEEXPUNGE", "FLAGCHANGE"})
_EVENTS = "MessageNew MessageExpunge FlagChange MailboxName SubscriptionChange"
_WITH_NAMES = ("SUBTREE", "MAILBOXES")
_KINDS = ("SELECTED", "SELECTED-DELAYED", "INBOXES", "PERSONAL", "SUBSCRIBED", *_WITH_NAMES)
_GROUPS_MAX = 100


def notify(words: Scanner) -> c.Command:
    """Parse the arguments of a NOTIFY command."""
    if words.skip(b"NONE"):
        return c.Notify()
    words.expect(b"SET ")
    status = words.skip(b"STATUS ")
    groups = [_group(words)]
    while words.skip(b" "):
        groups.append(_group(words))
    for group in groups:
        _validate(group, status)
    if len(groups) > _GROUPS_MAX:
        raise NoError(f"Too many event groups (maximum {_GROUPS_MAX})", "NOTIFICATIONOVERFLOW")
    if sum(group.kind.startswith("SELECTED") for group in groups) > 1:
        raise BadError("Only one of SELECTED and SELECTED-DELAYED may be given, and only once")
    return c.Notify(tuple(groups), status)


def _group(words: Scanner) -> c.EventGroup:
    words.expect(b"(")
    kind, names = words.atom(), []
    if kind not in _KINDS:
        raise BadError(f"Unknown mailbox specifier {kind}")
    words.space()
    if kind in _WITH_NAMES:
        names = words.one_or_listed(words.mailbox)
        words.space()
    events = {} if words.skip(b"NONE") else dict(words.listed(lambda: _event(words)))
    words.expect(b")")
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


def _event(words: Scanner) -> tuple[str, tuple[FetchItem, ...]]:
    name = words.atom()
    if name not in _EVENTS.upper().split():
        raise NoError(f"Unsupported event {name}", f"BADEVENT ({_EVENTS})")
    if name == "MESSAGENEW" and words.peek(b" ("):
        words.space()
        return name, fetch_items(words)
    return name, ()
