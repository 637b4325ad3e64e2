"""Builds the container image with buildah, and runs its files without a container engine.

The base image is made from the root file system of `make hosts` and conda-forge's Python, so no
image registry is needed.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil

import debian_hosts
from lock_entries import ROOT

CONTAINERFILE = ROOT / "deploy/container/Containerfile"
BUILD_DEADLINE_S = 1800
COMMAND_DEADLINE_S = 120
STOP_DEADLINE_S = 60
_ISOLATION = ("--isolation=chroot", "--network=host")
# The official base has no LDAP libraries, which would hide their absence from the Containerfile.
_PREPARE_BASE = """
export DEBIAN_FRONTEND=noninteractive
apt-get update
apt-get purge --yes libldap2 libsasl2-2
apt-get clean
ln -s /usr/local/python/bin/python* /usr/local/bin
"""


@dataclass(frozen=True)
class BuiltImage:
    """The files of an image, and its configuration as in the OCI image specification."""

    root: Path
    config: Mapping[str, Any]


def find_missing_requirement() -> str:
    """Return why the image cannot be built and run here, or "" if it can."""
    for program in ("buildah", "debootstrap", "micromamba", "ip", "nsenter", "unshare"):
        if shutil.which(program) is None:
            return f"{program} is not installed"
    return "" if os.geteuid() == 0 else "only root can create namespaces"


class ImageStore:
    """A private store of images, which has the base image."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def run(self, *arguments: str | Path) -> str:
        """Run buildah, and return its output."""
        paths = (f"--root={self._directory}/storage", f"--runroot={self._directory}/run")
        result = subprocess.run(
            ["buildah", *paths, "--storage-driver=vfs", *arguments],
            capture_output=True,
            text=True,
            timeout=BUILD_DEADLINE_S,
            check=False,
        )
        assert result.returncode == 0, f"{arguments}\n{result.stdout}\n{result.stderr}"
        return result.stdout.strip()

    def build_base(self) -> None:
        """Build the stand-in for the official image of Python."""
        debian = debian_hosts.build_root(debian_hosts.DEBIAN_13)
        base = self.run("from", "scratch")
        base_root = self.run("mount", base)
        debian_hosts.copy_root(debian, base_root)
        shutil.rmtree(base_root + debian_hosts.WHEELS)
        shutil.rmtree(base_root + debian_hosts.CONDA_PACKAGES, ignore_errors=True)
        python = "/usr/local/python"
        debian_hosts.create_python(Path(base_root + python), f"--relocate-prefix={python}")
        self.run("config", f"--env=PATH={debian_hosts.PATH}", base)
        self.run("run", *_ISOLATION, base, "sh", "-ec", _PREPARE_BASE)
        self.run("commit", "--rm", base, "localhost/python")

    def build(self, tag: str, checkout: Path = ROOT) -> None:
        """Build the Containerfile of a checkout."""
        containerfile = checkout / CONTAINERFILE.relative_to(ROOT)
        wheels = checkout / "build/image-wheels"
        [extras] = re.findall(r"install\.sh /opt/mailraft (.+)", containerfile.read_text())
        debian_hosts.download_wheels(wheels, extras.split(), checkout=checkout)
        self.run(
            "build",
            *_ISOLATION,
            "--pull-never",
            "--build-arg=PYTHON_IMAGE=localhost/python",
            f"--volume={wheels}:{debian_hosts.WHEELS}:ro",
            f"--file={containerfile}",
            f"--ignorefile={containerfile}.dockerignore",
            f"--tag={tag}",
            checkout,
        )


@contextmanager
def open_image_store(directory: Path) -> Iterator[ImageStore]:
    """Yield a new store in a directory, and delete its images afterwards."""
    store = ImageStore(directory)
    try:
        store.build_base()
        yield store
    finally:
        shutil.rmtree(directory / "storage", ignore_errors=True)


