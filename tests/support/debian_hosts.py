"""Runs Debian machines under systemd-nspawn, on a private network without a route to any other.

The machines are overlays of a root file system, which has systemd, SSH and curl, but neither
Python nor Postfix. Its caches of APT and conda packages and a directory of wheels replace the
package mirrors. The root file systems are kept in `build`, or in the directory that DEBIAN_ROOTS
names.
"""

from __future__ import annotations

import fcntl
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import psutil

import lock_entries
from mailraft.cluster.setup.host_bundle import STANDARD_EXTRAS

BASE_PACKAGES = "systemd,systemd-sysv,dbus,openssh-server,curl,ca-certificates,iproute2"
CACHED_PACKAGES = (
    *("python3", "python3-systemd", "g++"),
    "python3-venv",  # The bundles of release 1.0.0 use Debian's Python.
    *("postfix", "fail2ban", "nftables", "logrotate"),
)
WHEELS = "/var/cache/wheels"
CONDA_PACKAGES = "/var/cache/conda"
PYTHON = "3.14"
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
BOOT_DEADLINE_S = 180
COMMAND_DEADLINE_S = 3000  # A single script builds the bundles and installs three hosts.
_APT_SETTINGS = """\
// A mirror or snapshot may serve Release files whose validity period has ended.
Acquire::Check-Valid-Until "false";
// The machines cannot download the package lists of the next release again.
APT::Get::List-Cleanup "false";
Acquire::Retries "0";
"""


@dataclass(frozen=True)
class Release:
    """A release of Debian."""

    number: int
    codename: str


DEBIAN_12 = Release(12, "bookworm")
DEBIAN_13 = Release(13, "trixie")


def find_missing_requirement() -> str:
    """Return why the machines cannot run here, or "" if they can."""
    for program in ("debootstrap", "systemd-nspawn", "ip", "nsenter", "ssh-keygen", "openssl"):
        if shutil.which(program) is None:
            return f"{program} is not installed"
    return "" if os.geteuid() == 0 else "only root can create containers"


def _run(*command: str | Path) -> None:
    subprocess.run(command, check=True, timeout=COMMAND_DEADLINE_S, stdout=subprocess.DEVNULL)


def wait_until(condition: Callable[[], object], what: str, deadline_s: float = 180) -> None:
    """Poll a condition until it holds, or fail with `what` after the deadline."""
    deadline = time.monotonic() + deadline_s
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(1)


def build_root(release: Release) -> Path:
    """Return the root file system of a release, which is built or updated first if necessary.

    Other checkouts may share it, so change only an overlay or a copy.
    """
    cache = Path(os.environ.get("DEBIAN_ROOTS") or lock_entries.ROOT / "build").resolve()
    cache.mkdir(parents=True, exist_ok=True)
    root = cache / f"debian-{release.number}"
    with root.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (root / "etc/pip.conf").exists():
            shutil.rmtree(root, ignore_errors=True)
            packages = f"--include={BASE_PACKAGES}"
            _run("debootstrap", "--variant=minbase", packages, release.codename, root)
            _prepare_offline_use(root, release)
        download_wheels(root / WHEELS.lstrip("/"), STANDARD_EXTRAS)
    return root


def copy_root(root: Path, target: Path | str) -> None:
    """Copy a shared root file system into a directory, while no other suite adds to it."""
    with root.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        _run("cp", "--archive", f"{root}/.", target)


def create_python(prefix: Path, *options: str, cache: Path | None = None) -> None:
    """Run micromamba for conda-forge's Python, optionally with another cache of packages."""
    variables = [f"CONDA_PKGS_DIRS={cache}"] if cache else []
    create = ("micromamba", "create", "--quiet", "--yes", "--prefix", prefix, *options)
    channel = ("--override-channels", "--channel", "conda-forge")
    _run("env", *variables, *create, *channel, f"python={PYTHON}")


def provide_micromamba(root: Path) -> None:
    """Add micromamba to a root file system, with the packages that it needs for Python."""
    settings = root / "root/.condarc"
    with root.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if settings.exists():
            return
        cache = root / CONDA_PACKAGES.lstrip("/")
        with tempfile.TemporaryDirectory() as unused:
            create_python(Path(unused, "python"), "--download-only", cache=cache)
        shutil.copy(str(shutil.which("micromamba")), root / "usr/local/bin")
        settings.write_text(f"offline: true\npkgs_dirs: [{CONDA_PACKAGES}]\n")


