"""The manifest of a bundle, which describes the desired state of one host."""

from __future__ import annotations

import dataclasses
import json
from dataclasses import dataclass, field
from typing import Literal

FORMAT = 1

ServiceKind = Literal["node", "router", "gateway", "backup", "web"]


@dataclass(frozen=True, slots=True)
class FileEntry:
    """A file to install. Its content is the member of the bundle that `member` names."""

    path: str  # The absolute path on the host.
    mode: int
    owner: str
    group: str
    sha256: str

    @property
    def member(self) -> str:
        return f"files{self.path}"


@dataclass(frozen=True, slots=True)
class Service:
    """A systemd unit that must be enabled and running."""

    unit: str
    kind: ServiceKind
    config: str = ""  # The settings file for `mailraft config check`, if the service has one.
    inputs: tuple[str, ...] = ()  # The service must restart if one of these files changes.
    ready_url: str = ""
    node: int = 0  # The number in the cluster map, if the service is a node.


@dataclass(frozen=True, slots=True)
class Manifest:
    """Everything that the installer must know about one host."""

    cluster_id: str
    serial: int  # This increases whenever the content of the host's bundle changes.
    host: str
    address: str
    version: str
    # This digest of the program's sources and extras distinguishes two builds of one version.
    program_id: str
    packages: tuple[str, ...] = ()  # The Debian packages that the program needs.
    files: tuple[FileEntry, ...] = ()
    services: tuple[Service, ...] = ()  # In the order in which they start.
    postfix_main: dict[str, str] = field(default_factory=dict)
    postfix_master: dict[str, str] = field(default_factory=dict)
    postfix_overrides: dict[str, str] = field(default_factory=dict)
    # The paths on the host from which the installer copies the certificate for mail clients and its
    # key. They are empty if both are among `files`.
    tls_certificate: str = ""
    tls_key: str = ""
    backup_store: str = ""  # The directory that `backup stream` writes to, if it runs on this host.
    format: int = FORMAT

    @property
    def has_web(self) -> bool:
        return any(each.kind == "web" for each in self.services)

    def to_json(self) -> str:
        return json.dumps(dataclasses.asdict(self), indent=1) + "\n"

    @classmethod
    def from_json(cls, text: str | bytes) -> Manifest:
        """Parse a manifest. Raises ValueError if it is damaged or has an unknown format."""
        try:
            values = json.loads(text)
            if values["format"] != FORMAT:
                raise ValueError(f"the manifest has format {values['format']}, not {FORMAT}")
            values["packages"] = tuple(values["packages"])
            values["files"] = tuple(FileEntry(**each) for each in values["files"])
            values["services"] = tuple(
                Service(**{**each, "inputs": tuple(each["inputs"])}) for each in values["services"]
            )
            return cls(**values)
        except (KeyError, TypeError) as error:
            raise ValueError(f"the manifest is damaged: {error!r}") from None
