"""The wording of release 0.4.0 for texts that `--json` output uses as keys or enumerated values.

Scripts match on these texts, so JSON output keeps them even though the text output was reworded.
"""

from __future__ import annotations

import re
from typing import Final

# Each entry maps a current template to the released one. "{}" stands for a variable part.
IMPORT_REASONS: Final = {
    "moved or deleted during the import": "moved or deleted while the import ran",
    "arrived during the import": "came while the import ran",
    "--keep-uids for folders without UIDs": "the UIDs of folders that have none",
    "internal folder data of a mail client": "a mail program's own notes",  # private-word: fixed
    "shared folder or folder of another user": "it is shared, or another user's",
    "symbolic link to a directory that is already included": "a link to a folder that is read",
    "not a regular file or directory": "neither a file nor a folder",
    "listed in the index, but missing": "in the index, but not there",
    "keyword letters {} are not defined in dovecot-keywords": (
        "keywords {}, of which no file tells the names"
    ),
    "not mail: the file starts with {}": "no mail: it begins with {}",
    "an mbox starts at line {}, but the file starts with {}": (
        "an mbox from line {} on, but it begins with {}"
    ),
    "an Outlook Express folder: {}": "a folder of Outlook Express: {}",
    "an Outlook file: {}": "a file of Outlook: {}",
    "a Dovecot dbox file: {}": "Dovecot's dbox: {}",
    "a Pine mbx file: {}": "Pine's mbx: {}",
    "compressed with {}: decompress it first": "compressed with {}: unpack it first",
    "a zip archive: extract it first": "a zip archive: unpack it first",
}

COPY_CONDITIONS: Final = {
    "quarantined": "set aside",
    "is being rebuilt after damage": "is being filled again after damage",
    "started with an empty disk": "began on an empty disk",
    "abandoned in an earlier recovery": "given up when the shard was recovered before",
}


def to_released_import_reason(reason: str) -> str:
    """Return the key under `passed_over` for the reason why an import ignored an item."""
    for current, released in IMPORT_REASONS.items():
        pattern = "(.*?)".join(map(re.escape, current.split("{}")))
        if match := re.fullmatch(pattern, reason, re.DOTALL):
            return released.format(*match.groups())
    return reason


def to_released_condition(condition: str) -> str:
    """Return the `condition` of a copy for the JSON output of `mailraft unsafe recover`."""
    states, separator, damage = condition.partition(": ")
    released = ", ".join(COPY_CONDITIONS.get(each, each) for each in states.split(", "))
    return released + separator + damage
