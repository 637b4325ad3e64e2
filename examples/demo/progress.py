"""Prints the steps of a long-running command with their durations and progress.

A terminal shows a spinner or a progress bar. Any other output receives plain lines.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

from mailraft.cluster.cli.output import sanitize

# Without a terminal, progress is printed in this many increments.
PLAIN_PARTS = 5


class ProgressReporter:
    """Prints the progress of one run. Lines are not wrapped, so they can be copied and searched."""

    def __init__(self, console: Console | None = None) -> None:
        self.console = console or Console(highlight=False, markup=False, soft_wrap=True)

    def line(self, text: str = "") -> None:
        self.console.print(sanitize(text, keep="\n"))

    def note(self, text: str) -> None:
        """Print an indented remark within the current step."""
        self.console.print(f"         {sanitize(text)}")

    @contextmanager
    def step(self, name: str) -> Iterator[None]:
        """Run a step, and print its name and duration when it completes or fails."""
        start_s = time.monotonic()
        done = False
        try:
            if self.console.is_terminal:
                with self.console.status(name):
                    yield
            else:
                yield
            done = True
        finally:
            self._print_result(name, start_s, done=done)

    @contextmanager
    def counted_step(self, name: str, total: int) -> Iterator[Callable[[int], None]]:
        """Run a step with a progress bar, and yield a function that sets the completed count."""
        start_s = time.monotonic()
        done = False
        try:
            if self.console.is_terminal:
                with self._bar() as bar:
                    task = bar.add_task(name, total=total)
                    yield lambda count: bar.update(task, completed=count)
            else:
                yield self._plain(name, total)
            done = True
        finally:
            self._print_result(name, start_s, done=done)

    def _bar(self) -> Progress:
        return Progress(
            TextColumn("{task.description}"),
            BarColumn(),
            MofNCompleteColumn(),
            TimeElapsedColumn(),
            console=self.console,
            transient=True,
        )

    def _plain(self, name: str, total: int) -> Callable[[int], None]:
        last_part = 0

        def progress(count: int) -> None:
            nonlocal last_part
            part = count * PLAIN_PARTS // max(total, 1)
            if part > last_part and count < total:
                last_part = part
                self.note(f"{name}: {count} of {total}")

        return progress

    def _print_result(self, name: str, start_s: float, *, done: bool) -> None:
        took = f"{time.monotonic() - start_s:7.2f}s"
        self.console.print(f"{took} {name}" + ("" if done else ": stopped here"))
