"""The output of `mailraft sieve run`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any, Final

from mailraft.cluster.cli.output import Output, emit, print_dry_run_notice, print_text
from mailraft.gateway.filtering.stored_changes import MessageChange
from mailraft.gateway.mailboxes.flags import to_flag_names

# A JSON document lists no more messages than this, and a report no more kinds of errors.
LISTED_MESSAGES_MAX: Final = 10_000
LISTED_ERRORS_MAX: Final = 20
_COUNTS: Final = ("examined", "moved", "copied", "flagged", "discarded", "failed")


class RunReport:
    """Counts the changes of a run. A dry run also shows each message that would change."""

    def __init__(self, output: Output, *, dry_run: bool) -> None:
        self._output, self._dry_run = output, dry_run
        self.counts: Counter[str] = Counter(dict.fromkeys(_COUNTS, 0))
        self._mailboxes: Counter[str] = Counter()
        self._ignored: Counter[str] = Counter()
        self._errors: Counter[str] = Counter()
        self._messages: list[dict[str, Any]] = []
        self._is_truncated = False

    def add(self, change: MessageChange) -> None:
        """Record the change of one message."""
        self.counts.update(
            examined=1,
            moved=int(change.move_to is not None),
            copied=len(change.copies),
            flagged=int(bool(change.keywords or change.copy_keywords)),
            discarded=int(change.is_discarded),
            failed=int(bool(change.errors)),
        )
        self._mailboxes.update(each.mailbox.path for each in change.copies)
        self._mailboxes.update([change.move_to.path] if change.move_to else [])
        self._ignored.update(set(change.ignored_actions))
        for error in change.errors:
            if error in self._errors or len(self._errors) < LISTED_ERRORS_MAX:
                self._errors[error] += 1
        if not self._dry_run or not (actions := list(_describe(change))):
            return
        if self._output is Output.TABLE:
            print_text(f"UID {change.uid} ({change.subject[:60]}): {', '.join(actions)}")
        elif len(self._messages) < LISTED_MESSAGES_MAX:
            self._messages.append(
                {"uid": change.uid, "subject": change.subject, "actions": actions}
            )
        else:
            self._is_truncated = True

    def print(self) -> None:
        """Print the totals."""
        document: dict[str, Any] = {
            **self.counts,
            "mailboxes": dict(self._mailboxes),
            "not_executed": dict(self._ignored),
            "errors": dict(self._errors),
        }
        if self._dry_run:
            document |= {"messages": self._messages, "messages_truncated": self._is_truncated}
            print_dry_run_notice(self._output)
        emit(self._output, document, [name.upper() for name in _COUNTS], [[*self.counts.values()]])
        if self._output is not Output.TABLE:
            return
        for path, count in sorted(self._mailboxes.items()):
            print_text(f"{count} filed into {path}")
        for action, count in sorted(self._ignored.items()):
            hint = "; add --discard to expunge these messages" if action == "discard" else ""
            print_text(f"{count} with {action}, which was not executed{hint}", err=True)
        for error, count in self._errors.items():
            print_text(f"{count} failed: {error}", err=True)


def _describe(change: MessageChange) -> Iterator[str]:
    for mailbox, keywords in change.copies:
        added = f" with {' '.join(to_flag_names(keywords))}" if keywords else ""
        yield f"copy to {mailbox.path}{added}"
    for keywords in change.copy_keywords.values():
        yield f"add {' '.join(to_flag_names(keywords))} to its copy"
    if change.keywords:
        yield f"add {' '.join(to_flag_names(change.keywords))}"
    if change.move_to is not None:
        yield f"move to {change.move_to.path}"
    if change.is_discarded:
        yield "expunge"
    for error in change.errors:
        yield f"error: {error}"
