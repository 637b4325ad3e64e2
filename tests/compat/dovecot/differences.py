"""The intended differences between mailraft and Dovecot, each with its reason."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import Any

from tests.compat.dovecot.normalize import Facts

ABSENT = "(absent)"


@dataclass(frozen=True)
class Mismatch:
    """One part of a command's response, such as a FETCH item, on which mailraft and Dovecot
    disagree.
    """

    command: str
    read_only: bool
    key: tuple[Any, ...]
    mailraft_facts: Facts
    dovecot_facts: Facts
    # These are the user's rights in Dovecot on any selected mailbox, and then on each named one.
    rights: Sequence[str] = ()
    is_selection_empty: bool = False

    @property
    def mailraft(self) -> Any:
        """The disputed value in mailraft's response."""
        return self.mailraft_facts.get(self.key, ABSENT)

    @property
    def dovecot(self) -> Any:
        """The disputed value in Dovecot's response."""
        return self.dovecot_facts.get(self.key, ABSENT)

    @property
    def values(self) -> tuple[Any, Any]:
        """The disputed values of mailraft and of Dovecot, in that order."""
        return self.mailraft, self.dovecot

    @property
    def item(self) -> str:
        """The name of the disputed FETCH item, or "" if the mismatch is not about a FETCH item."""
        return self.key[2] if self.key[0] == "FETCH" else ""

    @property
    def verb(self) -> str:
        """The name of the IMAP command, without the prefix UID."""
        return self.command.removeprefix("UID ").partition(" ")[0]


@dataclass(frozen=True)
class Difference:
    """An intended difference from Dovecot: a class of mismatches in which mailraft is correct."""

    name: str
    reason: str
    # This is None if alignment.py prevents the mismatch.
    covers: Callable[[Mismatch], bool] | None


def _is_missing_part(mismatch: Mismatch) -> bool:
    section = re.match(r"BODY\[([\d.]*\d)", mismatch.item)
    if section is None or mismatch.mailraft is not None:
        return False
    parts = _parts(mismatch.dovecot_facts["FETCH", mismatch.key[1], "BODY"])
    for number in map(int, section[1].split(".")):
        if number > len(parts):
            return True
        part = parts[number - 1]
        if part[:2] == ["message", "rfc822"]:
            parts = _parts(part[8])
        else:
            parts = _parts(part) if isinstance(part[0], list) else []
    return False


def _parts(body: list[Any]) -> list[Any]:
    """Return the numbered parts of a message. A body that is not multipart is part 1."""
    return list(takewhile(lambda each: isinstance(each, list), body)) or [body]


def _is_outer_superior(mismatch: Mismatch) -> bool:
    """Return whether the mismatch is a parent mailbox that Dovecot omits from RECURSIVEMATCH.

    Dovecot does so when it lists a nearer parent of the subscribed mailbox.
    """
    if "RECURSIVEMATCH" not in mismatch.command or mismatch.key[0] != "LIST":
        return False
    if mismatch.dovecot != ABSENT or "\\Subscribed" in mismatch.mailraft:
        return False
    return "CHILDINFO" in mismatch.mailraft and any(
        key[0] == "LIST" and key[1].startswith(f"{mismatch.key[1]}/") and "CHILDINFO" in attributes
        for key, attributes in mismatch.dovecot_facts.items()
    )


INTENDED = (
    Difference(
        "RECURSIVEMATCH lists every matching superior of a subscribed name that does not match",
        "RFC 5258 section 3.3 requires it. Dovecot lists only the nearest matching superior.",
        _is_outer_superior,
    ),
    Difference(
        "A partial fetch of header fields may begin with the final LF",
        "Dovecot returns CR for that byte, although its complete section ends with LF.",
        lambda entry: entry.item.startswith("BODY[HEADER.FIELDS") and entry.values == ("\n", "\r"),
    ),
    Difference(
        "SUBSCRIBE accepts a name without a mailbox",
        "RFC 9051 section 6.3.7 allows both. Some clients subscribe before they create.",
        lambda entry: entry.verb == "SUBSCRIBE" and entry.values == ("OK", "NO"),
    ),
    Difference(
        "DELETE rejects a mailbox with children",
        "RFC 9051 section 6.3.5 allows HASCHILDREN. The store has no unselectable mailboxes.",
        lambda entry: entry.verb == "DELETE" and ("HASCHILDREN",) in entry.mailraft_facts,
    ),
    Difference(
        "CREATE and RENAME create selectable superiors",
        "RFC 9051 section 6.3.4 allows both. alignment.py creates them in Dovecot.",
        None,
    ),
    Difference(
        "RENAME also subscribes the new name of a subscribed mailbox",
        "Otherwise the mailbox would vanish from other clients. alignment.py does so in Dovecot.",
        None,
    ),
    Difference(
        "COPY and MOVE do not carry the Deleted flag",
        "The flag belongs to the mailbox, and the next EXPUNGE must not destroy a rescued message. "
        "RFC 9051 section 6.4.7 only recommends it. alignment.py removes the flag in Dovecot.",
        None,
    ),
    Difference(
        "A write to a read-only mailbox gets NO",
        "Dovecot ignores the command and answers OK, which hides the failure from the client.",
        lambda entry: (
            entry.read_only and entry.verb in ("STORE", "EXPUNGE") and entry.values == ("NO", "OK")
        ),
    ),
    Difference(
        "STORE also reports messages that it did not change",
        "RFC 9051 section 6.4.6 asks for the new value. A FETCH after each STORE compares flags.",
        lambda entry: entry.verb == "STORE" and bool(entry.item) and entry.dovecot == ABSENT,
    ),
    Difference(
        "A flag update includes the UID once CONDSTORE is enabled",
        "RFC 7162 section 3.1 requires it.",
        lambda entry: entry.item == "UID" and entry.dovecot == ABSENT,
    ),
    Difference(
        "A body part that does not exist is NIL",
        "RFC 9051 section 6.4.5 does not define the result. Dovecot returns some string.",
        _is_missing_part,
    ),
    Difference(
        "COPY and MOVE to a missing mailbox fail even if no UID matches",
        "RFC 9051 section 6.4.7 requires TRYCREATE. Dovecot replies OK without checking.",
        lambda entry: (
            entry.verb in ("COPY", "MOVE")
            and entry.command.endswith(" missing")
            and entry.values == ("NO", "OK")
        ),
    ),
    Difference(
        "THREAD=REFS orders threads by their latest INTERNALDATE",
        "draft-ietf-morg-inthread specifies that. Dovecot uses the latest Date header.",
        lambda entry: (
            "THREAD REFS " in entry.command
            and entry.key == ("THREAD",)
            and sorted(map(repr, entry.mailraft)) == sorted(map(repr, entry.dovecot))
        ),
    ),
    Difference(
        "SEARCH does not define the spelling of a keyword",
        "Dovecot keeps the first spelling that it sees, even in a search key.",
        lambda entry: (
            entry.item == "FLAGS"
            and "WORK" in entry.dovecot
            and entry.mailraft == sorted(each.replace("WORK", "work") for each in entry.dovecot)
        ),
    ),
)


def find_intended_difference(
    mismatch: Mismatch, intended: Sequence[Difference] = INTENDED
) -> Difference | None:
    """Return the intended difference that covers the mismatch, or None if it is a fault."""
    return next((each for each in intended if each.covers and each.covers(mismatch)), None)
