"""CLI output: results as a table or JSON on standard output, errors as one line on standard
error.
"""

from __future__ import annotations

import enum
import json
import os
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Annotated

import typer

from mailraft.cluster.cli.international import show_domains
from mailraft.cluster.errors import ClusterError, ExitCode, FileError
from mailraft.common.temporary_files import TemporarySpace, is_out_of_space
from mailraft.wire import errors


class Output(enum.StrEnum):
    """The output format of a command, selected with -o."""

    TABLE = "table"
    JSON = "json"


# The help section of the options that many commands share. docs/reference/cli.md describes them
# once.
COMMON_PANEL = "Common options"
OutputOption = Annotated[
    Output,
    typer.Option("-o", "--output", help="Output format.", rich_help_panel=COMMON_PANEL),
]

_HINTS: tuple[tuple[type[errors.MailraftError], str], ...] = (
    (errors.AccountNotFoundError, "create it: mailraft account create ACCOUNT"),
    (errors.MessageNotFoundError, "list the messages: mailraft mail list ACCOUNT"),
    (errors.MailboxNotFoundError, "list the mailboxes: mailraft mailbox list ACCOUNT"),
    (errors.JobConflictError, "list the running jobs: mailraft job list --open"),
    (errors.NoLeaderError, "an election is in progress: try again in a few seconds"),
    (errors.CommitUnknownError, "the outcome is unknown: check the result before you retry"),
    (errors.UnavailableError, "is the cluster running? see: mailraft cluster status"),
    (errors.ColdStorageUnavailableError, "try again later, or see: mailraft cold status"),
    (errors.TimedOutError, "try again, or see: mailraft cluster status"),
    (errors.MethodNotAllowedError, "use an administrator certificate: --certs FOLDER/admin.pem"),
    (errors.CertificateRevokedError, "have it renewed, or name another one with --certs"),
    (
        errors.UnauthenticatedError,
        "specify the directory with this cluster's certificates with --certs",
    ),
)


def emit_json(value: object) -> None:
    """Print a value as one JSON document."""
    typer.echo(_encode_json(value, indent=1))


def _encode_json(value: object, indent: int | None = None) -> str:
    """Encode a value as JSON, keeping Unicode text but escaping terminal control characters."""
    lines = json.dumps(value, indent=indent, ensure_ascii=False).split("\n")
    return "\n".join(
        line if line.isprintable() else _escape_control_characters(line) for line in lines
    )


def _escape_control_characters(line: str) -> str:
    return "".join(char if char.isprintable() else json.dumps(char)[1:-1] for char in line)


def print_text(text: str, *, err: bool = False) -> None:
    """Print human-readable text, replacing control characters that untrusted input may contain."""
    typer.echo(sanitize(text, keep="\n"), err=err)


def print_warnings(warnings: Iterable[str]) -> None:
    """Print each warning to standard error, in every output format."""
    for warning in warnings:
        print_text(f"warning: {warning}", err=True)


def print_result(output: Output, line: str, value: object, *, dry: bool = False) -> None:
    """Print a command's result: `value` in JSON mode, otherwise `line`.

    With `dry`, the line is marked as a dry run.
    """
    if output is Output.JSON:
        emit_json(value)
    else:
        print_text(f"dry run: {line}" if dry else line)


def print_dry_run_notice(output: Output) -> None:
    """Mark the table that follows as the result of a dry run."""
    if output is Output.TABLE:
        print_text("dry run: nothing was changed; the result would be:")


def emit(
    output: Output, value: object, headers: Sequence[str], rows: Sequence[Sequence[object]]
) -> None:
    """Print a command's result: `value` in JSON mode, otherwise the table."""
    if output is Output.JSON:
        emit_json(value)
    else:
        emit_table(headers, rows)


def emit_table(headers: Sequence[str], rows: Sequence[Sequence[object]]) -> None:
    """Print a table with columns sized to their contents and numbers aligned to the right."""
    lines = [list(headers), *([sanitize(show_domains(str(cell))) for cell in row] for row in rows)]
    widths = [max(len(line[column]) for line in lines) for column in range(len(headers))]
    numeric = [
        bool(rows) and all(isinstance(row[c], int) for row in rows) for c in range(len(headers))
    ]
    for line in lines:
        cells = [
            cell.rjust(width) if right else cell.ljust(width)
            for cell, width, right in zip(line, widths, numeric, strict=True)
        ]
        typer.echo("  ".join(cells).rstrip())


def sanitize(text: str, *, keep: str = "") -> str:
    """Replace non-printable characters, except those in `keep`, so that untrusted text such as a
    message header cannot control the terminal.
    """
    return "".join(
        char if char.isprintable() or char in keep else "\N{REPLACEMENT CHARACTER}" for char in text
    )


@contextmanager
def report_errors(output: Output) -> Iterator[None]:
    """Convert an expected failure in the block into an error line and an exit status.

    Other exceptions are bugs and propagate with their traceback.
    """
    try:
        yield
    except ClusterError as error:
        fail(output, error.reason, error.message, error.hint, error.exit_code)
    except errors.MailraftError as error:
        fail(output, error.name, error.message, _find_hint(error), _choose_exit_code(error))
    except OSError as error:
        if error.filename is None:  # The error does not concern a file that the user specified.
            raise
        message = f"cannot use {os.fsdecode(error.filename)}: {error.strerror}"
        fail(output, FileError.reason, message, "", FileError.exit_code)
    except KeyboardInterrupt:
        raise typer.Exit(ExitCode.INTERRUPTED) from None
    except Exception as error:
        if not is_out_of_space(error):
            raise
        # An import reports the errors of its state file. The other databases are temporary.
        full = TemporarySpace.choose_for_sqlite().build_full_error("a temporary database")
        fail(output, full.reason, full.message, full.hint, full.exit_code)


def fail(output: Output, reason: str, message: str, hint: str, code: ExitCode) -> None:
    """Print an error and exit with the given status."""
    if output is Output.JSON:
        document = {"reason": reason, "message": message, "hint": hint}
        typer.echo(_encode_json({"error": document}), err=True)
    else:
        suffix = "" if reason == "UNSPECIFIED" else f" ({reason})"
        line = f"error: {message}{suffix}" + (f": {hint}" if hint else "")
        print_text(line, err=True)
    sys.stdout.flush()
    raise typer.Exit(code)


def _find_hint(error: errors.MailraftError) -> str:
    if "permissions" in error.metadata:
        return ""  # The message has the remedy, and an administrator may lack the permission too.
    if isinstance(error.__cause__, errors.CertificateRevokedError):
        error = error.__cause__
    return next((hint for kind, hint in _HINTS if isinstance(error, kind)), "")


def _choose_exit_code(error: errors.MailraftError) -> ExitCode:
    if isinstance(error, errors.NotFoundError):
        return ExitCode.NOT_FOUND
    if isinstance(
        error, errors.UnavailableError | errors.TimedOutError | errors.ColdStorageUnavailableError
    ):
        return ExitCode.UNAVAILABLE
    if isinstance(error, errors.InvalidArgumentError):
        return ExitCode.USAGE
    return ExitCode.FAILED
