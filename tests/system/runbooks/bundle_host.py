"""A host on which the real installer starts real nodes, gateways and backups.

APT, pip, systemd, `config check`, the Postfix daemons and the web process are simulated.
`make hosts` tests those on containers.
"""

from __future__ import annotations

import fnmatch
import subprocess
from collections.abc import Sequence
from importlib import metadata
from pathlib import Path
from typing import Any

from mailraft.cluster.setup.installer.archive import Bundle
from mailraft.cluster.setup.installer.command import _build_parser
from mailraft.cluster.setup.installer.manifest import Service
from mailraft.cluster.setup.installer.services import QUORUM_MODULE
from setup_runs import LoopbackHost
from simulated_host import GATEWAY, SimulatedHost, install

STORE = "/srv/backup"


class BundleHost(LoopbackHost):
    """A loopback host with a shell for root, whose exported variables are in `variables`."""

    def __init__(self, root: Path, number: int) -> None:
        super().__init__(root, number)
        self.variables: dict[str, str] = {}
        self.locate("/root").mkdir(parents=True)
        self._services: dict[str, Service] = {}
        self._simulated_kinds = {"web", "gateway"}
        self._system = _OperatingSystem(self)

    def run_bundle(self, name: str, *arguments: str) -> str:
        """Run a bundle in the home directory of root, and return its changes."""
        bundle = Bundle(self.locate("/root") / name)
        self._services |= {each.unit: each for each in bundle.manifest.services}
        options = vars(_build_parser(name).parse_args(arguments))
        del options["json"]
        return "".join(f"{each}\n" for each in install(self._system, bundle, **options).changes)

    def run_systemctl(self, verb: str, pattern: str) -> None:
        """Stop or restart the units that match a pattern."""
        units = fnmatch.filter(self._services, f"{pattern}.service")
        assert units, f"{self.name} has no unit {pattern}"
        for unit in units:
            self._system.run("systemctl", verb, unit)

    def control_process(self, verb: str, unit: str) -> None:
        """End the process of a unit, and start it again if the verb is restart."""
        if process := self.processes.pop(unit, None):
            process.terminate()
            process.communicate()
        service = self._services.get(unit)
        if verb == "restart" and service and service.kind not in self._simulated_kinds:
            self._start(service)

    def use_real_gateway(self) -> None:
        """Run a process for the gateway's unit, which is simulated until a test needs it."""
        assert GATEWAY.unit in self.list_active_units()
        if "gateway" in self._simulated_kinds:
            self._simulated_kinds.remove("gateway")
            self.control_process("restart", GATEWAY.unit)

    def list_active_units(self) -> list[str]:
        """Return the units that have been started, including the simulated ones."""
        return list(self._system.running)

    def supervise_backup(self) -> None:
        """Restart the backup as its unit does, because it exits if the cluster is unreachable."""
        unit = "mailraft-backup.service"
        if unit in self.processes and self.processes[unit].poll() is not None:
            self.control_process("restart", unit)

    def start(self, unit: str, arguments: Sequence[str], *others: Any) -> None:
        located = [str(self.locate(each)) if each == STORE else each for each in arguments]
        super().start(unit, located, *others)


class _OperatingSystem(SimulatedHost):
    """The installer's view of a BundleHost."""

    def __init__(self, host: BundleHost) -> None:
        super().__init__(host.root)
        self._host = host

    def has_address(self, address: str) -> bool:
        return address == self._host.address

    def try_run(self, *command: str, **options: Any) -> subprocess.CompletedProcess[str]:
        assert QUORUM_MODULE not in command, "the installer would have to wait for a quorum"
        if command[1:] == ("version",):
            output = f"mailraft {metadata.version('mailraft')}\ncore: native\n"
            return subprocess.CompletedProcess(command, 0, output, "")
        if command[:2] in (("systemctl", "stop"), ("systemctl", "restart")):
            self._host.control_process(*command[1:])
        return super().try_run(*command, **options)
