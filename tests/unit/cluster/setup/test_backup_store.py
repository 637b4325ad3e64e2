"""Tests of the backup service that `mailraft setup` configures."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pytest

from setup_runs import Administrator, name_hosts


def test_a_bucket_with_a_key_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The service gets the URL and the key file, and nothing treats the URL as a directory."""
    admin = Administrator(tmp_path, monkeypatch)
    store, key_file = "s3://backups/mail", "/etc/mailraft/backup-encryption.key"
    admin.create(*name_hosts(1), f"--backup=mail1:{store}", f"--set=backup.key_file={key_file}")
    files = {Path(path).name: text.decode() for path, text in admin.read_bundle("mail1").items()}
    assert f"--store {store} --base-every 24 --keep 14 --key-file {key_file}" in files["backup.env"]
    assert "s3://" not in files["mailraft-backup.service"]
    assert "EnvironmentFile=-/etc/mailraft/backup-s3.env" in files["mailraft-backup.service"]
    assert admin.open_bundle("mail1").manifest.backup_store == ""
    assert "expected s3://BUCKET/PREFIX" in admin.read_error("--backup=mail1:s3://backups/a b")


def test_the_service_knows_every_host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The service gets the same nodes as the gateway, so it can start while one is down."""
    admin = Administrator(tmp_path, monkeypatch)
    admin.create(*name_hosts(1, 2, 3), "--backup=mail2:/srv/backup")
    files = {Path(path).name: text.decode() for path, text in admin.read_bundle("mail2").items()}
    servers = tomllib.loads(files["gateway.toml"])["server"]
    assert len(servers.split(",")) == 3
    assert f'MAILRAFT_SERVER="{servers}"' in files["backup.env"]


def test_retention_and_rates(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The service gets each option, and a retention that would never apply is rejected."""
    admin = Administrator(tmp_path, monkeypatch)
    values = ("keep_weekly=4", "keep_monthly=12", "rate=20", "verify_rate=2")
    admin.create(
        *name_hosts(1), "--backup=mail1:/srv/backup", *(f"--set=backup.{each}" for each in values)
    )
    files = {Path(path).name: text.decode() for path, text in admin.read_bundle("mail1").items()}
    assert "--keep-weekly 4 --keep-monthly 12 --rate 20 --verify-rate 2" in files["backup.env"]
    assert "keep is 0" in admin.read_error("--set=backup.keep=0")
