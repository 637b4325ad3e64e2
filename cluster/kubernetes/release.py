"""The description of a Helm release, which the chart passes to each of its tasks."""

from __future__ import annotations

from pathlib import Path

from pydantic import BaseModel, Field, ValidationError

from mailraft.cluster.errors import SettingsError
from mailraft.wire.credentials import Credentials
from mailraft.wire.server.access import Role

COMPONENT_LABEL = "app.kubernetes.io/component"


class RequestedCertificate(BaseModel, extra="forbid"):
    """The subject and the limits of one certificate."""

    name: str
    role: Role
    hosts: list[str] = []
    permissions: list[str] = []
    domains: list[str] = []


class HelmRelease(BaseModel, extra="forbid"):
    """The state that the values of a release ask for."""

    labels: dict[str, str] = Field(min_length=1)
    """The labels that all objects of the release have."""
    nodes: list[str] = Field(min_length=1)
    """The names of the node pods, which are also the names of the nodes."""
    seeds: list[str] = Field(min_length=1)
    certs_folder: Path
    """The directory at which the admin certificate is mounted."""
    timeout_s: float = Field(gt=0)
    """The time limit for the decommission or the restart of one node."""
    key_secrets: list[str]
    """The Secrets that hold a random key."""
    authority_secret: str
    certificate_days: int = Field(gt=0)
    certificates: dict[str, RequestedCertificate]
    """The certificates by the name of their Secret. There are none if cert-manager issues them."""

    @property
    def node_labels(self) -> dict[str, str]:
        """The labels of the nodes' StatefulSets, pods and volume claims."""
        return {**self.labels, COMPONENT_LABEL: "node"}

    @property
    def credentials(self) -> Credentials:
        return Credentials(self.certs_folder, "admin")


def parse_release(text: str) -> HelmRelease:
    """Parse the description of a release. Raises SettingsError."""
    try:
        return HelmRelease.model_validate_json(text)
    except ValidationError as error:
        first = error.errors()[0]
        field = ".".join(map(str, first["loc"])) or "JSON"
        raise SettingsError(
            f"bad {field} in the description of the release: {first['msg']}",
            "use the chart and the image of the same version",
        ) from None
