"""Starts the services of a host, and restarts those whose program or settings have changed."""

from __future__ import annotations

import json
import re
import shlex
import sys
import tomllib
from collections.abc import Callable, Iterable
from pathlib import Path

from .context import Installation, compute_fingerprint
from .errors import InstallError, QuorumError, RefusedError
from .manifest import Service
from .paths import (
    LINK,
    SURVEY_UNIT,
    TEMPORARY_DIRECTORY,
    TLS_CERTIFICATE,
    TLS_KEY,
    UNIT_DIRECTORY,
    USER,
    get_user,
)

QUORUM_MODULE = "mailraft.cluster.setup.quorum"
SURVEY_MODULE = "mailraft.cluster.volumes.survey"
_POLL_S = 0.5
# A process of a running cluster is usually ready within this time after it has started to serve.
_READY_GRACE_S = 10.0


def check_no_node_is_dropped(run: Installation) -> None:
    """Raise RefusedError if a node that still runs is not in the bundle."""
    for unit in _list_obsolete(run):
        if run.state.units[unit] == "node" and _get_pid(run, unit):
            raise RefusedError(
                f"{unit} is running, but is not in the bundle",
                "run `mailraft node decommission` for that node first",
            )


def stop_obsolete(run: Installation) -> None:
    """Stop and disable the services that are no longer in the bundle. Their data is kept."""
    for unit in _list_obsolete(run):
        if run.announce(f"stop and disable {unit}"):
            # `systemctl disable` would fail if the unit file has already been removed.
            run.host.path(f"{UNIT_DIRECTORY}/multi-user.target.wants/{unit}").unlink(
                missing_ok=True
            )
            if _get_pid(run, unit):
                run.host.run("systemctl", "stop", unit)
            del run.state.units[unit]
            run.state.fingerprints.pop(unit, None)
            run.save_state()


def reload_if_changed(run: Installation, unit: str, fingerprint: str, *, running: bool) -> None:
    """Start a service of another package, or make it read its changed files."""
    if not running:
        if run.announce(f"start {unit}"):
            run.host.run("systemctl", "enable", unit)
            run.host.run("systemctl", "restart", unit)
    elif run.state.fingerprints.get(unit) != fingerprint and run.announce(f"reload {unit}"):
        run.host.run("systemctl", "reload", unit)
    run.state.fingerprints[unit] = fingerprint
    run.save_state()


