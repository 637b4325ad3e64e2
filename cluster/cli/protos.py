"""The `mailraft protos` command, which writes the files that gRPC stubs are generated from."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from mailraft.client.contract import build_contract, write_contract
from mailraft.cluster.cli.output import Output, OutputOption, print_result, report_errors


def protos(
    directory: Annotated[
        Path, typer.Argument(help="Target directory, which is created if needed.")
    ],
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only count the files.")] = False,
    output: OutputOption = Output.TABLE,
    java_multiple_files: Annotated[
        bool,
        typer.Option("--java-multiple-files", help="Give each message a top-level Java class."),
    ] = False,
) -> None:
    """Write the .proto files of the gRPC API to a directory.

    The directory also receives their imports from google/rpc, a descriptor set (descriptors.binpb),
    and the timeouts and retry policies (service_config.json). Files of the same names are replaced.
    The command needs no cluster, and without options it needs no extra of the package.

    Example: mailraft protos api
    """
    with report_errors(output):
        names = (
            sorted(build_contract())
            if dry_run
            else write_contract(directory, java_multiple_files=java_multiple_files)
        )
    result = {"directory": str(directory), "files": names, "dry_run": dry_run}
    print_result(output, f"wrote {len(names)} files to {directory}", result, dry=dry_run)
