"""Makes the mailbox IDs in a Sieve script (RFC 9042) name the copies of their mailboxes.

The copies cannot keep their IDs instead, because an earlier account with the same name may have
given those to other mailboxes.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from mailraft.accounts.scripts.validation import SCRIPT_MAX_BYTES
from mailraft.sieve.errors import ScriptError
from mailraft.sieve.mailbox_ids import find_mailbox_ids
from mailraft.sieve.mailbox_names import replace_strings
from mailraft.wire import tokens

NO_MAILBOX_ID: Final = tokens.format_mailbox_id(0)  # No account assigns this ID.
_COMPUTED: Final = "computes mailbox IDs at run time, and those may no longer find their mailboxes"
_TOO_LARGE: Final = "would be too large with the new IDs of its mailboxes, so it has the old ones"


class TranslatedScript(NamedTuple):
    """A script with the IDs of the copies. `problem` says why some IDs may still be old."""

    source: bytes
    problem: str = ""


def translate_mailbox_ids(
    source: bytes, new_ids: Mapping[str, str], *, keep_others: bool = False
) -> TranslatedScript:
    """Replace the mailbox IDs in a script, and change nothing else.

    Without `keep_others`, an ID that `new_ids` lacks becomes NO_MAILBOX_ID, because it could name
    another mailbox in the copy. The IDs of shared mailboxes and of other servers stay.
    """
    if b"mailboxid" not in source.lower():
        return TranslatedScript(source)
    try:
        text = source.decode()
        found = find_mailbox_ids(text)
    except UnicodeDecodeError, ScriptError:  # Such a script cannot run.
        return TranslatedScript(source)
    replacements = {}
    for position, old_id in found.literals.items():
        if old_id in new_ids:
            replacements[position] = new_ids[old_id]
        elif _is_mailbox_id(old_id) and not keep_others:
            replacements[position] = NO_MAILBOX_ID
    translated = replace_strings(text, replacements).encode()
    if len(translated) > SCRIPT_MAX_BYTES:
        return TranslatedScript(source, _TOO_LARGE)
    return TranslatedScript(translated, _COMPUTED if found.has_computed_ids else "")


def _is_mailbox_id(text: str) -> bool:
    try:
        tokens.parse_mailbox_id(text)
    except ValueError:
        return False
    return True
