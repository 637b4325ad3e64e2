"""The installer's access to the files, programs and clock of a host. Tests replace the programs."""

from __future__ import annotations

import errno
import grp
import http.client
import ipaddress
import os
import pwd
import shutil
import socket
import ssl
import subprocess
import time
import urllib.parse
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from . import postfix_check, submissions
from .errors import InstallError

COMMAND_DEADLINE_S = 900.0
HTTP_DEADLINE_S = 5.0
SMTP_DEADLINE_S = 15.0  # postscreen(8) may delay its greeting by several seconds.
# The caller's environment is not passed on, because its MAILRAFT_* and PIP_* variables would apply
# to the checks but not to the services.
_ENVIRONMENT = {
    "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    "LANG": "C.UTF-8",
    "DEBIAN_FRONTEND": "noninteractive",
}
_INHERITED = ("http_proxy", "https_proxy", "no_proxy", "TMPDIR")


class Host:
    """A host whose file system begins at `root`. Methods take absolute paths on that host."""

    def __init__(self, root: Path = Path("/")) -> None:
        self._root = root

    def path(self, path: str) -> Path:
        return self._root / path.lstrip("/")

    def read(self, path: str) -> bytes | None:
        """Return the content of a file, or None if it does not exist."""
        try:
            return self.path(path).read_bytes()
        except FileNotFoundError:
            return None

    def write(
        self, path: str, content: bytes, mode: int, owner: str = "root", group: str = "root"
    ) -> None:
        """Replace a file atomically and durably. A link to a regular file is followed."""
        target = self.path(path)
        if target.is_file():  # A masked unit is a link to /dev/null, which must not be replaced.
            target = target.resolve()
        make_directory(target.parent)
        temporary = target.with_name(f".{target.name}.mailraft-tmp")
        temporary.unlink(missing_ok=True)
        with os.fdopen(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as f:
            f.write(content)
            self.set_permissions(temporary, mode, owner, group)
            f.flush()
            os.fsync(f.fileno())
        temporary.replace(target)
        sync_directory(target.parent)

    def link(self, path: str, target: str) -> None:
        """Create or replace a symbolic link atomically."""
        link = self.path(path)
        make_directory(link.parent)
        temporary = link.with_name(f".{link.name}.mailraft-tmp")
        temporary.unlink(missing_ok=True)
        temporary.symlink_to(target)
        temporary.replace(link)
        sync_directory(link.parent)

    def set_permissions(self, path: Path, mode: int, owner: str, group: str) -> None:
        shutil.chown(path, owner, group)
        path.chmod(mode)

    def try_run(
        self,
        *command: str,
        stdin: str = "",
        user: str | None = None,
        environment: Mapping[str, str] | None = None,
        deadline_s: float = COMMAND_DEADLINE_S,
    ) -> subprocess.CompletedProcess[str]:
        """Run a program and capture its output. The exit status is 127 if it is not installed."""
        inherited = {name: os.environ[name] for name in _INHERITED if name in os.environ}
        try:
            return subprocess.run(
                command,
                input=stdin,
                capture_output=True,
                encoding="utf-8",
                errors="surrogateescape",
                cwd="/",
                env={**inherited, **_ENVIRONMENT, **(environment or {})},
                user=user,
                group=user,
                extra_groups=user and os.getgrouplist(user, grp.getgrnam(user).gr_gid),
                timeout=deadline_s,
                check=False,
            )
        except FileNotFoundError:
            return subprocess.CompletedProcess(command, 127, "", f"{command[0]} is not installed")
        except subprocess.TimeoutExpired:
            raise InstallError(f"{command[0]} did not finish within {deadline_s:g} s") from None

    def run(self, *command: str, stdin: str = "") -> str:
        """Run a program and return its output. Raises InstallError if it fails."""
        result = self.try_run(*command, stdin=stdin)
        if result.returncode:
            output = (result.stdout + result.stderr).strip().splitlines()[-15:]
            raise InstallError("\n".join([f"`{' '.join(command)[:200]}` failed:", *output]))
        return result.stdout

    def has_user(self, name: str) -> bool:
        return any(each.pw_name == name for each in pwd.getpwall())

    def has_address(self, address: str) -> bool:
        """Return whether a process on this host can listen on an IP address or host name."""
        try:
            family, kind, _, _, local = socket.getaddrinfo(address.strip("[]"), 0)[0]
            with socket.socket(family, kind) as probe:
                probe.bind(local)
        except OSError:
            return False
        return True

    def find_loopback_mapping(self, name: str) -> str:
        """Return the loopback address of a host name that has no other address here, or "".

        Debian maps a host's own name to 127.0.1.1. The result is also "" for an IP address and for
        localhost, with which an operator asks for loopback.
        """
        try:
            addresses = sorted(str(each[4][0]) for each in socket.getaddrinfo(name, 0))
        except OSError:
            return ""
        if name in ("localhost", *addresses):
            return ""
        is_loopback = all(ipaddress.ip_address(each).is_loopback for each in addresses)
        return addresses[0] if is_loopback else ""

    def is_port_in_use(self, address: str) -> bool:
        """Return whether another program keeps a server from listening on HOST:PORT."""
        name, _, port = address.rpartition(":")
        # A server on [::] also listens on IPv4, which is all that some hosts have.
        for each in ("::", "") if name == "[::]" else (name.strip("[]"),):
            try:
                with socket.socket(socket.AF_INET6 if ":" in each else socket.AF_INET) as probe:
                    probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                    probe.bind((each, int(port)))
            except OSError as error:
                if error.errno == errno.EADDRINUSE:
                    return True
        return False

    def fetch(self, url: str) -> str | None:
        """Return the body of an HTTP response with any status, or None if there is no response."""
        parts = urllib.parse.urlsplit(url)
        connection = http.client.HTTPConnection(parts.netloc, timeout=HTTP_DEADLINE_S)
        try:
            connection.request("GET", f"{parts.path}?{parts.query}")
            return connection.getresponse().read().decode(errors="replace")
        except OSError, http.client.HTTPException:
            return None
        finally:
            connection.close()

    def read_greeting(self, address: str, port: int) -> str:
        """Return the last line of an SMTP server's greeting, or "" if it sends none."""
        with (
            suppress(OSError),
            socket.create_connection((address, port), SMTP_DEADLINE_S) as plain,
            _start_tls(plain) if port == submissions.PORT else plain as connection,
            connection.makefile("rb") as lines,
        ):
            greeting = next((each for each in lines if each[3:4] != b"-"), b"")
            with suppress(OSError):
                connection.sendall(b"QUIT\r\n")
            return greeting.decode(errors="replace")
        return ""

    def check_postfix(
        self, commands: Mapping[str, Sequence[str]], restrictions: Sequence[str]
    ) -> list[str]:
        """Return what Postfix would complain about after postconf commands, without a change."""
        return postfix_check.find_problems(self.path("/etc/postfix"), commands, restrictions)

    def now(self) -> float:
        """Return the wall-clock time, which the hosts of a cluster share."""
        return time.time()

    def sleep(self, seconds: float) -> None:
        time.sleep(seconds)


def _start_tls(connection: socket.socket) -> ssl.SSLSocket:
    # Nothing secret is sent, and the certificate does not cover the host's local addresses.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context.wrap_socket(connection)


def make_directory(path: Path, mode: int = 0o777) -> None:
    """Create a directory durably unless it exists. Missing parents get the default mode."""
    if not path.is_dir():
        make_directory(path.parent)
        path.mkdir(mode, exist_ok=True)
        sync_directory(path.parent)


def sync_directory(directory: Path) -> None:
    """Flush a directory to disk, so that changes to its entries survive a power failure."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
