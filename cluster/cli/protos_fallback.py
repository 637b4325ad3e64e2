"""Runs `mailraft protos DIRECTORY` in the base installation, which lacks Typer."""

import argparse
from collections.abc import Sequence
from pathlib import Path

from mailraft.client.contract import write_contract


def run_without_typer(arguments: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(
        "mailraft protos",
        usage="%(prog)s DIRECTORY (options require mailraft[cli])",
        description="Write the .proto files of the gRPC API to a directory.",
    )
    parser.add_argument("directory", type=Path)
    directory = parser.parse_args(arguments).directory
    try:
        names = write_contract(directory)
    except OSError as error:
        parser.error(f"{error.filename or directory}: {error.strerror}")
    print(f"wrote {len(names)} files to {directory}")
