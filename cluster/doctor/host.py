"""Finds the processes that a host is configured to run, and loads their settings."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from mailraft.accounts.domains.table import DomainTable
from mailraft.cluster.errors import ClusterError, SettingsError
from mailraft.cluster.local.runfile import RUN_FILE
from mailraft.cluster.process import compose, settings
from mailraft.cluster.process.settings import (
    ENV_PREFIX,
    GatewaySettings,
    NodeSettings,
    ProcessSettings,
    RouterSettings,
    WebSettings,
)
from mailraft.cluster.setup.installer.errors import InstallError
from mailraft.cluster.setup.installer.host import Host
from mailraft.cluster.setup.installer.paths import (
    SETTINGS_DIRECTORY,
    UNIT_DIRECTORY,
    USER,
    WEB_USER,
)
from mailraft.cluster.setup.installer.state import State
from mailraft.wire.credentials import SECRET_CERTIFICATE_FILE, AnyCredentials, Credentials, Insecure

_KINDS: Mapping[str, type[ProcessSettings]] = {
    "node": NodeSettings,
    "router": RouterSettings,
    "gateway": GatewaySettings,
    "web": WebSettings,
}
_FILE_STEM = re.compile(r"(node|router|gateway|web)(?:-([\w-]+))?")


@dataclass(frozen=True, slots=True)
class ProcessFile:
    """The settings file of one process. `unit` is empty for a process of `mailraft up`."""

    name: str
    kind: str
    path: Path
    unit: str

    @property
    def start_advice(self) -> str:
        if not self.unit:
            return f"run `mailraft up --dir {self.path.parents[1]}`"
        return f"run `systemctl start {self.unit}`; if that fails, {self.log_advice}"

    @property
    def restart_advice(self) -> str:
        return f"run `systemctl restart {self.unit}`" if self.unit else "restart `mailraft up`"

    @property
    def log_advice(self) -> str:
        if not self.unit:
            return f"read {self.path.parents[1] / 'logs' / self.name}.log"
        return f"read `journalctl -u {self.unit} -n 50`"


@dataclass(frozen=True, slots=True)
class Process[SettingsT: ProcessSettings]:
    """A process whose settings could be loaded."""

    file: ProcessFile
    settings: SettingsT

    @property
    def name(self) -> str:
        return self.file.name

    def load_credentials(self) -> AnyCredentials | None:
        """Return the credentials of the process, or None if the settings check rejects them."""
        try:
            return compose.load_credentials(self.settings)
        except ClusterError, OSError:
            return None


@dataclass(slots=True)
class DiagnosedHost:
    """The configuration of this host, or of a cluster of `mailraft up` if `is_local_cluster`.

    `user` runs the processes, and `postfix_directory` holds main.cf unless Postfix's default does.
    """

    directory: Path
    is_local_cluster: bool
    files: list[ProcessFile]
    user: str
    postfix_directory: Path | None
    processes: list[Process[ProcessSettings]] = field(default_factory=list)
    load_errors: dict[ProcessFile, SettingsError] = field(default_factory=dict)
    name_server: tuple[str, int] | None = None  # This replaces the resolver of the host.
    domains: list[str] = field(default_factory=list)  # These replace the gateway's in DNS checks.
    stored_domains: DomainTable | None = None  # The first check that needs them reads them.
    domains_failure: str = ""
    # The installer has not started these processes, because it was run with --storage-only.
    postponed_files: list[ProcessFile] = field(default_factory=list)

    def get_user(self, file: ProcessFile) -> str:
        """Return the name of the user that runs a process."""
        return WEB_USER if file.kind == "web" and self.user == USER else self.user

    def select[OtherT: ProcessSettings](self, kind: type[OtherT]) -> list[Process[OtherT]]:
        """Return the processes of one kind."""
        return [
            Process(each.file, each.settings)
            for each in self.processes
            if isinstance(each.settings, kind)
        ]

    def find_credentials(self, *names: str) -> AnyCredentials | None:
        """Return the first of these certificates whose key this user can read, or None."""
        for name in names:
            for process in self.processes:
                directory = process.settings.certs_folder
                if process.settings.insecure or directory is None:
                    return Insecure()
                credentials = Credentials(directory, name)
                if credentials.certificate_path == directory / SECRET_CERTIFICATE_FILE:
                    continue  # This is the certificate of the process, whatever the name is.
                if all(os.access(path, os.R_OK) for path in credentials.paths()):
                    return credentials
        return None


def discover_host(directory: Path, user: str, postfix_directory: Path | None) -> DiagnosedHost:
    """Load the settings files in a directory. Raises SettingsError if there are none."""
    try:
        directory = directory.resolve()
        names = sorted(each.name for each in directory.iterdir())
    except OSError as error:
        hint = "run the command as root" if isinstance(error, PermissionError) else _DIRECTORY_HINT
        raise SettingsError(f"cannot read {directory}: {error.strerror}", hint) from error
    is_local_cluster = RUN_FILE in names or {"lock", "logs", "map.json"} <= set(names)
    files = []
    paths = sorted(directory.glob("*/*.toml" if is_local_cluster else "*.toml"))
    # The web process has a directory of its own, such as /etc/mailraft-web.
    if not is_local_cluster and os.path.exists(web := f"{directory}-web/web.toml"):  # noqa: PTH110  # EACCES
        paths.append(Path(web))
    for path in paths:
        if match := _FILE_STEM.fullmatch(path.stem):
            name = path.parent.name if is_local_cluster else path.stem
            unit = "" if is_local_cluster else f"mailraft-{path.stem.replace('-', '@', 1)}"
            files.append(ProcessFile(name, match[1], path, unit))
    if not files:
        raise SettingsError(
            f"{directory} has no node-N.toml, router.toml, gateway.toml or web.toml",
            _DIRECTORY_HINT,
        )
    files.sort(key=lambda file: list(_KINDS).index(file.kind))
    postponed = _list_postponed(directory, files)
    files = [each for each in files if each not in postponed]
    host = DiagnosedHost(directory, is_local_cluster, files, user, postfix_directory)
    host.postponed_files = postponed
    for file in files:
        try:
            with use_environment(file):
                host.processes.append(Process(file, settings.load(_KINDS[file.kind], file.path)))
        except SettingsError as error:
            host.load_errors[file] = error
    return host


def _list_postponed(directory: Path, files: list[ProcessFile]) -> list[ProcessFile]:
    """Return the gateways and web processes of a host whose bundle has started only its nodes."""
    if not directory.match(SETTINGS_DIRECTORY.lstrip("/")):
        return []
    system = Host(directory.parents[1])
    try:
        state = State.load(system)
    except OSError, InstallError:
        return []
    kinds = set(state.units.values())
    if "node" not in kinds or "gateway" in kinds:
        return []
    enabled = system.path(f"{UNIT_DIRECTORY}/multi-user.target.wants")
    return [
        each
        for each in files
        if each.kind in ("gateway", "web") and not os.path.lexists(enabled / f"{each.unit}.service")
    ]


_DIRECTORY_HINT = "install this host's bundle, or name the directory of the settings with --dir"


@contextmanager
def use_environment(file: ProcessFile) -> Iterator[None]:
    """Replace the MAILRAFT_* variables with those that the unit reads from NAME.env.

    The operator's own variables, such as MAILRAFT_SERVER, would otherwise override the settings.
    """
    in_file = read_variables(file.path.with_suffix(".env"))
    variables = {name: value for name, value in in_file.items() if _is_setting(name)}
    saved = {name: os.environ.pop(name) for name in list(os.environ) if _is_setting(name)}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name in variables:
            del os.environ[name]
        os.environ.update(saved)


def _is_setting(variable: str) -> bool:
    return variable.upper().startswith(ENV_PREFIX)


def read_variables(path: Path) -> dict[str, str]:
    """Return the variables in an EnvironmentFile of systemd.exec(5). Raises SettingsError."""
    try:
        text = path.read_text("utf-8", errors="replace")
    except FileNotFoundError:
        return {}
    except OSError as error:
        raise SettingsError(f"cannot read {path}: {error.strerror}") from error
    variables = {}
    for line in text.replace("\\\n", "").splitlines():
        name, equals, value = (part.strip() for part in line.partition("="))
        if len(value) > 1 and value[0] == value[-1] and value[0] in "'\"":
            value = value[1:-1] if value[0] == "'" else re.sub(r'\\(["\\`$])', r"\1", value[1:-1])
        if equals and name.isidentifier():
            variables[name] = value
    return variables
