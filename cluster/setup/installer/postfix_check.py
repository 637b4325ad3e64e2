"""Lets Postfix itself check a configuration, on a copy that the running instance never reads.

`postfix check` is not enough. Each daemon parses its own parameters when it starts, and a daemon
that rejects one exits while master(8) keeps running and accepting connections.

The installer starts a private instance with a copy of `main.cf` and `master.cf`, an empty queue and
no network ports.
"""

from __future__ import annotations

import os
import re
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

from .errors import InstallError

DEADLINE_S = 60.0
NO_GREETING = "the SMTP server sends no greeting"
_POLL_S = 0.05
_FILES = ("main.cf", "master.cf")
_PATH = "/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin"
# Without the option -t, a daemon ends with this message after it has parsed its parameters.
_PARSED = "no transport type specified"
# Postfix only warns about these mistakes, although it then ignores a setting or defers all mail.
_SERIOUS_WARNINGS = ("unknown smtpd restriction", "non-null host address bits")
_RESTRICTION = re.compile(r"[A-Za-z_]+")
# These daemons are the first to write when a client connects, which shows that they have started.
_GREETING_DAEMONS = ("smtpd", "cleanup", "trivial-rewrite", "smtp", "lmtp", "local")
_HELPER_DAEMONS = ("proxymap", "tlsmgr", "anvil")
# The private instance contacts no other server, and writes no file of the running instance.
_ISOLATION = {
    "smtpd_sasl_auth_enable": "no",
    "smtpd_milters": "",
    "smtpd_milter_maps": "",
    "non_smtpd_milters": "",
    "smtpd_proxy_filter": "",
    "smtpd_upstream_proxy_protocol": "",
    "smtpd_tls_wrappermode": "no",
    "smtpd_delay_reject": "yes",
    "smtpd_tls_session_cache_database": "",
    "smtp_tls_session_cache_database": "",
    "lmtp_tls_session_cache_database": "",
    "tls_random_exchange_name": "$data_directory/prng_exch",
}


def find_postconf() -> str | None:
    """Return the path of postconf(1), or None if Postfix is not installed."""
    return shutil.which("postconf", path=_PATH)


def find_problems(
    source: Path, commands: Mapping[str, Sequence[str]], restrictions: Sequence[str]
) -> list[str]:
    """Return the complaints of Postfix about a configuration after some postconf commands."""
    with stage_configuration(source) as staged:
        if problems := staged.edit(commands):
            return problems
        problems += [f"unknown parameter: {each}" for each in staged.list_unused_parameters()]
        problems += staged.parse_parameters()
        problems += staged.start_daemons(restrictions)
    return list(dict.fromkeys(problems))


@contextmanager
def stage_configuration(source: Path | None) -> Iterator[StagedConfiguration]:
    """Yield a temporary copy of a configuration directory, or an empty one if `source` is None."""
    # The user postfix may be unable to enter TMPDIR, whose path may also be too long for a socket.
    with tempfile.TemporaryDirectory(prefix="mailraft-", dir="/tmp") as name:
        yield StagedConfiguration(Path(name), source)


