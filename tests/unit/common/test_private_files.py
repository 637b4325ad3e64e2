"""Tests the atomic replacement of files, and the keys and certificates that rely on it."""

from __future__ import annotations

import errno
import os
from unittest import mock

import pytest

from flushes import record_flushes
from mailraft.cluster.ops.certs import authority
from mailraft.common import private_files
from mailraft.wire.server.access import Role


def test_keys_and_certificates_survive_a_power_failure(tmp_path):
    """The CA, each certificate and each key are flushed, together with their new directory."""
    with record_flushes() as flushes:
        authority.ensure(tmp_path / "new" / "certs", [("mail", Role.NODE)])
    paths = list((tmp_path / "new" / "certs").iterdir())
    assert {"ca.key", "ca.pem", "mail.key", "mail.pem"} <= {each.name for each in paths}
    assert [each for each in paths if not flushes.is_durable(each, below=tmp_path)] == []


def test_a_failed_flush_keeps_the_previous_content(tmp_path):
    """A file is replaced only after its content is on disk, and no temporary file remains."""
    path = tmp_path / "ca.key"
    private_files.replace(path, b"old")
    failure = OSError(errno.ENOSPC, "No space left")
    with mock.patch.object(os, "fsync", side_effect=failure), pytest.raises(OSError, match="space"):
        private_files.replace(path, b"new")
    assert {each: each.read_bytes() for each in tmp_path.iterdir()} == {path: b"old"}


def test_permissions_are_kept_only_on_request(tmp_path):
    """A replaced file is private, unless the caller asks for its previous permissions."""
    path = tmp_path / "keys"
    path.touch()
    path.chmod(0o640)
    private_files.replace(path, b"first", keep_permissions=True)
    assert path.stat().st_mode & 0o777 == 0o640
    private_files.replace(path, b"second")
    assert path.stat().st_mode & 0o777 == 0o600
