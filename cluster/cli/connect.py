"""Selects the cluster that a command connects to: from its options, or else a default."""

from __future__ import annotations

import os
import tomllib
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, cast

import typer

from mailraft.accounts.addresses.delimiter import RecipientDelimiter
from mailraft.cluster.cli.output import COMMON_PANEL
from mailraft.cluster.control.topology.addresses import is_loopback, split_address
from mailraft.cluster.errors import CertificateError, NotReadyError, SettingsError, UnreachableError
from mailraft.cluster.local import runfile
from mailraft.cluster.setup.directory import CLUSTER_VARIABLE, SetupDirectory, find_default
from mailraft.common import file_status
from mailraft.wire.credentials import SECRET_CERTIFICATE_FILE, AnyCredentials, Credentials, Insecure

if TYPE_CHECKING:
    from mailraft.client import AsyncClient, Consistency
    from mailraft.client.options import WriteLevel

LOCAL_DIRECTORY = Path(".mailraft")
DEADLINE_S = 10.0
DELIMITER_VARIABLE = "MAILRAFT_RECIPIENT_DELIMITER"

ServerOption = Annotated[
    str | None,
    typer.Option(
        "--server",
        envvar="MAILRAFT_SERVER",
        metavar="HOST:PORT",
        help="Address of a router or node, or several separated by commas. Default: the cluster "
        "running in ./.mailraft, or else the cluster of `mailraft setup`.",
        show_default=False,
        rich_help_panel=COMMON_PANEL,
    ),
]
CertsOption = Annotated[
    Path | None,
    typer.Option(
        "--certs",
        envvar="MAILRAFT_CERTS",
        metavar="PATH",
        help="Certificate directory, or one certificate in it. Default: the certificates of "
        "the default cluster.",
        show_default=False,
        rich_help_panel=COMMON_PANEL,
    ),
]
InsecureOption = Annotated[
    bool,
    typer.Option(
        "--insecure",
        envvar="MAILRAFT_INSECURE",
        help="Connect without TLS (loopback addresses only).",
        rich_help_panel=COMMON_PANEL,
    ),
]


@dataclass(frozen=True, slots=True)
class ClusterConnection:
    """A server address and the client certificate to use. If `certs` is None, TLS is not used."""

    target: str
    certs: Path | None
    name: str
    fallbacks: tuple[str, ...] = ()  # The servers to try if the target becomes unavailable.

    @property
    def credentials(self) -> AnyCredentials:
        return Insecure() if self.certs is None else Credentials(self.certs, self.name)

    def client(self, writes: WriteLevel | None = None) -> AsyncClient:
        """Return a client that calls the nodes, or the target if it reaches none of them."""
        from mailraft.client import AsyncClient
        from mailraft.client.calls import CLUSTER_DEFAULT

        return AsyncClient(
            (self.target, *self.fallbacks),
            certs=self.certs,
            name=self.name,
            insecure=self.certs is None,
            deadline_s=DEADLINE_S,
            # Each command has a new session, which could miss what the last command wrote.
            reads={"consistency": cast("Consistency", CLUSTER_DEFAULT)},
            writes=writes,
        )


def resolve_connection(
    server: str | None, certs: Path | None, insecure: bool, name: str
) -> ClusterConnection:
    """Build the connection settings from the CLI options, defaulting to the local cluster or to
    that of `mailraft setup`.

    Raises ClusterError if no cluster or no certificates can be found.
    """
    fallbacks: list[str] = []
    if not insecure and (managed := find_setup_directory()) is not None:
        certs = certs or managed.certs
        if server is None:
            server, *fallbacks = _list_nodes(managed)
    if server is None:
        running = runfile.read(LOCAL_DIRECTORY)
        if running is None:
            raise NotReadyError(
                f"no cluster is running in {LOCAL_DIRECTORY}",
                "start one with `mailraft up`, or specify a router or node with --server",
            )
        server = running.router.address
        insecure = insecure or not running.certs
        certs = certs or running.certs_folder(LOCAL_DIRECTORY)
    server, *others = _parse_servers(server, insecure)
    fallbacks += others
    if insecure:
        return _choose_target(ClusterConnection(server, None, name, tuple(fallbacks)))
    directory = certs or LOCAL_DIRECTORY / "certs"
    if directory.suffix == ".pem":  # An explicit certificate overrides the default for the role.
        directory, name = directory.parent, directory.stem
    elif directory.name == SECRET_CERTIFICATE_FILE:
        directory = directory.parent
    for path in Credentials(directory, name).paths():
        if not file_status.is_file(path):
            raise CertificateError(
                f"{path} does not exist",
                "specify a certificate with --certs FOLDER/NAME.pem, or create one: "
                "mailraft certs init",
            )
    return _choose_target(ClusterConnection(server, directory, name, tuple(fallbacks)))


