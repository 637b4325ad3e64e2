"""Finds the web key and the URL of the pages for the cluster that a command connects to."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from mailraft.cluster.cli.connect import LOCAL_DIRECTORY, ClusterConnection
from mailraft.cluster.local import runfile
from mailraft.cluster.ops.certs import web_key
from mailraft.cluster.setup.directory import SetupDirectory

if TYPE_CHECKING:
    from mailraft.cluster.process.settings import WebSettings


def read_web_key(connection: ClusterConnection, key_file: Path | None = None) -> bytes:
    """Return the key in `key_file`, or else the one beside the certificates.

    Raises SettingsError.
    """
    directory = connection.certs or LOCAL_DIRECTORY / "web"
    return web_key.read(key_file or directory / web_key.FILE_NAME)


def find_web_url(connection: ClusterConnection) -> str:
    """Return the URL of the pages of `mailraft up` or `mailraft setup`, or "" if there is none."""
    if (local := load_local_settings(connection)) is not None:
        return local.url
    path = SetupDirectory(_get_cluster_directory(connection)).description
    if not path.exists():
        return ""
    from mailraft.cluster.setup import web_process
    from mailraft.cluster.setup.description_file import DescriptionChanges, DescriptionFile

    return web_process.find_web_url(DescriptionFile(path, DescriptionChanges()).description)


def load_local_settings(connection: ClusterConnection) -> WebSettings | None:
    """Return the settings of the web process of `mailraft up`, or None for any other cluster."""
    directory = _get_cluster_directory(connection)
    path = directory / "web/web.toml"
    if not path.exists() or runfile.read(directory) is None:
        return None
    from mailraft.cluster.process import settings

    # The environment configures this command, and not the web process.
    return settings.validate(settings.WebSettings, settings.read_file(path), path)


def _get_cluster_directory(connection: ClusterConnection) -> Path:
    return connection.certs.absolute().parent if connection.certs else LOCAL_DIRECTORY
