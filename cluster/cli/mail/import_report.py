"""Prints the reports of `mailraft mail import`."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator

from mailraft.cluster.cli.output import Output, emit, print_dry_run_notice, print_text
from mailraft.cluster.cli.session import CommandSession
from mailraft.cluster.released_texts import to_released_import_reason
from mailraft.migrate.imports.report import ImportReport

LISTED_FILES_MAX = 3  # The most file names to print for each reason for ignoring files.
_MESSAGE_COUNTS = ("found", "imported", "before", "changed", "gone", "expunged")
HEADERS = (*(name.upper() for name in _MESSAGE_COUNTS), "SKIPPED")


def print_report(session: CommandSession, report: ImportReport, *, dry_run: bool) -> None:
    """Print the report of one account."""
    if dry_run:
        print_dry_run_notice(session.output)
    if session.output is Output.TABLE:
        for line in iter_remarks(report):
            print_text(line, err=True)
    emit(session.output, to_json(report), HEADERS, [format_row(report)])


def iter_remarks(report: ImportReport) -> Iterator[str]:
    """Yield the lines that describe what was skipped, ignored or noted."""
    for each in report.skipped:
        yield f"skipped {each}"
    for reason, names in report.passed_over.items():
        listed = ", ".join(names[:LISTED_FILES_MAX]) + ", ..." * (len(names) > LISTED_FILES_MAX)
        yield f"ignored {len(names)}, {reason}: {listed}"
    if report.scripts:
        yield f"imported {report.scripts} Sieve scripts"
    yield from report.notes


def to_json(report: ImportReport) -> dict[str, object]:
    document = dataclasses.asdict(report)
    document["passed_over"] = {
        to_released_import_reason(reason): names for reason, names in report.passed_over.items()
    }
    return document


def format_row(report: ImportReport) -> list[object]:
    """Return a table row with the columns of HEADERS."""
    return [*(getattr(report, name) for name in _MESSAGE_COUNTS), len(report.skipped)]
