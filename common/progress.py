"""Progress on standard error: a bar on a terminal, and otherwise nothing or occasional lines."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from datetime import timedelta
from typing import Protocol

from mailraft.common.sizes import format_size

LOG_INTERVAL_S = 30.0


class ProgressBar(Protocol):
    def advance(self, done: int) -> None:
        """Advance the progress bar by `done` units."""


class SilentProgress:
    def advance(self, done: int) -> None:
        pass


class _LoggedProgress:
    """Prints a line with an estimate of the remaining time at intervals, for script logs."""

    def __init__(self, label: str, total_bytes: int) -> None:
        self._label = label
        self._total_bytes = total_bytes
        self._done_bytes = 0
        self._start_s = self._printed_s = time.monotonic()
        self._lock = threading.Lock()

    def advance(self, done: int) -> None:
        with self._lock:
            self._done_bytes += done
            now_s = time.monotonic()
            if now_s - self._printed_s < LOG_INTERVAL_S or not self._done_bytes:
                return
            self._printed_s = now_s
            total_bytes = max(self._total_bytes, self._done_bytes)
            remaining_s = (now_s - self._start_s) * (total_bytes / self._done_bytes - 1)
            sys.stderr.write(
                f"{self._label}: {format_size(self._done_bytes)} of {format_size(total_bytes)}, "
                f"about {timedelta(seconds=round(remaining_s))} remaining\n"
            )
            sys.stderr.flush()


def show_long_progress(label: str, total_bytes: int) -> AbstractContextManager[ProgressBar]:
    """Like `show_progress`, but for work that takes so long that a log should show it too."""
    if sys.stderr.isatty():
        return show_progress(label, total_bytes)
    return nullcontext(_LoggedProgress(label, total_bytes))


@contextmanager
def show_progress(
    label: str, total: int, *, in_bytes: bool = True, visible: bool = True
) -> Iterator[ProgressBar]:
    """Display a progress bar for the duration of the block. `total` may be an estimate."""
    if not (visible and sys.stderr.isatty()):
        yield SilentProgress()
        return
    from rich.console import Console
    from rich.progress import (
        BarColumn,
        DownloadColumn,
        MofNCompleteColumn,
        TextColumn,
        TimeRemainingColumn,
    )
    from rich.progress import Progress as Bar

    count_column = DownloadColumn() if in_bytes else MofNCompleteColumn()
    columns = (TextColumn("{task.description}"), BarColumn(), count_column, TimeRemainingColumn())
    with Bar(*columns, console=Console(stderr=True), transient=True) as bar:
        task = bar.add_task(label, total=total)

        class _TerminalProgress:
            def advance(self, done: int) -> None:
                bar.advance(task, done)

        yield _TerminalProgress()


class StepProgress(Protocol):
    def update(self, done: int, total: int, activity: str) -> None:
        """Report the current step and activity. A `total` of 0 means that it is not yet known."""


class _LineSteps:
    """Prints one line to standard error whenever progress changes, for use in script logs."""

    def __init__(self, label: str) -> None:
        self._label, self._last_line = label, ""

    def update(self, done: int, total: int, activity: str) -> None:
        line = f"{self._label}: {done}/{total}" if total else self._label
        line += f" {activity}" if activity else ""
        if line != self._last_line:
            self._last_line = line
            sys.stderr.write(f"{line}\n")
            sys.stderr.flush()


@contextmanager
def show_steps(label: str) -> Iterator[StepProgress]:
    """Display step-by-step progress for the duration of the block.

    On a terminal this is a progress bar that disappears at the end; otherwise each change is
    printed as a line.
    """
    if not sys.stderr.isatty():
        yield _LineSteps(label)
        return
    from rich.console import Console
    from rich.progress import BarColumn, MofNCompleteColumn, TextColumn, TimeElapsedColumn
    from rich.progress import Progress as Bar

    text = TextColumn("{task.description}", markup=False)
    columns = (text, BarColumn(), MofNCompleteColumn(), TimeElapsedColumn())
    with Bar(*columns, console=Console(stderr=True), transient=True) as bar:
        task = bar.add_task(label, total=None)

        class _TerminalSteps:
            def update(self, done: int, total: int, activity: str) -> None:
                description = f"{label}: {activity}" if activity else label
                bar.update(task, description=description, completed=done, total=total or None)

        yield _TerminalSteps()
