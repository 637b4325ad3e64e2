"""The `mailraft backup` commands that create, list, rotate and retire encryption keys."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from mailraft.cluster.cli.backup.options import RequiredKeyFileOption, StoreOption
from mailraft.cluster.cli.output import Output, OutputOption, emit, print_result, report_errors
from mailraft.cluster.cli.session import DryRunOption
from mailraft.common.private_files import check_writable

app = typer.Typer(rich_markup_mode=None)


@app.command()
def create_key(
    key_file: RequiredKeyFileOption,
    cold: Annotated[
        bool, typer.Option("--cold", help="Create the key file for cold storage instead.")
    ] = False,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.TABLE,
) -> None:
    """Create a key file for a new encrypted backup store.

    An existing file is never overwritten. Without this file, the backups cannot be restored.
    A key file serves either backups or cold storage, and is rejected by the other.

    Example: mailraft backup create-key --key-file backup.key
    """
    from mailraft.cluster.backup.stores.key_file import check_absent, create_key_file
    from mailraft.objects.encryption import PURPOSE_BACKUPS, PURPOSE_COLD_STORAGE

    purpose = PURPOSE_COLD_STORAGE if cold else PURPOSE_BACKUPS
    with report_errors(output):
        check_absent(key_file)
        check_writable(key_file.parent)
        key_id = "" if dry_run else create_key_file(key_file, purpose).current.id
    _print_new_key(output, key_file, key_id)


@app.command()
def list_keys(key_file: RequiredKeyFileOption, output: OutputOption = Output.TABLE) -> None:
    """List the IDs of the keys in a key file, oldest first.

    Example: mailraft backup list-keys --key-file backup.key
    """
    from mailraft.cluster.backup.stores.key_file import load_keys

    with report_errors(output):
        keys = load_keys(key_file)
    rows = [(each.id, "current" if each is keys.current else "old") for each in keys.keys]
    document = {"keys": [each.id for each in keys.keys], "current": keys.current.id}
    emit(output, document, ("KEY", "STATE"), rows)


@app.command()
def rotate_key(
    key_file: RequiredKeyFileOption,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.TABLE,
) -> None:
    """Add a new key, and keep the old ones for reading.

    The next backup is a full backup with the new key.

    Example: mailraft backup rotate-key --key-file backup.key
    """
    from mailraft.cluster.backup.stores.key_file import add_key, load_keys

    with report_errors(output):
        load_keys(key_file)
        check_writable(key_file.resolve().parent)
        key_id = "" if dry_run else add_key(key_file).current.id
    _print_new_key(output, key_file, key_id)


@app.command()
def retire_key(
    key_id: Annotated[str, typer.Argument(metavar="KEY", help="ID of the key to remove.")],
    store: StoreOption,
    key_file: RequiredKeyFileOption,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.TABLE,
) -> None:
    """Remove an old key that the backup store no longer needs.

    Reads the header of every file in the store, and fails if one is encrypted with this key. Other
    stores and copies of this store are not checked, so none of them may use this key.

    Example: mailraft backup retire-key KEY --store /srv/b --key-file b.key
    """
    from mailraft.cluster.backup.stores.encrypted import EncryptedStore
    from mailraft.cluster.backup.stores.opening import open_backup_store

    with report_errors(output):
        backup_store = open_backup_store(store, key_file)
        assert isinstance(backup_store, EncryptedStore), "a key file was given"
        backup_store.retire_key(key_id, dry_run=dry_run)
    document = {"retired": key_id, "dry_run": dry_run}
    print_result(output, f"removed the key {key_id} from {key_file}", document, dry=dry_run)


def _print_new_key(output: Output, key_file: Path, key_id: str) -> None:
    """Report a new key, whose ID is empty in a dry run."""
    key = f"the key {key_id}" if key_id else "a new key"
    line = f"wrote {key} to {key_file}; keep a copy of this file outside the cluster and the store"
    document = {"key": key_id, "key_file": str(key_file), "dry_run": not key_id}
    print_result(output, line, document, dry=not key_id)
