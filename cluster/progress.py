"""Progress bars on standard error, displayed only if it is a terminal."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Protocol


class Progress(Protocol):
    def advance(self, done: int) -> None:
        """Advance the progress bar by `done` units."""


class _Silent:
    def advance(self, done: int) -> None:
        pass


@contextmanager
def progress(what: str, total: int, *, in_bytes: bool = True) -> Iterator[Progress]:
    """Display a progress bar for the duration of the block. `total` may be an estimate."""
    if not sys.stderr.isatty():
        yield _Silent()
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

    counted = DownloadColumn() if in_bytes else MofNCompleteColumn()
    columns = (TextColumn("{task.description}"), BarColumn(), counted, TimeRemainingColumn())
    with Bar(*columns, console=Console(stderr=True), transient=True) as bar:
        task = bar.add_task(what, total=total)

        class Shown:
            def advance(self, done: int) -> None:
                bar.advance(task, done)

        yield Shown()


class Steps(Protocol):
    def at(self, done: int, total: int, activity: str) -> None:
        """Report the current step and activity. A `total` of 0 means that it is not yet known."""


class _Lines:
    """Prints one line to standard error whenever progress changes, for use in script logs."""

    def __init__(self, what: str) -> None:
        self._what, self._told = what, ""

    def at(self, done: int, total: int, activity: str) -> None:
        line = f"{self._what}: {done}/{total}" if total else self._what
        line += f" {activity}" if activity else ""
        if line != self._told:
            self._told = line
            sys.stderr.write(f"{line}\n")
            sys.stderr.flush()


@contextmanager
def steps(what: str) -> Iterator[Steps]:
    """Display step-by-step progress for the duration of the block.

    On a terminal this is a progress bar that disappears at the end; otherwise each change is
    printed as a line.
    """
    if not sys.stderr.isatty():
        yield _Lines(what)
        return
    from rich.console import Console
    from rich.progress import BarColumn, MofNCompleteColumn, TextColumn, TimeElapsedColumn
    from rich.progress import Progress as Bar

    text = TextColumn("{task.description}", markup=False)
    columns = (text, BarColumn(), MofNCompleteColumn(), TimeElapsedColumn())
    with Bar(*columns, console=Console(stderr=True), transient=True) as bar:
        task = bar.add_task(what, total=None)

        class Shown:
            def at(self, done: int, total: int, activity: str) -> None:
                described = f"{what}: {activity}" if activity else what
                bar.update(task, description=described, completed=done, total=total or None)

        yield Shown()
