"""Adapts the mailbox names in an imported Sieve script to the mailboxes of the account.

On the old server, a name may have had a dot as its separator, the namespace prefix `INBOX.`, or
modified UTF-7 as its encoding. A name is replaced only if the result is certain, and every rule
that may not find its mailbox is reported.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from mailraft.client.paths import SEPARATOR
from mailraft.migrate.folders import INBOX, decode_name
from mailraft.sieve.errors import Position, quote
from mailraft.sieve.mailbox_names import MailboxName, find_mailbox_names, replace_strings

MailboxPath = tuple[str, ...]


class _Namespace(NamedTuple):
    """How a server writes the name of a mailbox."""

    separator: str
    prefix: str = ""

    def split(self, name: str) -> MailboxPath:
        return tuple(name.removeprefix(self.prefix).split(self.separator))


_SHARED_NAME: Final = re.compile(r"#?shared[/.].", re.IGNORECASE)
_NATIVE: Final = _Namespace(SEPARATOR)
_NAMESPACES: Final = (
    _NATIVE,
    _Namespace("."),
    _Namespace(".", f"{INBOX}."),
    _Namespace(SEPARATOR, f"{INBOX}{SEPARATOR}"),
)


class AdaptedScript(NamedTuple):
    """A script with the names of this account, and a sentence for each name that needs a look."""

    source: bytes
    remarks: list[str]


class MailboxNameAdapter:
    """The mailboxes of an account under every name that another server may have given them.

    `imported` are the mailboxes that have a folder in the source. They take precedence, because
    `fileinto :create` may have created a mailbox with the old name while the import was running.
    """

    def __init__(self, existing: Iterable[MailboxPath], imported: Collection[MailboxPath]) -> None:
        self._imported = imported
        self._by_name: dict[str, dict[MailboxPath, _Namespace]] = {}
        for path in existing:
            for namespace in _NAMESPACES:
                name = unicodedata.normalize(
                    "NFC", namespace.prefix + namespace.separator.join(path)
                )
                self._by_name.setdefault(name, {}).setdefault(path, namespace)

    def adapt(self, source: bytes) -> AdaptedScript:
        """Adapt the source of a valid script. Nothing but mailbox names is changed."""
        text = source.decode()
        names = find_mailbox_names(text)
        # The names that exist show how to read those that do not, or that contain variables.
        namespaces = {
            namespace
            for each in names
            if not each.has_variables and len(found := self._look_up(each.name)) == 1
            for path, namespace in found.items()
            if len(path) > 1 or namespace != _NATIVE
        }
        known = namespaces.pop() if len(namespaces) == 1 else None
        replacements: dict[Position, str] = {}
        remarks = []
        for each in names:
            path, problem = self._resolve(each, known)
            subject = f"line {each.position.line}: the mailbox {quote(each.name)}"
            new_name = SEPARATOR.join(path)
            if path and new_name != _normalize_inbox(each.name):
                if each.is_quoted and (each.has_variables or "${" not in new_name):
                    replacements[each.position] = new_name
                    remarks.append(f"{subject} is now written as {quote(new_name)}")
                else:
                    problem = f"must be written as {quote(new_name)}"
            if problem:
                remarks.append(f"{subject} {problem}")
        return AdaptedScript(replace_strings(text, replacements).encode(), remarks)

    def _look_up(self, name: str) -> dict[MailboxPath, _Namespace]:
        """Return the mailboxes that a name may mean. There are several only if it is ambiguous."""
        literal = unicodedata.normalize("NFC", _normalize_inbox(name, "."))
        spellings = [self._by_name.get(each, {}) for each in (literal, decode_name(literal))]
        imported = [{p: n for p, n in each.items() if p in self._imported} for each in spellings]
        found = next(filter(None, (*imported, *spellings)), {})
        return {path: each for path, each in found.items() if each == _NATIVE} or found

    def _resolve(self, name: MailboxName, known: _Namespace | None) -> tuple[MailboxPath, str]:
        """Return the path that a name means, or () if it stays as it is, and any problem."""
        if name.has_variables:
            # Only the text before the first variable is certainly a part of the name.
            start, dollar, rest = name.name.partition("${")
            path = self._guess(start, known)
            return (*path[:-1], path[-1] + dollar + rest) if path else (), (
                "depends on variables, so it was not checked; their values must use UTF-8, "
                f'"{SEPARATOR}" between levels and no namespace prefix'
            )
        found = self._look_up(name.name)
        if len(found) > 1:
            found = {path: each for path, each in found.items() if each == known} or found
        if len(found) == 1:
            return next(iter(found)), ""
        if found:
            return (), f"may be {' or '.join(quote(SEPARATOR.join(each)) for each in found)}"
        root = re.split("[/.]", name.name)[0]
        if _SHARED_NAME.match(name.name) and not self._look_up(root):
            return (
                (),
                'seems to be shared, which needs the name Shared/OWNER/NAME and the right "i"',
            )
        path = self._guess(name.name, known)
        is_foreign = not path and ("." in name.name or decode_name(name.name) != name.name)
        if name.command != "fileinto":
            return path, "does not exist, so the test is false" if is_foreign else ""
        if ":create" in name.tags:
            return path, "does not exist, and will be created with this name" if is_foreign else ""
        if ":specialuse" in name.tags:
            return path, "does not exist, so the rule depends on its special use"
        return path, "does not exist, so the rule will keep its mail in the INBOX"

    def _guess(self, name: str, namespace: _Namespace | None) -> MailboxPath:
        """Return the path for a name that no mailbox has, or () if its namespace is unknown."""
        name = decode_name(_normalize_inbox(name, "."))
        if namespace is None and SEPARATOR not in name and "." in name:
            # A dot that follows the name of a mailbox is a separator.
            parent = name.rpartition(".")[0]
            found = self._look_up(parent) if parent != INBOX else {}
            if len(found) == 1:
                return (*next(iter(found)), name.rpartition(".")[2])
        return namespace.split(name) if namespace else ()


def _normalize_inbox(name: str, other_separator: str = SEPARATOR) -> str:
    start, rest = name[: len(INBOX)], name[len(INBOX) :]
    is_inbox = start.isascii() and start.upper() == INBOX
    return INBOX + rest if is_inbox and rest[:1] in ("", SEPARATOR, other_separator) else name
