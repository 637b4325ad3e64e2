"""Follows docs/migrate.md with the Dovecot 2.4 of Debian 13, while mail keeps arriving."""

import os
import subprocess
import tempfile
from pathlib import Path

import pytest
from tests.compat.dovecot_round_trip.roots import build_dovecot_root
from tests.compat.staged_migration.test_staged_migration import move_ten_users

import debian_hosts
from private_network import in_private_network, mount_over

MISSING = debian_hosts.find_missing_requirement()
pytestmark = [pytest.mark.timeout(3600), pytest.mark.skipif(bool(MISSING), reason=MISSING)]
ROOT_VARIABLE = "DOVECOT_ROOT"


@pytest.fixture(autouse=True)
def _build_root(monkeypatch: pytest.MonkeyPatch) -> None:
    """Install Dovecot before the test enters its namespace, which reaches no mirror."""
    if ROOT_VARIABLE not in os.environ:
        monkeypatch.setenv(ROOT_VARIABLE, str(build_dovecot_root(debian_hosts.DEBIAN_13)))


@in_private_network("postfix", "mbsync", "openssl")
async def test_ten_users_move_from_dovecot_2_4(tmp_path: Path) -> None:
    """The guide's settings for this version accept mail over LMTP, and proxy the moved users."""
    await move_ten_users(tmp_path, "2.4", mount_root(tmp_path))


def mount_root(directory: Path) -> Path:
    """Return an overlay of Dovecot's root that shares the temporary files and the host names."""
    upper, work, root = (directory / name for name in ("upper", "work", "root"))
    for each in (upper, work, root):
        each.mkdir(mode=0o755)
    layers = f"lowerdir={os.environ[ROOT_VARIABLE]},upperdir={upper},workdir={work}"
    subprocess.run(["mount", "-t", "overlay", "overlay", "-o", layers, root], check=True)
    Path(f"{root}{tempfile.gettempdir()}").mkdir(parents=True, exist_ok=True)
    for path in (tempfile.gettempdir(), "/etc/hosts", "/etc/resolv.conf", "/proc", "/dev"):
        mount_over(f"{root}{path}", Path(path))
    return root