def _prepare_offline_use(root: Path, release: Release) -> None:
    (root / "etc/apt/apt.conf.d/90trial").write_text(_APT_SETTINGS)
    _run("chroot", root, "apt-get", "update")
    _run("chroot", root, "apt-get", "install", "--yes", "--download-only", *CACHED_PACKAGES)
    if release == DEBIAN_12:
        _download_upgrade(root, DEBIAN_12, DEBIAN_13)
    for name in ("resolv.conf", "machine-id"):
        (root / "etc" / name).write_text("")
    (root / "etc/pip.conf").write_text(f"[global]\nno-index = true\nfind-links = {WHEELS}\n")


def _download_upgrade(root: Path, old: Release, new: Release) -> None:
    """Cache the package lists of the next release, and its version of each cached package."""
    sources = root / "etc/apt/sources.list"
    original = sources.read_text()
    cached = {each.name.split("_")[0] for each in root.glob("var/cache/apt/archives/*.deb")}
    sources.write_text(original.replace(old.codename, new.codename))
    _run("chroot", root, "apt-get", "update")
    index = subprocess.check_output(["chroot", root, "apt-cache", "dumpavail"], text=True)
    names = sorted(cached.intersection(re.findall(r"(?m)^Package: (.+)", index)))
    _run("chroot", root, "apt-get", "full-upgrade", "--yes", "--download-only", *names)
    sources.write_text(original)


def download_wheels(
    wheels: Path, extras: Iterable[str], python: str = PYTHON, checkout: Path = lock_entries.ROOT
) -> None:
    """Fill a directory with the locked packages of these extras, unless it already has them."""
    lock = (checkout / lock_entries.LOCK.name).read_text()
    pyproject = (checkout / lock_entries.PYPROJECT.name).read_text()
    names = lock_entries.find_required(lock, pyproject, sorted(extras))
    entries = lock_entries.select_entries(lock, [*names, "setuptools", "wheel"])
    downloaded = wheels / "downloaded.txt"
    if downloaded.exists() and downloaded.read_text() == entries:
        return
    wheels.mkdir(parents=True, exist_ok=True)
    wanted = wheels / "wanted.txt"
    wanted.write_text(entries)
    pip = (sys.executable, "-m", "pip", "download", "--no-deps", "--dest", wheels)
    _run(*pip, "--python-version", python, "--requirement", wanted)
    wanted.rename(downloaded)


