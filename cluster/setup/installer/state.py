"""The record of what earlier runs installed, which distinguishes their files from local edits."""

from __future__ import annotations

import dataclasses
import json
from dataclasses import dataclass, field

from .errors import RefusedError
from .host import Host, make_directory
from .paths import STATE_DIRECTORY

STATE_FILE = f"{STATE_DIRECTORY}/state.json"


@dataclass(slots=True)
class State:
    """What earlier runs installed. A step is recorded after it is done, so a run can be resumed."""

    cluster_id: str = ""
    host: str = ""
    serial: int = 0
    # The SHA-256 digest of each file in the last bundle, and the text of those that can be merged.
    digests: dict[str, str] = field(default_factory=dict)
    texts: dict[str, str] = field(default_factory=dict)
    # A digest of the host's TLS certificate and key when they were last copied.
    tls_sources: str = ""
    # A digest of the certificates and keys that have last passed `mailraft config check`.
    checked_certificates: str = ""
    # The value of each Postfix parameter in the last bundle.
    postfix: dict[str, str] = field(default_factory=dict)
    # The parameters that Debian's package has generated, if the installer has installed it.
    postfix_packaged: dict[str, str] = field(default_factory=dict)
    # Whether the installer has installed Postfix and has not configured it yet.
    postfix_is_new: bool = False
    # The kind of each mailraft unit.
    units: dict[str, str] = field(default_factory=dict)
    # A digest of the files that each service read when it was last started or reloaded.
    fingerprints: dict[str, str] = field(default_factory=dict)

    @classmethod
    def load(cls, host: Host) -> State:
        """Read the state of a host. Fields of later releases are ignored, to allow a downgrade."""
        try:
            values = json.loads(host.read(STATE_FILE) or b"{}")
            names = {each.name for each in dataclasses.fields(cls)}
            return cls(**{name: value for name, value in values.items() if name in names})
        except (ValueError, AttributeError) as error:
            raise RefusedError(
                f"{STATE_FILE} is damaged: {error}",
                "delete it; every file that differs from the bundle then counts as a conflict",
            ) from error

    def save(self, host: Host) -> None:
        content = json.dumps(dataclasses.asdict(self), indent=1).encode()
        if host.read(STATE_FILE) != content:
            make_directory(host.path(STATE_DIRECTORY), 0o700)
            host.write(STATE_FILE, content, 0o600)
