"""What an import tells when it ends."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(slots=True)
class Report:
    """Each message that was found is imported now, was before, or is skipped."""

    found: int = 0
    imported: int = 0
    before: int = 0
    changed: int = 0  # of those before: by their flags or their mailbox
    gone: int = 0  # that the source has no longer
    expunged: int = 0  # of those that are gone
    skipped: list[str] = field(default_factory=list)  # what should have come
    # What nobody misses: names by the reason.
    passed_over: dict[str, list[str]] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)

    def pass_over(self, name: str, why: str) -> None:
        self.passed_over.setdefault(why, []).append(name)
