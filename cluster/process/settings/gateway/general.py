"""The gateway's settings that belong to no single protocol."""

from __future__ import annotations

import socket
from typing import Self

from pydantic import Field, model_validator

from mailraft.cluster.process.settings.process import ProcessSettings


class FrontendSettings(ProcessSettings):
    """How a gateway or a web process uses the cluster."""

    server: str = Field(min_length=1)
    """HOST:PORT of a router or node.

    Separate several addresses with commas to provide fallbacks.
    """
    zone: str = ""
    """The zone in which the process runs, named as in the cluster map.

    Reads that any replica may serve go to a replica in this zone unless it is busy. A zone that no
    node has is logged as a warning.
    """
    lease_reads: bool = True
    """Read at the consistency level LEASE, which saves a round trip between nodes per command.

    It assumes that no node's clock runs more than 1.25 times as fast as another's, or stops while
    the node is paused. If false, the process reads at LINEARIZABLE, which needs no clocks.
    """

    @property
    def servers(self) -> list[str]:
        """The addresses in `server`."""
        return [each.strip() for each in self.server.split(",")]

    @model_validator(mode="after")
    def _insecure_needs_no_certificates(self) -> Self:
        if self.insecure and self.certs_folder is not None:
            raise ValueError("insecure: must not be set together with certs_folder")
        return self


class GeneralSettings(FrontendSettings):
    """The name of a gateway and its use of the cluster."""

    name: str = Field(default_factory=socket.getfqdn)
    """The host name that the gateway announces in protocol greetings."""
    mails_max: int = Field(default=32, ge=1)
    """Maximum number of incoming messages (LMTP and APPEND) that are written to the store at the
    same time. One account gets at most seven eighths of them. Others wait in memory (128 MiB in
    total) or in temporary files in TMPDIR, by default /var/tmp."""
