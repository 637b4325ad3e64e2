"""The options that select a backup store and its keys."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

StoreOption = Annotated[
    str,
    typer.Option(
        "--store",
        envvar="MAILRAFT_BACKUP_STORE",
        metavar="STORE",
        help="Directory or s3://BUCKET/PREFIX that holds the backups.",
    ),
]
_KEY_FILE = typer.Option(
    "--key-file",
    envvar="MAILRAFT_BACKUP_KEY_FILE",
    metavar="FILE",
    help="Key file of an encrypted backup store.",
)
KeyFileOption = Annotated[Path | None, _KEY_FILE]
RequiredKeyFileOption = Annotated[Path, _KEY_FILE]
