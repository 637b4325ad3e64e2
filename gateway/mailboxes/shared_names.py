"""The names of shared mailboxes: `Shared/OWNER/NAME` is the mailbox NAME of OWNER (RFC 2342)."""

from __future__ import annotations

import hashlib
from typing import Final

from mailraft.client.paths import SEPARATOR
from mailraft.gateway.mailboxes import names

ROOTS: Final = (ROOT := "Shared", ALTERNATE_ROOT := "#Shared")


def format_prefix(root: str, owner_id: str) -> str:
    """Return the text before the names of an owner's mailboxes, which ends with the separator."""
    level = owner_id.replace("^", "^5E").replace(SEPARATOR, "^2F")
    return f"{root}{SEPARATOR}{level}{SEPARATOR}"


def format_id_prefix(owner_id: str, incarnation: str) -> str:
    """Return the prefix of an owner's object identifiers, which are unique only in one account."""
    digest = hashlib.sha256(f"{incarnation} {owner_id}".encode()).hexdigest()
    return f"S{digest[:16]}-"


def has_root(name: str) -> bool:
    """Return whether the first level of a name is that of the shared mailboxes."""
    return name.partition(SEPARATOR)[0] in ROOTS


def has_shared_form(name: str) -> bool:
    """Return whether a name consists of a root, an owner and a path."""
    return has_root(name) and name.count(SEPARATOR) >= 2


def split_name(name: str) -> tuple[str, str, str]:
    """Return the root, the owner and the path of a name. The owner is "" if it is malformed."""
    root, level, path = name.split(SEPARATOR, 2)
    owner_id = level.replace("^2F", SEPARATOR).replace("^5E", "^")
    if not names.is_text(name) or not name.startswith(format_prefix(root, owner_id)):
        return root, "", path
    return root, owner_id, names.normalize_inbox(path)
