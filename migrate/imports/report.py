"""The report that an import prints when it ends."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(slots=True)
class ImportReport:
    """The counts and notes that an import reports.

    Every message that was found is either imported by this run, was imported by an earlier run
    (`before`), or is skipped.
    """

    found: int = 0
    imported: int = 0
    before: int = 0
    changed: int = 0  # Previously imported messages whose flags or mailbox changed.
    gone: int = 0  # Previously imported messages that are no longer in the source.
    expunged: int = 0  # The part of `gone` that was expunged.
    skipped: list[str] = field(default_factory=list)  # Mail that could not be imported.
    # The names of items that were ignored without any loss of mail, by reason.
    passed_over: dict[str, list[str]] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
    scripts: int = 0  # Sieve scripts that this run stored.
    documents: int = 0  # Other documents of an export that this run stored.

    def record_ignored(self, name: str, reason: str) -> None:
        self.passed_over.setdefault(reason, []).append(name)
