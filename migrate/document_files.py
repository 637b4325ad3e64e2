"""The files in which an export stores an account's Sieve scripts and other documents."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

SCRIPT_SUFFIX: Final = ".sieve"


class DocumentLayout(NamedTuple):
    """The names of the script directory, the link to the active script, and the document file.

    `out_of_office` is a script for other servers. An import reads the reply from the document file.
    """

    scripts: str
    active: str
    documents: str
    out_of_office: str = "out-of-office.sieve"


# In a Maildir++, every name that starts with a dot is a mailbox. In the other formats, every name
# that does not may be one.
MAILDIR_LAYOUT: Final = DocumentLayout("sieve", "dovecot.sieve", "documents.jsonl")
HIDDEN_LAYOUT: Final = DocumentLayout(
    ".sieve", ".dovecot.sieve", ".documents.jsonl", ".out-of-office.sieve"
)
LAYOUTS: Final = (HIDDEN_LAYOUT, MAILDIR_LAYOUT)


def list_companion_files(document_file: Path) -> set[Path]:
    """Return the absolute paths of a document file and of the script that is derived from it."""
    path = document_file.absolute()
    names = (each.out_of_office for each in LAYOUTS if each.documents == path.name)
    return {path, *map(path.with_name, names)}


@dataclass(frozen=True, slots=True)
class DocumentEntry:
    """One line of the document file. The entry of a script has no content, which is in its file."""

    name: str
    content: bytes = b""
    expire_time_ms: int = 0
    due_time_ms: int = 0

    def to_line(self) -> str:
        """Return the entry as a line of JSON, with the content in base64."""
        fields = {
            "name": self.name,
            "content": base64.b64encode(self.content).decode(),
            "expire_time_ms": self.expire_time_ms,
            "due_time_ms": self.due_time_ms,
        }
        return json.dumps(fields) + "\n"

    @classmethod
    def from_line(cls, line: bytes) -> DocumentEntry:
        """Parse a line of the document file. Raises ValueError."""
        match json.loads(line):
            case {
                "name": str(name),
                "content": str(content),
                "expire_time_ms": int(expire_time_ms),
                "due_time_ms": int(due_time_ms),
            } if all(0 <= each < 2**63 for each in (expire_time_ms, due_time_ms)):
                name.encode()  # JSON allows lone surrogates, which the API does not.
                decoded = base64.b64decode(content, validate=True)
                return cls(name, decoded, expire_time_ms, due_time_ms)
            case _:
                raise ValueError("a field is missing or invalid")


def read_document_entries(path: Path, problems: list[str]) -> Iterator[DocumentEntry]:
    """Yield the entries of a document file, and add each invalid line to `problems`."""
    with path.open("rb") as file:
        for number, line in enumerate(file, 1):
            try:
                yield DocumentEntry.from_line(line)
            except (ValueError, RecursionError) as error:  # The JSON parser is recursive.
                problems.append(f"{path.name}: line {number} is not a document: {error}")