class ServicePlan:
    """The mailraft services of a host, which must run the program in `directory`.

    `read` returns the content that a file has after the bundle's files are installed.
    """

    def __init__(
        self, run: Installation, directory: str, read: Callable[[str], bytes | None]
    ) -> None:
        self._run, self._host = run, run.host
        self._directory, self._read = directory, read
        self._services = [
            each
            for each in run.manifest.services
            if not (run.options.storage_only and each.kind in ("gateway", "web"))
        ]

    def check_settings(self) -> None:
        """Run `mailraft config check` of the new program for each service that will start.

        All services are checked if a certificate has changed, because they load it while they run.
        """
        if self._run.options.dry_run:
            return
        paths = {TLS_CERTIFICATE, TLS_KEY, *(each.path for each in self._run.manifest.files)}
        certificates = compute_fingerprint(
            self._read(each) for each in sorted(paths) if each.endswith((".pem", ".key"))
        )
        checks_all = certificates != self._run.state.checked_certificates
        if f"{UNIT_DIRECTORY}/{SURVEY_UNIT}" in paths:
            # The checks need its answers, but the unit stays only if they pass.
            self._host.run(f"{self._directory}/bin/python", "-I", "-m", SURVEY_MODULE)
        # The TMPDIR of whoever runs the installer is not the one that a service will use.
        unit_variables = {"TMPDIR": TEMPORARY_DIRECTORY}
        for service in self._services:
            if service.config and (checks_all or self._find_reason_to_start(service)):
                result = self._host.try_run(
                    *(f"{self._directory}/bin/mailraft", "config", "check", service.config),
                    user=get_user(service.config),
                    environment=unit_variables | self._read_environment(service),
                )
                if result.returncode:
                    raise RefusedError(
                        f"{service.config} is not valid: {result.stderr.strip()}",
                        "the previous files were restored, and no service was restarted",
                    )
        self._run.state.checked_certificates = certificates

    def apply(self) -> None:
        """Start or restart the services one at a time, and stop at the first that fails."""
        run = self._run
        run.state.units.update({each.unit: each.kind for each in self._services})
        units = [each.path for each in run.manifest.files if each.path.startswith(UNIT_DIRECTORY)]
        fingerprint = compute_fingerprint(map(self._read, units))
        if run.state.fingerprints.get("systemd") != fingerprint and run.announce("reload systemd"):
            self._host.run("systemctl", "daemon-reload")
            run.state.fingerprints["systemd"] = fingerprint
        run.save_state()
        self._services = [each for each in self._services if not self._yields_port(each)]
        for service in self._services:
            is_enabled = not self._host.try_run("systemctl", "is-enabled", service.unit).returncode
            if not is_enabled and run.announce(f"enable {service.unit}"):
                self._host.run("systemctl", "enable", service.unit)
            if reason := self._find_reason_to_start(service):
                self._start(service, reason)
            elif not run.options.dry_run:
                self._wait(service, _is_serving)

    def report_readiness(self) -> None:
        """Note the services that are not ready, which is normal until a new cluster is complete."""
        deadline = self._host.now() + _READY_GRACE_S
        for service in self._services:
            while service.ready_url and (failures := self._fetch_failures(service)) != {}:
                if self._host.now() >= deadline:
                    reasons = "; ".join(failures.values()) if failures else "it does not respond"
                    self._run.note(
                        f"{service.unit} is not ready yet ({reasons[:200]}); a new cluster becomes "
                        "ready when all of its hosts are installed"
                    )
                    break
                self._host.sleep(_POLL_S)

    def _yields_port(self, service: Service) -> bool:
        """Return whether to leave the web process stopped, because a web server has its port.

        Mail works without it. If it were enabled, it could take the port at the next boot.
        """
        if service.kind != "web" or _get_pid(self._run, service.unit):
            return False
        try:
            values = tomllib.loads((self._read(service.config) or b"").decode("utf-8-sig"))
            variables = self._read_environment(service)
            address = variables.get("MAILRAFT_LISTEN_ADDRESS") or str(values["listen_address"])
            if not self._host.is_port_in_use(address):
                return False
        except ValueError, KeyError, OverflowError:
            return False  # `mailraft config check` reports a damaged file.
        self._run.note(
            f"{service.unit} is not started, because another program listens on {address}; run "
            "`mailraft setup` with `--set web.listen_address=127.0.0.1:8400` and let that web "
            "server forward to it (docs/setup.md#the-web-process), or with --no-web"
        )
        return True

    def _find_reason_to_start(self, service: Service) -> str:
        """Return why a service must be started or restarted, or "" if it is up to date."""
        pid = _get_pid(self._run, service.unit)
        if not pid:
            return "it is not running"
        if not self._runs_new_program(pid):
            return "it runs another release"
        if self._runs_previous_python(pid):
            return "its Python has been replaced"
        if self._run.state.fingerprints.get(service.unit) != self._compute_fingerprint(service):
            return "its settings have changed"
        return ""

    def _start(self, service: Service, reason: str) -> None:
        run = self._run
        is_running = bool(_get_pid(run, service.unit))
        change = f"restart {service.unit}: {reason}" if is_running else f"start {service.unit}"
        if not run.announce(change):
            return
        was_ready = is_running and self._fetch_failures(service) == {}
        if is_running and service.kind == "node" and not run.options.skip_quorum_check:
            self._wait_for_quorum(service)
        self._host.run("systemctl", "restart", service.unit)
        run.state.fingerprints[service.unit] = self._compute_fingerprint(service)
        run.save_state()
        self._wait(service, _is_ready if was_ready else _is_serving)

    def _wait_for_quorum(self, service: Service) -> None:
        """Return when the node may be stopped at once. Raises QuorumError after the timeout."""
        deadline = self._host.now() + self._run.options.timeout_s
        obstacle = ""
        while not obstacle:
            remaining_s = max(0.0, deadline - self._host.now())
            result = self._host.try_run(
                *(f"{self._directory}/bin/python", "-I", "-m", QUORUM_MODULE),
                *(service.config, str(remaining_s)),
                user=USER,
                environment=self._read_environment(service),
                deadline_s=remaining_s + 3600,  # The host's time slot may come after the timeout.
            )
            if result.returncode:
                raise InstallError(f"the quorum check failed: {result.stderr.strip()[-500:]}")
            verdict = json.loads(result.stdout)
            obstacle = verdict["obstacle"]
            if not obstacle and self._host.now() < verdict["valid_until"]:
                if verdict["warning"]:
                    self._run.note(verdict["warning"])
                return
            if not obstacle and self._host.now() >= deadline:
                obstacle = "this host is too slow to act within its time slot"
        raise QuorumError(
            f"{service.unit} was not restarted: {obstacle}",
            f"run this command again when `mailraft check safe-to-stop {service.node}` reports OK, "
            "or accept an outage with --skip-quorum-check",
        )

    def _wait(self, service: Service, condition: Callable[[dict[str, str]], bool]) -> None:
        """Wait until a service runs the new program and its readiness checks meet a condition."""
        deadline = self._host.now() + self._run.options.timeout_s
        pid = _get_pid(self._run, service.unit)
        if pid and not self._runs_new_program(pid):
            raise InstallError(
                f"{service.unit} does not run the program in {self._directory}",
                f"look for another ExecStart in `systemctl cat {service.unit}`",
            )
        while service.ready_url:
            failures = self._fetch_failures(service)
            if not pid or _get_pid(self._run, service.unit) != pid:
                raise self._build_error(service, "has exited")
            if failures is not None and condition(failures):
                return
            if self._host.now() >= deadline:
                reasons = "; ".join(failures.values()) if failures else "it does not respond"
                raise self._build_error(service, f"is not ready ({reasons[:200]})")
            self._host.sleep(_POLL_S)

    def _build_error(self, service: Service, problem: str) -> InstallError:
        options = ("--lines=8", "--output=cat", "--no-pager")
        journal = self._host.try_run("journalctl", f"--unit={service.unit}", *options).stdout
        return InstallError(
            f"{service.unit} {problem}:\n{journal.strip()}",
            "correct the cause and run this command again; the later services were not restarted",
        )

    def _fetch_failures(self, service: Service) -> dict[str, str] | None:
        """Return the failing readiness checks by name, or None if the process does not respond."""
        body = self._host.fetch(f"{service.ready_url}?verbose") if service.ready_url else None
        if body is None or not body.endswith("ready\n"):
            return None
        checks = (line.partition(": ") for line in body.splitlines()[:-1])
        return {name: reason for name, _, reason in checks if reason != "ok"}

    def _runs_new_program(self, pid: int) -> bool:
        command = self._host.read(f"/proc/{pid}/cmdline")
        if not command or command.startswith(f"/bin/sh\0{LINK}/bin/mailraft\0".encode()):
            return True  # The process has only just been started, through the current link.
        # The `mailraft` script names its interpreter without the link.
        return command.startswith(f"{self._directory}/bin/".encode())

    def _runs_previous_python(self, pid: int) -> bool:
        """Return whether a process has outlived an update of Python or of its libraries."""
        try:
            executable = self._host.path(f"/proc/{pid}/exe").readlink()
            mappings = self._host.read(f"/proc/{pid}/maps") or b""
        except OSError:
            return False  # The process has exited.
        # The kernel appends " (deleted)" to the path of a file that has been replaced.
        if executable != Path(sys.executable).resolve():
            return True
        prefix = re.escape(bytes(Path(sys.base_prefix).resolve()))
        return re.search(rb" %b/.* \(deleted\)$" % prefix, mappings, re.MULTILINE) is not None

    def _compute_fingerprint(self, service: Service) -> str:
        template = re.sub(r"@.*", "@", service.unit.removesuffix(".service"))
        paths = {*service.inputs, f"{UNIT_DIRECTORY}/{template}.service"}
        paths.update(_list_settings_files(service))
        return compute_fingerprint(map(self._read, sorted(paths)))

    def _read_environment(self, service: Service) -> dict[str, str]:
        """Return the variables of the service's optional EnvironmentFile."""
        text = (self._read(_get_environment_file(service)) or b"").decode(errors="replace")
        variables = {}
        for name, value in re.findall(r"^\s*(\w+)\s*=(.*)$", text, re.MULTILINE):
            is_quoted = re.fullmatch(r"""\s*(".*"|'.*')\s*""", value)
            variables[name] = "".join(shlex.split(value)) if is_quoted else value.strip()
        return variables


def _list_settings_files(service: Service) -> Iterable[str]:
    return (service.config, _get_environment_file(service)) if service.config else ()


def _get_environment_file(service: Service) -> str:
    return f"{service.config.removesuffix('.toml')}.env"


def _is_serving(failures: dict[str, str]) -> bool:
    return "serving" not in failures


def _is_ready(failures: dict[str, str]) -> bool:
    return not failures


def _list_obsolete(run: Installation) -> list[str]:
    return sorted(run.state.units.keys() - {each.unit for each in run.manifest.services})


def _get_pid(run: Installation, unit: str) -> int:
    """Return the id of a unit's main process, or 0 if it has none."""
    return int(run.host.run("systemctl", "show", "--property=MainPID", "--value", unit))
