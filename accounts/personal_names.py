"""The personal name of an account, which is the display name of the mail that the server composes.

The name is an attribute, so each delivery and submission has already read it with the account, and
renames and backups carry it like the quota. A document would cost each of them another read.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Mapping
from typing import Final

from mailraft.v1.account_pb2 import Account
from mailraft.wire import reserved_attributes

PERSONAL_NAME_ATTRIBUTE: Final = reserved_attributes.PERSONAL_NAME
PERSONAL_NAME_MAX_CHARS: Final = 128
# A line break could add a header field, and a change of the writing direction could disguise the
# address that follows the name.
_FORBIDDEN: Final = re.compile(
    r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff\ufffe\uffff]"
)


def parse_personal_name(text: str) -> str:
    """Return a name in NFC with single spaces, or raise ValueError, which does not quote it."""
    if _FORBIDDEN.search(text):
        raise ValueError("the personal name must not contain line breaks or control characters")
    name = unicodedata.normalize("NFC", " ".join(text.split()))
    if len(name) > PERSONAL_NAME_MAX_CHARS:
        raise ValueError(
            f"the personal name must have at most {PERSONAL_NAME_MAX_CHARS} characters"
        )
    return name


def get_personal_name(account: Account) -> str:
    """Return the personal name of an account as one line, or "" if it has none."""
    # Any caller of UpdateAccount can write the attribute without the checks above.
    stored = account.attributes.get(PERSONAL_NAME_ATTRIBUTE, "")
    words = _FORBIDDEN.sub(" ", stored).split()
    return " ".join(words)[:PERSONAL_NAME_MAX_CHARS]


def with_personal_name(attributes: Mapping[str, str], name: str) -> dict[str, str]:
    """Return the attributes of an account with another personal name, or without one for ""."""
    changed = dict(attributes)
    changed.pop(PERSONAL_NAME_ATTRIBUTE, None)
    if name:
        changed[PERSONAL_NAME_ATTRIBUTE] = name
    return changed
