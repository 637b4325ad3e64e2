"""Tests of the cold storage options of `mailraft up`."""

from __future__ import annotations

from pathlib import Path

import pytest

from mailraft.cluster.errors import SettingsError
from mailraft.cluster.local.cold_storage import KEY_FILE, prepare_settings


def test_later_runs_keep_the_bucket_and_the_key(tmp_path: Path) -> None:
    """Only the first run creates a key, so a lost key file is never replaced silently."""
    assert prepare_settings(tmp_path, "", None) == {}
    first = prepare_settings(tmp_path, "s3://mail/cold", None)
    assert prepare_settings(tmp_path, "", None) == first
    (tmp_path / KEY_FILE).unlink()
    assert prepare_settings(tmp_path, "s3://mail/cold", None) == first
    assert not (tmp_path / KEY_FILE).exists()


@pytest.mark.parametrize(
    ("url", "key_file", "cause"),
    [
        ("mail/cold", None, "--cold-url: expected s3://"),
        ("", "absent", "--cold-url: expected s3://"),
        ("s3://mail", "absent", "cannot read --cold-key-file"),
    ],
)
def test_bad_options_are_not_saved(
    tmp_path: Path, url: str, key_file: str | None, cause: str
) -> None:
    """An invalid option is named, and does not affect later runs."""
    with pytest.raises(SettingsError, match=cause):
        prepare_settings(tmp_path, url, tmp_path / key_file if key_file else None)
    assert not list(tmp_path.iterdir())
