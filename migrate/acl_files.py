"""Converts access control lists from and to Dovecot's dovecot-acl files, and from GETACL."""

from __future__ import annotations

import enum
import re
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

ACL_FILE_NAME: Final = "dovecot-acl"
ENTRIES_MAX: Final = 1_000

_LINE: Final = re.compile(r'(?:"((?:[^"\\]|\\.)*)"|([^\s"]\S*))(?:\s+([a-z]*)\s*(?::(.*))?)?')
_NAMED_RIGHTS: Final = {
    "lookup": "l",
    "read": "r",
    "write": "w",
    "write-seen": "s",
    "write-deleted": "t",
    "insert": "i",
    "post": "p",
    "expunge": "e",
    "create": "k",
    "delete": "x",
    "admin": "a",
}


class IdentifierKind(enum.IntEnum):
    """The kinds of identifiers. In Dovecot, an entry of a higher kind replaces the lower ones."""

    ANYONE = enum.auto()
    GROUP = enum.auto()
    OWNER = enum.auto()  # Such an entry is kept only if it restricts the owner.
    USER = enum.auto()
    GROUP_OVERRIDE = enum.auto()
    INVALID = enum.auto()  # The name says what could not be read.


class AclOrigin(enum.IntEnum):
    """Where an entry is defined. In Dovecot, a global entry replaces those of the folder."""

    FOLDER = enum.auto()
    GLOBAL = enum.auto()
    # The pattern of this global entry may not match the name under which a grantee sees the folder.
    UNCONFIRMED = enum.auto()


_FILE_PREFIXES: Final = {
    "user=": IdentifierKind.USER,
    "group=": IdentifierKind.GROUP,
    "group-override=": IdentifierKind.GROUP_OVERRIDE,
}
_IMAP_PREFIXES: Final = {
    "$": IdentifierKind.GROUP,
    "group:": IdentifierKind.GROUP,  # Cyrus uses this prefix.
    "!$": IdentifierKind.GROUP_OVERRIDE,
    "": IdentifierKind.USER,
}


class ForeignAclEntry(NamedTuple):
    """One entry of another server's access control list."""

    kind: IdentifierKind
    name: str
    rights: str = ""
    is_negative: bool = False
    origin: AclOrigin = AclOrigin.FOLDER

    @property
    def is_global(self) -> bool:
        """Whether the entry is from the global ACL file."""
        return self.origin is not AclOrigin.FOLDER

    @property
    def withholds_rights(self) -> bool:
        """Whether the entry leaves its user with less than all rights."""
        if self.is_negative:
            return bool(self.rights)
        return not set(self.rights) >= set(_NAMED_RIGHTS.values()) - {"p"}

    @property
    def identifier(self) -> str:
        """The identifier as a dovecot-acl file has it."""
        prefix = next((text for text, kind in _FILE_PREFIXES.items() if kind is self.kind), "")
        return "-" * self.is_negative + prefix + self.name

    def to_line(self) -> str:
        """Return the entry as a line of a dovecot-acl file."""
        identifier = self.identifier
        if re.search(r'[\s"\\]', identifier):
            identifier = '"' + re.sub(r'["\\]', r"\\\g<0>", identifier) + '"'
        return f"{identifier} {self.rights}\n"


def build_unreadable_acl(reason: str) -> tuple[ForeignAclEntry, ...]:
    """Return the list of a folder whose entries are unknown."""
    return (ForeignAclEntry(IdentifierKind.INVALID, reason),)


def parse_acl_file(lines: Iterable[str]) -> tuple[ForeignAclEntry, ...]:
    """Return the entries of a dovecot-acl file."""
    entries: list[ForeignAclEntry] = []
    for number, line in enumerate(map(str.strip, lines), 1):
        if not line or line.startswith("#"):
            continue
        if len(entries) == ENTRIES_MAX:
            return build_unreadable_acl(f"a list of more than {ENTRIES_MAX} entries")
        if not (match := _LINE.fullmatch(line)):
            return build_unreadable_acl(f"line {number} of {ACL_FILE_NAME}")
        named = (_NAMED_RIGHTS.get(each, "?") for each in re.findall(r"[^\s,]+", match[4] or ""))
        identifier = match[2] or re.sub(r"\\(.)", r"\1", match[1])
        rights = (match[3] or "") + "".join(named)
        if set(rights) - set(_NAMED_RIGHTS.values()):  # Dovecot rejects such a file as a whole.
            return build_unreadable_acl(f"a right in line {number} of {ACL_FILE_NAME}")
        entries += _parse_entry(identifier, rights, _FILE_PREFIXES)
    return tuple(entries)


def parse_imap_acl(
    pairs: Iterable[tuple[str, str]], owner: str = ""
) -> tuple[ForeignAclEntry, ...]:
    """Return the entries for the identifiers and rights of an ACL response.

    The restrictions of the owner are included if the owner's login name is given.
    """
    entries: list[ForeignAclEntry] = []
    for identifier, rights in pairs:
        # A current server adds these virtual rights to the real ones (RFC 4314 section 2.1.1).
        virtual = {"c": "", "d": ""} if set(rights) & set("kxte") else {"c": "k", "d": "te"}
        letters = "".join(virtual.get(each, each) for each in rights)
        # Dovecot marks the global entries that match the owner's name for the folder.
        is_global = identifier.startswith(("#", "-#"))
        origin = AclOrigin.UNCONFIRMED if is_global else AclOrigin.FOLDER
        name = re.sub(r"^(-?)#", r"\1", identifier)
        if owner and name in (owner, owner.lower()):
            name = "owner"
        entries += [e._replace(origin=origin) for e in _parse_entry(name, letters, _IMAP_PREFIXES)]
    return tuple(each for each in entries if owner or each.kind is not IdentifierKind.OWNER)


def _parse_entry(
    identifier: str, rights: str, prefixes: Mapping[str, IdentifierKind]
) -> list[ForeignAclEntry]:
    name, is_negative = identifier.removeprefix("-"), identifier.startswith("-")
    if name == "owner":
        entry = ForeignAclEntry(IdentifierKind.OWNER, name, rights, is_negative)
        return [entry] if entry.withholds_rights else []
    if name in ("anyone", "authenticated"):
        return [ForeignAclEntry(IdentifierKind.ANYONE, name, rights, is_negative)]
    for prefix, kind in prefixes.items():
        if name.startswith(prefix):
            return [ForeignAclEntry(kind, name.removeprefix(prefix), rights, is_negative)]
    return list(build_unreadable_acl(f"the identifier {identifier!r}"))
