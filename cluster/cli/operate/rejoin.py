"""The command `mailraft node rejoin`, which prepares an old copy of a data directory."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from mailraft.cluster.cli.output import Output, OutputOption, print_result, report_errors
from mailraft.cluster.cli.session import DryRunOption
from mailraft.cluster.errors import FileError


def rejoin(
    directory: Annotated[Path, typer.Argument(help="The node's data directory.")],
    dry_run: DryRunOption = False,
    output: OutputOption = Output.TABLE,
) -> None:
    """Prepare a node to start from an old copy of its disk.

    Run this on the node's host after a snapshot was restored, and before the node starts. Its
    replicas then vote only after they have caught up, for which all their peers must be running.

    Example: mailraft node rejoin /var/lib/mailraft/node-2
    """
    from mailraft.cluster.control import rejoin_signal

    with report_errors(output):
        try:
            (directory / "db" / "CURRENT").stat()
            if not dry_run:
                rejoin_signal.create(directory)
        except FileNotFoundError, NotADirectoryError:
            raise FileError(
                f"{directory} does not contain the store of a node",
                "specify the node's data_dir; an empty directory needs no preparation",
            ) from None
        except OSError as error:
            raise FileError(f"cannot mark {directory}: {error.strerror}") from None
    line = f"{directory} is marked as an old copy: the node rejoins when it starts next"
    print_result(output, line, {"directory": str(directory), "dry_run": dry_run}, dry=dry_run)