def find_recipient_delimiter() -> RecipientDelimiter | None:
    """Return the recipient delimiter that the environment or `mailraft setup` sets, if any.

    Raises SettingsError if the value is not valid or the description cannot be read.
    """
    source, characters = DELIMITER_VARIABLE, os.environ.get(DELIMITER_VARIABLE)
    try:
        if characters is None and (managed := find_setup_directory()) is not None:
            source = str(managed.description)
            tables = tomllib.loads(managed.description.read_text("utf-8-sig"))
            merged = {**tables.get("postfix", {}), **tables.get("gateway", {})}
            characters = merged.get("recipient_delimiter")
        return None if characters is None else RecipientDelimiter(str(characters))
    except FileNotFoundError:  # A copy of the directory needs only the certificates and the map.
        return None
    except (OSError, TypeError, ValueError) as error:
        raise SettingsError(
            f"cannot read the recipient delimiter from {source}: {error}",
            f"correct it, or set {DELIMITER_VARIABLE}",
        ) from None


def find_setup_directory() -> SetupDirectory | None:
    """Return the directory of `mailraft setup` that describes the default cluster, if any."""
    if path := os.environ.get(CLUSTER_VARIABLE):
        return SetupDirectory(Path(path))
    # A command for a local cluster that is merely stopped must not reach the production cluster.
    return None if os.path.exists(LOCAL_DIRECTORY) else find_default()  # noqa: PTH110  # EACCES


def _parse_servers(text: str, insecure: bool) -> list[str]:
    """Return the addresses in the value of --server. Raises SettingsError if one is invalid."""
    addresses = [each.strip() for each in text.split(",")]
    for address in addresses:
        try:
            split_address(address)
        except ValueError as error:
            raise SettingsError(f"bad --server {address!r}: {error}") from None
        if insecure and not is_loopback(address):
            raise SettingsError(
                f"--insecure is allowed only for loopback addresses, not for {address}"
            )
    return addresses


def _choose_target(connection: ClusterConnection) -> ClusterConnection:
    """Return the connection with a server that responds as its target, if there is one."""
    if not connection.fallbacks:
        return connection
    from mailraft.cluster.ops.server_choice import find_responding_address

    addresses = [connection.target, *connection.fallbacks]
    target = find_responding_address(addresses, connection.credentials) or connection.target
    index = addresses.index(target)
    return replace(
        connection, target=target, fallbacks=(*addresses[index + 1 :], *addresses[:index])
    )


def _list_nodes(directory: SetupDirectory) -> list[str]:
    """Return the addresses of the cluster's nodes, starting with one that accepts connections."""
    from mailraft.cluster.control.topology import mapfile
    from mailraft.cluster.setup.membership import list_members
    from mailraft.cluster.setup.running_cluster import find_listening_node

    cluster_map = mapfile.load(directory.map)
    address = find_listening_node(cluster_map)
    if address is None:
        raise UnreachableError(
            f"no node of the cluster in {directory.path.resolve()} accepts connections",
            "install the bundles, and check that this machine can reach the nodes' ports",
        )
    return [
        address,
        *(each.address for each in list_members(cluster_map) if each.address != address),
    ]
