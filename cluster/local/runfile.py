"""Reads and writes run.json, which lists a local cluster's processes while the cluster runs."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from pathlib import Path

from mailraft.common import private_files

RUN_FILE = "run.json"
VERSION = 1


@dataclass(frozen=True, slots=True)
class RunningProcess:
    name: str
    node: int  # 0 for the router.
    address: str
    pid: int
    metrics: str = ""  # The HOST:PORT of /metrics.


@dataclass(frozen=True, slots=True)
class RunFile:
    """The contents of run.json, through which CLI commands find the cluster of `mailraft up`."""

    cluster_id: str
    pid: int
    certs: str  # Relative to the cluster directory; empty if TLS is disabled.
    router: RunningProcess
    nodes: tuple[RunningProcess, ...]
    further_routers: tuple[RunningProcess, ...] = ()  # These share the address of `router`.

    @property
    def processes(self) -> tuple[RunningProcess, ...]:
        return (self.router, *self.further_routers, *self.nodes)

    def certs_folder(self, folder: Path) -> Path | None:
        return folder / self.certs if self.certs else None


def write(directory: Path, run: RunFile) -> None:
    """Atomically replace run.json, the file that describes a running local cluster."""
    text = json.dumps({"version": VERSION, **asdict(run)}, indent=1) + "\n"
    private_files.replace(directory / RUN_FILE, text.encode())


def read(directory: Path) -> RunFile | None:
    """Read run.json from a cluster directory, or return None if it is missing or invalid.

    Raises PermissionError if it cannot be read, because another user's cluster may be running
    there.
    """
    try:
        content = json.loads((directory / RUN_FILE).read_text("utf-8"))
        return RunFile(
            cluster_id=str(content["cluster_id"]),
            pid=int(content["pid"]),
            certs=str(content["certs"]),
            router=RunningProcess(**content["router"]),
            nodes=tuple(RunningProcess(**node) for node in content["nodes"]),
            further_routers=tuple(
                RunningProcess(**each) for each in content.get("further_routers", ())
            ),
        )
    except PermissionError:
        raise
    except OSError, ValueError, KeyError, TypeError:
        return None


def remove(directory: Path) -> None:
    (directory / RUN_FILE).unlink(missing_ok=True)
