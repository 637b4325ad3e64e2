"""The result of converting accounts or aliases into a file for another mail server."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple


class ExportRemark(NamedTuple):
    """An omission or notice about one account or alias, or about the file if `name` is empty."""

    name: str
    why: str


@dataclass(slots=True)
class ExportedTable:
    """The lines of an exported file, and everything that its format cannot express."""

    lines: list[str] = field(default_factory=list)
    # Mail or logins fail on the other server because of these omissions.
    omitted: list[ExportRemark] = field(default_factory=list)
    notices: list[ExportRemark] = field(default_factory=list)
