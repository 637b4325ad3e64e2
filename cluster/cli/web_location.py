"""Finds the web key and the URL of the pages for the cluster that a command connects to."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from mailraft.cluster.cli.connect import LOCAL_DIRECTORY, ClusterConnection
from mailraft.cluster.errors import SettingsError
from mailraft.cluster.local import runfile
from mailraft.cluster.ops.certs import web_key
from mailraft.cluster.setup.directory import SetupDirectory
from mailraft.common import file_status

if TYPE_CHECKING:
    from mailraft.cluster.process.settings import WebSettings


def read_web_key(connection: ClusterConnection, key_file: Path | None = None) -> bytes:
    """Return the key in `key_file`, or else the one beside the certificates.

    Raises SettingsError.
    """
    if key_file is None and _find_cluster_directory(connection) is None:
        raise SettingsError(
            f"the web key of the cluster at {connection.target} is unknown",
            f"name it with --key-file, such as DIRECTORY/web/{web_key.FILE_NAME} for `mailraft up`",
        )
    directory = connection.certs or LOCAL_DIRECTORY / "web"
    return web_key.read(key_file or directory / web_key.FILE_NAME)


def find_web_url(connection: ClusterConnection) -> str:
    """Return the URL of the pages of `mailraft up` or `mailraft setup`, or "" if there is none."""
    if (local := load_local_settings(connection)) is not None:
        return local.url
    directory = _find_cluster_directory(connection)
    if directory is None or not file_status.exists(path := SetupDirectory(directory).description):
        return ""
    from mailraft.cluster.setup import web_process
    from mailraft.cluster.setup.description_file import DescriptionChanges, DescriptionFile

    return web_process.find_web_url(DescriptionFile(path, DescriptionChanges()).description)


def load_local_settings(connection: ClusterConnection) -> WebSettings | None:
    """Return the settings of the web process of `mailraft up`, or None for any other cluster."""
    directory = _find_cluster_directory(connection)
    if (
        directory is None
        or not file_status.exists(path := directory / "web/web.toml")
        or runfile.read(directory) is None
    ):
        return None
    from mailraft.cluster.process import settings

    # The environment configures this command, and not the web process.
    return settings.validate(settings.WebSettings, settings.read_file(path), path)


def _find_cluster_directory(connection: ClusterConnection) -> Path | None:
    if connection.certs is not None:
        return connection.certs.absolute().parent
    # Without certificates, only the port shows whether this is the cluster in this directory.
    run = runfile.read(LOCAL_DIRECTORY)
    ports = {each.address.rpartition(":")[2] for each in (run.router, *run.nodes)} if run else ()
    return LOCAL_DIRECTORY if connection.target.rpartition(":")[2] in ports else None