class Machine:
    """A container with its own file system, network namespace and systemd."""

    def __init__(self, name: str, namespace: str, root: Path) -> None:
        self.name, self.root = name, root
        self.namespace = namespace
        self._nspawn: subprocess.Popen[bytes] | None = None
        self._init = 0

    def write(self, path: str, content: str | bytes, mode: int = 0o644) -> None:
        """Create a file on the machine."""
        target = self.root / path.lstrip("/")
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_bytes(content.encode() if isinstance(content, str) else content)
        target.chmod(mode)

    def boot(self) -> None:
        """Start the machine and wait until systemd has started its services."""
        # With --keep-unit, each container needs a control group of its own.
        enter = "".join(
            f"mkdir -p {each} && echo $$ > {each}/cgroup.procs && " for each in self._cgroups()
        )
        nspawn = shlex.join(
            (
                *("systemd-nspawn", "--boot", "--keep-unit", "--register=no", "--console=pipe"),
                *(f"--directory={self.root}", f"--machine={self.namespace}"),
                *(f"--hostname={self.name}", "--resolv-conf=off", "--link-journal=no"),
                f"--network-namespace-path=/run/netns/{self.namespace}",
                "--capability=CAP_NET_ADMIN",  # fail2ban changes the namespace's packet filter.
            )
        )
        with self.root.with_name("console.log").open("ab") as log:
            self._nspawn = subprocess.Popen(
                ["sh", "-c", f"{enter}exec {nspawn}"],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        wait_until(self._has_booted, f"{self.name} to boot", BOOT_DEADLINE_S)

    def complete_reboot(self) -> None:
        """Start the machine after it has shut down, which systemd-nspawn leaves to its caller."""
        assert self._nspawn is not None
        self._nspawn.wait(BOOT_DEADLINE_S)
        self.kill()
        self.boot()

    def _has_booted(self) -> bool:
        assert self._nspawn is not None
        assert self._nspawn.poll() is None, self.root.with_name("console.log").read_text()
        try:
            children = psutil.Process(self._nspawn.pid).children()
            self._init = next((each.pid for each in children if each.name() == "systemd"), 0)
        except psutil.NoSuchProcess:
            return False
        if not self._init:
            return False
        state = self.try_run("systemctl is-system-running").stdout.strip()
        return state in ("running", "degraded")

    def kill(self) -> None:
        """End all processes of the machine at once, as a crash does."""
        if self._nspawn is None:
            return
        if self._nspawn.poll() is None:
            os.kill(self._init or self._nspawn.pid, signal.SIGKILL)
        self._nspawn.wait(BOOT_DEADLINE_S)
        self._nspawn, self._init = None, 0
        for cgroup in self._cgroups():
            for directory, _, _ in os.walk(cgroup, topdown=False):
                Path(directory).rmdir()

    def _cgroups(self) -> list[Path]:
        """Return the machine's control group in each hierarchy that systemd uses."""
        top = Path("/sys/fs/cgroup")
        hierarchies = [top / "systemd", top / "unified"] if (top / "systemd").is_dir() else [top]
        return [each / self.namespace for each in hierarchies if each.is_dir()]

    def try_run(self, script: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Run a shell script as root. Its standard error is merged into `stdout`."""
        enter = ("nsenter", f"--target={self._init}", "--all", "--root", "--wd")
        return subprocess.run(
            [*enter, "bash", "-e", "-o", "pipefail", "-c", f"cd\n{script}"],
            env={"PATH": PATH, "HOME": "/root", "LANG": "C.UTF-8"},
            input=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=COMMAND_DEADLINE_S,
            check=False,
        )

    def run(self, script: str, stdin: str = "") -> str:
        """Run a shell script as root and return its output. Fail if the script fails."""
        result = self.try_run(script, stdin)
        assert result.returncode == 0, f"{self.name}: {script}\n{result.stdout}"
        return result.stdout


@contextmanager
def create_network(addresses: Mapping[str, str]) -> Iterator[dict[str, str]]:
    """Yield a network namespace for each name. A bridge connects them only with each other."""
    switch = f"mailraft-{os.getpid()}"
    with ExitStack() as stack:
        _run("ip", "netns", "add", switch)
        stack.callback(_run, "ip", "netns", "delete", switch)
        _run("ip", "-n", switch, "link", "add", "bridge0", "up", "type", "bridge")
        namespaces = {}
        for name, address in addresses.items():
            namespace = f"{switch}-{name}"
            _run("ip", "netns", "add", namespace)
            stack.callback(_run, "ip", "netns", "delete", namespace)
            peer = ("type", "veth", "peer", "eth0", "netns", namespace)
            _run("ip", "-n", switch, "link", "add", "name", f"to-{name}", *peer)
            _run("ip", "-n", switch, "link", "set", f"to-{name}", "master", "bridge0", "up")
            _run("ip", "-n", namespace, "address", "add", f"{address}/24", "dev", "eth0")
            for interface in ("eth0", "lo"):
                _run("ip", "-n", namespace, "link", "set", interface, "up")
            namespaces[name] = namespace
        yield namespaces


@contextmanager
def create_machines(
    bases: Mapping[str, Path], directory: Path, addresses: Mapping[str, str]
) -> Iterator[dict[str, Machine]]:
    """Yield a machine for each root in `bases`, connected by a bridge but not yet booted."""
    with ExitStack() as stack:
        namespaces = stack.enter_context(create_network({name: addresses[name] for name in bases}))
        machines = {}
        for name, base in bases.items():
            upper, work, root = (directory / name / each for each in ("upper", "work", "root"))
            for each in (upper, work, root):
                each.mkdir(mode=0o755, parents=True, exist_ok=True)
            layers = f"lowerdir={base},upperdir={upper},workdir={work}"
            _run("mount", "-t", "overlay", "overlay", "-o", layers, root)
            stack.callback(_run, "umount", root)
            machines[name] = Machine(name, namespaces[name], root)
            stack.callback(machines[name].kill)
        yield machines
