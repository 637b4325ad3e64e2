"""Tests of the lock on data directories and setup directories."""

import pytest

from mailraft.cluster.directory_lock import lock_directory
from mailraft.cluster.errors import FolderInUseError


def test_a_directory_has_one_user_at_a_time(tmp_path):
    """The directory is created, and can be locked again only after its release."""
    directory = tmp_path / "data"
    with (
        lock_directory(directory, "first"),
        pytest.raises(FolderInUseError, match="second"),
        lock_directory(directory, "second"),
    ):
        pass
    with lock_directory(directory, "third"):
        assert directory.is_dir()