def build_image(directory: Path) -> BuiltImage:
    """Build the Containerfile, and unpack the result in `directory`."""
    tag = "localhost/mailraft"
    with open_image_store(directory) as store:
        store.build(tag)
        description = json.loads(store.run("inspect", "--type=image", tag))
        unpacked = store.run("mount", store.run("from", "--pull-never", tag))
        root = Path(unpacked).rename(directory / "root")
    return BuiltImage(root, description["OCIv1"]["config"])


@dataclass(frozen=True)
class ImageProcess:
    """The first process of a PID namespace that runs on the files of an image."""

    supervisor: subprocess.Popen[bytes]
    enter_root: Sequence[str]
    log: Path

    def read_log(self) -> str:
        """Return the output so far. Fail if the process has exited."""
        assert self.supervisor.poll() is None, self.log.read_text()
        return self.log.read_text()

    def try_run(self, *command: str) -> subprocess.CompletedProcess[str]:
        """Run another command in the same namespaces, as `docker exec` does."""
        enter = ("nsenter", f"--target={self._find_pid()}", "--mount", "--net", "--pid")
        return subprocess.run(
            [*enter, *self.enter_root, *command],
            capture_output=True,
            text=True,
            timeout=COMMAND_DEADLINE_S,
            check=False,
        )

    def run(self, *command: str) -> str:
        """Run a command that must succeed, and return its output."""
        result = self.try_run(*command)
        assert result.returncode == 0, f"{result.stdout}\n{result.stderr}"
        return result.stdout

    def stop(self) -> int:
        """Send SIGTERM, and return the exit status."""
        os.kill(self._find_pid(), signal.SIGTERM)
        return self.supervisor.wait(STOP_DEADLINE_S)

    def _find_pid(self) -> int:
        self.read_log()
        [child] = psutil.Process(self.supervisor.pid).children()
        return child.pid


@contextmanager
def start_process(
    image: BuiltImage,
    command: Sequence[str],
    *,
    namespace: str,
    mounts: Sequence[str],
    log: Path,
    environment: Mapping[str, str] | None = None,
) -> Iterator[ImageProcess]:
    """Run a command as the image's user. Each mount has the form SOURCE:TARGET[:ro]."""
    config = image.config
    variables = [f"{name}={value}" for name, value in (environment or {}).items()]
    enter_root = [
        *("chroot", f"--userspec={config['User']}", "--groups=", str(image.root)),
        *("env", "-i", f"--chdir={config['WorkingDir']}", *config["Env"], *variables),
    ]
    steps = [
        ["mount", "--bind", "-o", "ro", str(image.root), str(image.root)],
        ["mount", "-t", "proc", "proc", str(image.root / "proc")],
        *(_prepare_mount(image.root, each) for each in ("/dev:/dev:ro", *mounts)),
        ["echo", "mounted"],
        ["exec", *enter_root, *command],
    ]
    script = "\n".join(map(shlex.join, steps))
    # The mounts and all descendants end together with the first process.
    isolate = ("nsenter", f"--net=/run/netns/{namespace}", "unshare", "--mount", "--pid")
    with log.open("wb") as output:
        supervisor = subprocess.Popen(
            [*isolate, "--fork", "sh", "-ec", script],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
        )
    try:
        process = ImageProcess(supervisor, enter_root, log)
        debian_hosts.wait_until(lambda: "mounted\n" in process.read_log(), "the mounts")
        yield process
    finally:
        if supervisor.poll() is None:
            for child in psutil.Process(supervisor.pid).children():
                child.kill()
        supervisor.wait(STOP_DEADLINE_S)


def _prepare_mount(root: Path, mount: str) -> list[str]:
    source, target, *options = mount.split(":")
    mount_point = root / target.lstrip("/")
    if Path(source).is_dir():
        mount_point.mkdir(parents=True, exist_ok=True)
    else:
        mount_point.parent.mkdir(parents=True, exist_ok=True)
        mount_point.touch()
    return ["mount", "-o", ",".join(["bind", *options]), source, str(mount_point)]
