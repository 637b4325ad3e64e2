"""The layout of a setup directory, and the link through which other commands find it."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from mailraft.cluster.directory_lock import lock_directory
from mailraft.common import file_status, private_files

CLUSTER_VARIABLE = "MAILRAFT_CLUSTER"


@dataclass(frozen=True, slots=True)
class SetupDirectory:
    """The directory on the administrator's machine that describes one cluster."""

    path: Path

    @property
    def description(self) -> Path:
        return self.path / "setup.toml"

    @property
    def certs(self) -> Path:
        return self.path / "certs"

    @property
    def map(self) -> Path:
        return self.path / "map.json"

    @property
    def log_key(self) -> Path:
        return self.path / "log.key"

    @property
    def web_key(self) -> Path:
        return self.certs / "web.secret"

    @property
    def state(self) -> Path:
        return self.path / "state.json"

    @property
    def programs(self) -> Path:
        return self.path / "programs"

    @property
    def bundles(self) -> Path:
        return self.path / "bundles"

    def get_bundle(self, host: str) -> Path:
        return self.bundles / f"{host}.bundle"

    def resolve(self, name: str) -> Path:
        """Resolve a relative path of the description, even if the directory does not exist yet."""
        return Path(os.path.normpath(self.path.resolve() / name))

    @contextmanager
    def lock(self) -> Iterator[None]:
        """Create the directory, and exclude other runs of the setup. Raises FolderInUseError."""
        existed = file_status.exists(self.path)
        with lock_directory(self.path, f"another mailraft setup is using {self.path}"):
            try:
                yield
            finally:
                if not existed and not any(self.path.iterdir()):
                    self.path.rmdir()  # The run was rejected, perhaps because of a mistyped path.


def get_default_link() -> Path:
    """Return the path of the symbolic link to this user's default setup directory."""
    # Path.expanduser would raise an error for a user without a home directory.
    base = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")  # noqa: PTH111
    return Path(base, "mailraft", "cluster")


def find_default() -> SetupDirectory | None:
    """Return the directory that the default link points to, if this user can see one."""
    link = get_default_link()
    # Path.is_dir would raise PermissionError for the home directory of another user.
    return SetupDirectory(link) if os.path.isdir(link) else None  # noqa: PTH112


def make_default(directory: SetupDirectory) -> bool:
    """Make a directory the default unless another one is, and return whether it now is."""
    link = get_default_link()
    if not file_status.exists(link):
        private_files.make_directory(link.parent)
        link.unlink(missing_ok=True)  # The directory that it pointed to is gone.
        link.symlink_to(directory.path.resolve())
    return link.resolve() == directory.path.resolve()