class StagedConfiguration:
    """A copy of main.cf and master.cf. The methods return the complaints of Postfix."""

    def __init__(self, root: Path, source: Path | None) -> None:
        self._root, self._directory, self._log = root, root / "etc", root / "log"
        self._directory.mkdir(0o700)
        for name in _FILES:
            (self._directory / name).write_bytes((source / name).read_bytes() if source else b"")
        for each in source.iterdir() if source else ():
            if each.name not in _FILES:  # A table may be named relative to $config_directory.
                (self._directory / each.name).symlink_to(each)

    def edit(self, commands: Mapping[str, Sequence[str]]) -> list[str]:
        """Run postconf with each option, such as -e, and its arguments."""
        for option, arguments in commands.items():
            result = self._run_postconf(option, *arguments)
            if (problems := self._parse_problems(result.stderr)) or result.returncode:
                return problems or [f"postconf {option} failed"]
        # postconf ignores an override for a service that does not exist.
        lines = self._run_postconf("-M").stdout.splitlines()
        missing = {each.partition("=")[0].rpartition("/")[0] for each in commands.get("-Pe", ())}
        missing -= {"/".join(line.split()[:2]) for line in lines}
        return [f"master.cf has no service {each}" for each in sorted(missing)]

    def list_unused_parameters(self) -> list[str]:
        """Return the names that are neither parameters of Postfix nor used in another value."""
        return re.findall(r"unused parameter: ([^\s=]+)=", self._run_postconf("-n").stderr)

    def parse_parameters(self) -> list[str]:
        """Let the daemon of each service parse its parameters. This needs no privileges."""
        daemons = Path(self._read_parameter("daemon_directory"))
        # -V logs to stderr, and -l and -z satisfy the daemons that require a certain process limit.
        commands = {
            (str(daemons / daemon), "-V", "-l", "-z", *_format_overrides(overrides, "{}={}"))
            for _, daemon, overrides in self._list_services()
            # virtual(8) rejects the default configuration, in which it is never started.
            if daemon != "virtual" and (daemons / daemon).is_file()
        }
        # This keeps the expected failures out of the host's mail log.
        log = {
            "maillog_file": f"{self._root}/parsing.log",
            "maillog_file_prefixes": f"{self._root}",
        }
        quiet = _format_overrides(log, "{}={}")
        environment = {
            "MAIL_CONFIG": str(self._directory),
            "POSTLOG_SERVICE": str(self._root / "none"),
            "POSTLOG_HOSTNAME": "localhost",
        }
        self._backdate()
        # A daemon sleeps for a second before it exits with an error.
        with ThreadPoolExecutor(max(1, len(commands))) as pool:
            results = pool.map(lambda each: _run([*each, *quiet], environment), sorted(commands))
            problems = self._parse_problems("".join(each.stderr for each in results))
        return [each for each in problems if each != _PARSED]

    def start_daemons(self, restrictions: Sequence[str]) -> list[str]:
        """Start the daemons that handle mail in a private instance, which only root can do.

        They open their lookup tables and parse the remaining values. The instance has its own empty
        queue, and listens only on Unix sockets. It also evaluates each keyword in `restrictions`,
        because smtpd(8) notices an unknown one only when a client reaches it. This changes the
        copy, so it must be the last check.
        """
        master = Path(self._read_parameter("daemon_directory"), "master")
        sockets = self._isolate(restrictions)
        deadline = time.monotonic() + DEADLINE_S
        # With -e, the instance ends by itself if the installer is killed.
        command = [str(master), "-c", str(self._directory), "-e", str(int(2 * DEADLINE_S))]
        null = subprocess.DEVNULL
        with subprocess.Popen(command, env={}, stdin=null, stdout=null, stderr=null) as process:
            try:
                silent = [
                    each.name
                    for each in sockets
                    if not self._wait_for_greeting(each, process, deadline)
                ]
                if process.poll() is None:
                    self._wait_for_log(deadline)
                is_smtpd_silent = any(each.startswith("smtpd-") for each in silent)
                return self._read_log() + ([NO_GREETING] if is_smtpd_silent else [])
            finally:
                process.terminate()  # master(8) passes the signal on to its daemons.

    def _isolate(self, restrictions: Sequence[str]) -> list[Path]:
        """Turn the copy into a private instance, and return the sockets of the daemons to start."""
        queue, data = self._root / "queue", self._root / "data"
        owner = self._read_parameter("mail_owner")
        self._root.chmod(0o711)
        queue.mkdir()
        queue.chmod(0o755)
        for path in (data, *(queue / each for each in ("pid", "private", "public", "incoming"))):
            path.mkdir(0o700)
            shutil.chown(path, owner)
        services = self._list_services()
        words = {word for each in restrictions for word in re.split(r"[\s,]+", each)}
        for word in sorted(filter(_RESTRICTION.fullmatch, words)):
            services.append((word, "smtpd", {"smtpd_client_restrictions": word}))
        lines, sockets = ["postlog unix-dgram n - n - 1 postlogd"], []
        for number, (name, daemon, overrides) in enumerate(services):
            if daemon not in (*_GREETING_DAEMONS, *_HELPER_DAEMONS):
                continue
            options = overrides | _ISOLATION
            if overrides.get("smtpd_client_restrictions") == name:
                options["smtpd_delay_reject"] = "no"
            service = f"smtpd-{number}" if daemon == "smtpd" else name
            private = "n" if daemon == "cleanup" else "y"
            unprivileged = "n" if daemon == "local" else "y"
            limit = {"cleanup": 0, "tlsmgr": 1, "anvil": 1}.get(daemon, "-")
            if daemon == "proxymap" and name != "proxymap":
                limit = 1
            arguments = " ".join(_format_overrides(options, "{{ {} = {} }}"))
            lines.append(
                f"{service} unix {private} {unprivileged} n - {limit} {daemon} {arguments}"
            )
            if daemon in _GREETING_DAEMONS:
                sockets.append(queue / ("private" if private == "y" else "public") / service)
        (self._directory / "master.cf").write_text("\n".join([*lines, ""]), "utf-8")
        locations = {
            "queue_directory": queue,
            "data_directory": data,
            "maillog_file": self._log,
            "maillog_file_prefixes": self._root,
            "postlog_service_name": "postlog",
            "master_service_disable": "",
        }
        self._run_postconf("-e", *(f"{name}={value}" for name, value in locations.items()))
        self._backdate()
        return sockets

    def _wait_for_greeting(
        self, path: Path, master: subprocess.Popen[bytes], deadline: float
    ) -> bool:
        logged = len(self._read_log_text())
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(_POLL_S)
            is_connected = False
            while master.poll() is None and time.monotonic() < deadline:
                is_connected = is_connected or not connection.connect_ex(str(path))
                if not is_connected:
                    time.sleep(_POLL_S)
                    continue
                with suppress(TimeoutError, ConnectionError):
                    if connection.recv(1):
                        return True
                    time.sleep(_POLL_S)
                if re.search("(fatal|panic): ", self._read_log_text()[logged:]):
                    break
        return False

    def _wait_for_log(self, deadline: float) -> None:
        """Wait until postlogd(8) has written the messages that the daemons have sent to it."""
        marker = "the check is complete"
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as connection:
            connection.settimeout(DEADLINE_S)
            connection.sendto(marker.encode(), str(self._root / "queue/public/postlog"))
        while marker not in self._read_log_text() and time.monotonic() < deadline:
            time.sleep(_POLL_S)

    def _read_log(self) -> list[str]:
        return self._parse_problems(self._read_log_text())

    def _parse_problems(self, output: str) -> list[str]:
        problems = []
        for line in output.replace(f"{self._directory}/", "").splitlines():
            *severities, text = re.split(r"\b(fatal|panic|error|warning): ", line)
            if severities and (
                severities[-1] != "warning" or any(each in text for each in _SERIOUS_WARNINGS)
            ):
                problems.append(text.strip())
        return list(dict.fromkeys(problems))

    def _read_log_text(self) -> str:
        return self._log.read_text("utf-8", "replace") if self._log.exists() else ""

    def _list_services(self) -> list[tuple[str, str, dict[str, str]]]:
        """Return the name, the daemon and the overrides of each service in master.cf."""
        overrides: dict[str, dict[str, str]] = {}
        for line in self._run_postconf("-P").stdout.splitlines():
            key, _, value = line.partition("=")
            service, _, name = key.strip().rpartition("/")
            overrides.setdefault(service, {})[name] = value.strip()
        entries = (line.split() for line in self._run_postconf("-M").stdout.splitlines())
        return [(each[0], each[7], overrides.get("/".join(each[:2]), {})) for each in entries]

    def _read_parameter(self, name: str) -> str:
        return self._run_postconf("-hx", name).stdout.strip()

    def _run_postconf(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        self._backdate()
        return _run(["postconf", "-c", str(self._directory), *arguments], {})

    def _backdate(self) -> None:
        """Avoid the pause that Postfix makes while a file is less than a second old."""
        for name in _FILES:
            os.utime(self._directory / name, (0, 0))


def _run(
    command: Sequence[str], environment: Mapping[str, str]
) -> subprocess.CompletedProcess[str]:
    try:
        return subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            encoding="utf-8",
            errors="replace",
            env={"PATH": _PATH, **environment},
            timeout=DEADLINE_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise InstallError(f"{command[0]} did not finish within {DEADLINE_S:g} s") from None


def _format_overrides(overrides: Mapping[str, str], template: str) -> list[str]:
    return [word for pair in overrides.items() for word in ("-o", template.format(*pair))]
