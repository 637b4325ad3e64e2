"""Checks that the systemd unit of each process is installed, enabled and running."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from mailraft.cluster.doctor.findings import Finding
from mailraft.cluster.doctor.host import DiagnosedHost
from mailraft.cluster.doctor.programs import find_program, run_program
from mailraft.cluster.errors import ExitCode
from mailraft.common import file_status

_PROPERTIES = "LoadState,ActiveState,SubState,UnitFileState,ExecMainStatus,NeedDaemonReload"


def check_units(host: DiagnosedHost) -> Iterator[Finding]:
    if host.is_local_cluster:
        yield Finding.skipped("systemd", "`mailraft up` supervises the processes itself")
        return
    if not _is_systemd_running():
        yield Finding.skipped("systemd", "this host does not run systemd")
        return
    units = [file.unit for file in host.files]
    if file_status.exists(host.directory / "backup.env"):
        units.append("mailraft-backup")
    for unit in units:
        lines = run_program("systemctl", "show", f"--property={_PROPERTIES}", unit).stdout
        yield _check_unit(unit, dict(line.partition("=")[::2] for line in lines.splitlines()))


def _is_systemd_running() -> bool:
    if find_program("systemctl") is None:
        return False
    state = run_program("systemctl", "is-system-running").stdout.strip()
    return state not in ("", "offline", "unknown")


def _check_unit(unit: str, properties: Mapping[str, str]) -> Finding:
    state, journal = properties.get("ActiveState"), f"read `journalctl -u {unit} -n 50`"
    if (load_state := properties.get("LoadState")) == "masked":
        return Finding.failed(unit, "the unit is masked", f"run `systemctl unmask {unit}`")
    if load_state != "loaded":
        advice = "install this host's bundle again, or copy the unit from deploy/systemd"
        return Finding.failed(unit, f"the unit cannot be loaded ({load_state})", advice)
    status = properties.get("ExecMainStatus")
    if state == "failed" and status == str(ExitCode.USAGE.value):
        advice = f"{journal}, correct the setting, and run `systemctl restart {unit}`"
        return Finding.failed(unit, "the process has rejected its settings", advice)
    if state == "failed" or properties.get("SubState", "").startswith("auto-restart"):
        return Finding.failed(unit, f"the process has exited with status {status}", journal)
    if state != "active":
        return Finding.failed(unit, f"the unit is {state}", f"run `systemctl enable --now {unit}`")
    if properties.get("UnitFileState") in ("disabled", "enabled-runtime"):
        advice = f"run `systemctl enable {unit}`"
        return Finding.warning(unit, "the unit runs, but will not start after a reboot", advice)
    if properties.get("NeedDaemonReload") == "yes":
        advice = f"run `systemctl daemon-reload` and `systemctl restart {unit}`"
        return Finding.warning(unit, "the unit file has changed since it was loaded", advice)
    return Finding.ok(unit, "the unit is enabled and running")
