"""Large temporary files go to a disk, and a lack of space is a clear error."""

import errno
import shutil
import sqlite3
import tempfile
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest
import typer

from mailraft.cluster.cli.output import Output, report_errors
from mailraft.common import temporary_files
from mailraft.common.temporary_files import (
    TemporarySpace,
    TemporarySpaceError,
    choose_temporary_directory,
)
from mailraft.migrate.imports.state import ImportState
from mailraft.migrate.sources.saved import open_normalized

FULL = OSError(errno.ENOSPC, "No space left on device")


def test_the_option_wins_over_the_variable_and_that_over_var_tmp(tmp_path, monkeypatch):
    """/tmp is no default, because it may be in memory."""
    monkeypatch.delenv("TMPDIR", raising=False)
    assert TemporarySpace.choose() == TemporarySpace(Path("/var/tmp"), "TMPDIR")
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    assert TemporarySpace.choose(None, "--scratch") == TemporarySpace(tmp_path, "--scratch")
    assert TemporarySpace.choose(Path("other"), "--scratch").directory == Path("other")


def test_a_directory_that_cannot_be_written_is_passed_over(tmp_path, monkeypatch):
    """A container with a read-only root has only /tmp."""
    assert choose_temporary_directory({"TMPDIR": str(tmp_path / "absent")}) == Path("/var/tmp")
    monkeypatch.setattr(temporary_files.os, "access", lambda path, _: path == Path("/tmp"))
    assert choose_temporary_directory({}) == Path("/tmp")


def test_a_requested_directory_must_exist(tmp_path):
    """The user's choice is never replaced with another directory."""
    with pytest.raises(TemporarySpaceError, match="absent for temporary files") as raised:
        TemporarySpace.choose(tmp_path / "absent", "--scratch").require(1, "a shard")
    assert "--scratch" in raised.value.hint


def test_the_required_space_is_compared_with_the_file_system(tmp_path):
    """The error has both amounts."""
    space = TemporarySpace(tmp_path)
    space.require(1, "a shard")
    with pytest.raises(TemporarySpaceError, match=r"about 1024\.0 TiB are needed, but only \d"):
        space.require(2**50, "a shard")


def test_only_a_full_disk_is_reported_as_one(tmp_path):
    """Other errors keep their own message."""
    space = TemporarySpace(tmp_path)
    expected = f"a shard in {tmp_path}: no space left on its file system of"
    with pytest.raises(TemporarySpaceError, match=expected), space.report_full("a shard"):
        raise FULL
    with pytest.raises(PermissionError), space.report_full("a shard"):
        raise OSError(errno.EACCES, "Permission denied")


@pytest.mark.parametrize("variable", ["TMPDIR", "SQLITE_TMPDIR"])
def test_a_full_temporary_database_ends_a_command_clearly(variable, tmp_path, monkeypatch, capsys):
    """Renames and restores keep their indexes in such databases."""
    monkeypatch.setenv(variable, str(tmp_path))
    with closing(sqlite3.connect("")) as database:
        database.execute("PRAGMA max_page_count = 1")
        with pytest.raises(typer.Exit) as raised, report_errors(Output.TABLE):
            database.execute("CREATE TABLE copies (id)")
        with pytest.raises(sqlite3.OperationalError), report_errors(Output.TABLE):
            database.execute("SELECT * FROM absent")
    assert raised.value.exit_code == 2
    line = capsys.readouterr().err
    assert f"a temporary database in {tmp_path}: no space left" in line
    assert line.endswith(f" with {variable}\n")


@pytest.mark.parametrize("charset", ["utf-16", "utf-32", "latin-1"])
def test_a_converted_mail_file_needs_space(charset, tmp_path, monkeypatch):
    """A lack of space is no fault of the file, so the import does not skip it as unreadable."""
    path = tmp_path / "mbox"
    path.write_bytes(("From a\r" * 1000).encode(charset))
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr(TemporarySpace, "measure_free_bytes", lambda _: 6999)
    with pytest.raises(TemporarySpaceError, match=r"about 6\.8 KiB are needed"):
        open_normalized(path)
    monkeypatch.setattr(TemporarySpace, "measure_free_bytes", lambda _: 7001)
    create = Mock(wraps=tempfile.TemporaryFile)
    monkeypatch.setattr(tempfile, "TemporaryFile", create)
    with open_normalized(path) as file:
        assert file.read() == b"From a\n" * 1000
    assert create.call_args.kwargs["dir"] == tmp_path
    monkeypatch.setattr(shutil, "copyfileobj", Mock(side_effect=FULL))
    with pytest.raises(TemporarySpaceError, match="no space left"):
        open_normalized(path)


def test_the_dry_run_of_an_import_blames_the_temporary_directory(tmp_path, monkeypatch):
    """Another state file would not help if its copy does not fit."""
    path = tmp_path / "state"
    ImportState.open(path, "alice").close()
    with monkeypatch.context() as patch:
        patch.setattr(TemporarySpace, "measure_free_bytes", lambda _: 1)
        with (
            pytest.raises(TemporarySpaceError, match="needed"),
            ImportState.open_copy(path, "alice"),
        ):
            pass
    monkeypatch.setattr(shutil, "copyfileobj", Mock(side_effect=FULL))
    with pytest.raises(TemporarySpaceError, match="no space"), ImportState.open_copy(path, "alice"):
        pass
