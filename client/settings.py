"""The settings of a client: its servers, its credentials and its default options."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from mailraft.client.options import ReadLevel, WriteLevel, reject_unknown_keywords
from mailraft.wire.credentials import AnyCredentials, Credentials, Insecure

# This is the default deadline of a stream. It allows for large bodies but ends a stalled transfer.
STREAM_DEADLINE_S = 300.0

PathLike = str | os.PathLike[str]


@dataclass(frozen=True, slots=True)
class ClientSettings:
    """The validated constructor arguments of a client."""

    targets: tuple[str, ...]
    credentials: AnyCredentials
    deadline_s: float
    direct: bool | None
    reads: ReadLevel
    writes: WriteLevel
    zone: str
    lease_reads: bool

    @classmethod
    def from_arguments(
        cls,
        target: str | Sequence[str],
        certs: PathLike | None,
        name: str,
        insecure: bool,
        deadline_s: float,
        direct: bool | None,
        reads: ReadLevel | None = None,
        writes: WriteLevel | None = None,
        zone: str = "",
        lease_reads: bool = True,
    ) -> ClientSettings:
        """Validate the constructor arguments of a client and return them as settings.

        Raises ValueError for an invalid value, and TypeError unless `reads` and `writes` are
        mappings with known keys.
        """
        targets = (target,) if isinstance(target, str) else tuple(target)
        if not targets:
            raise ValueError("at least one target is required: the host:port of a router or node")
        if (certs is None) != insecure:
            raise ValueError("exactly one of certs and insecure=True is required")
        if deadline_s <= 0:
            raise ValueError("deadline_s must be above 0")
        if reads and not isinstance(reads, Mapping):
            raise TypeError('reads must be a mapping, such as {"consistency": Consistency.LEASE}')
        if writes and not isinstance(writes, Mapping):
            raise TypeError('writes must be a mapping, such as {"ack": Ack.ALL}')
        reject_unknown_keywords(reads or (), ReadLevel.__annotations__, "reads")
        reject_unknown_keywords(writes or (), WriteLevel.__annotations__, "writes")
        identity = Insecure() if certs is None else Credentials(Path(certs), name)
        return cls(
            targets, identity, deadline_s, direct, reads or {}, writes or {}, zone, lease_reads
        )
