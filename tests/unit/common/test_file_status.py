"""Tests that a path that cannot be examined is not taken for a missing one."""

import pytest

from mailraft.common import file_status

TESTS = (file_status.exists, file_status.is_directory, file_status.is_file, file_status.is_symlink)


def test_kinds_of_paths(tmp_path):
    """Only `is_symlink` looks at a link instead of its target."""
    (tmp_path / "file").touch()
    (tmp_path / "link").symlink_to("missing")
    assert [test(tmp_path) for test in TESTS] == [True, True, False, False]
    assert [test(tmp_path / "file") for test in TESTS] == [True, False, True, False]
    assert [test(tmp_path / "link") for test in TESTS] == [False, False, False, True]
    assert not any(test(tmp_path / "file" / "child") for test in TESTS)
    assert file_status.list_matching(tmp_path, "f*") == [tmp_path / "file"]
    assert file_status.list_matching(tmp_path / "missing", "*") == []


@pytest.mark.parametrize("test", [*TESTS, lambda path: file_status.list_matching(path, "*")])
def test_an_error_is_raised(test, tmp_path):
    """A loop of links stands for any error here, because root is denied no permission."""
    (tmp_path / "loop").symlink_to("loop")
    with pytest.raises(OSError, match="symbolic links"):
        test(tmp_path / "loop" / "child")
