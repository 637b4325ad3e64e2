"""Boots the files of a container as a virtual machine, with Debian's kernel, disks and a TPM.

QEMU emulates the processor, so no hardware virtualization is needed. Emulation is about ten times
slower, which is why a host is installed as a container first. The virtual machine then takes the
container's place in the private network.
"""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from debian_hosts import CACHED_PACKAGES, COMMAND_DEADLINE_S, DEBIAN_13, Machine, wait_until
from derived_roots import INSTALL, derive_root

PROGRAMS = ("qemu-system-x86_64", "swtpm", "mkfs.ext4", "ssh")
DATA_DISK = "/dev/vdb"
DEADLINE_S = 1800  # With a sixth of a core, a boot alone takes five minutes.
_KERNEL_OPTIONS = (
    *("root=/dev/vda", "console=ttyS0", "net.ifnames=0", "mitigations=off"),
    # On a busy machine, sshd and Postfix need more than systemd's 90 s to start.
    f"systemd.default_timeout_start_sec={DEADLINE_S}",
)


def find_missing_program() -> str:
    """Return the name of a program that the virtual machine lacks, or "" if there is none."""
    return next((each for each in PROGRAMS if shutil.which(each) is None), "")


def build_bootable_root() -> Path:
    """Return a root of Debian 13 that has a kernel, and the packages for LUKS in its cache."""
    commands = (
        f"{INSTALL} initramfs-tools e2fsprogs",
        # An emulated processor needs minutes to unpack an initramfs with all drivers.
        "echo MODULES=list > /etc/initramfs-tools/conf.d/modules",
        "printf '%s\\n' virtio_pci virtio_blk ext4 crc32c >> /etc/initramfs-tools/modules",
        f"{INSTALL} linux-image-amd64",
        "echo update_initramfs=no > /etc/initramfs-tools/update-initramfs.conf",
        "apt-get clean",
        "apt-get install --yes --download-only cryptsetup systemd-cryptsetup tpm2-tools "
        + " ".join(CACHED_PACKAGES),
    )
    return derive_root(DEBIAN_13, "bootable", commands)


def _run(*command: str | Path) -> None:
    subprocess.run(command, check=True, timeout=COMMAND_DEADLINE_S)


class VirtualMachine:
    """A host that can lose its power or its TPM. It runs scripts as a container does."""

    def __init__(self, container: Machine, address: str, client: Machine) -> None:
        self.name = container.name
        self._directory = container.root.parent
        self.system_disk = self._directory / "system.img"
        self.data_disk = self._directory / "data.img"
        self.console_log = self._directory / "serial.log"
        self._container = container
        self._address = address
        self._client = client
        self._processes = ExitStack()
        self._qemu: subprocess.Popen[bytes] | None = None

    def take_over(self) -> None:
        """Shut the container down, copy its files to a disk, and take its network connection."""
        container = self._container
        network = f"[Match]\nName=eth0\n[Network]\nAddress={self._address}/24\n"
        container.write("/etc/systemd/network/eth0.network", network)
        container.write("/etc/fstab", "/dev/vda / ext4 defaults 0 1\n")
        container.run("systemctl enable systemd-networkd; systemctl stop 'mailraft-*' postfix")
        container.kill()
        _run("mkfs.ext4", "-q", "-d", container.root, self.system_disk, "5G")
        self.data_disk.touch()
        os.truncate(self.data_disk, 2 << 30)

        ip = ("ip", "-n", container.namespace)
        _run(*ip, "address", "flush", "dev", "eth0")
        _run(*ip, "tuntap", "add", "tap0", "mode", "tap")
        _run(*ip, "link", "add", "bridge0", "up", "type", "bridge")
        for interface in ("eth0", "tap0"):
            _run(*ip, "link", "set", interface, "master", "bridge0", "up")

    def boot(self, *, has_tpm: bool = True) -> None:
        """Switch the machine on, and wait until it accepts SSH logins."""
        root = self._container.root
        command = [
            *("ip", "netns", "exec", self._container.namespace),
            *("qemu-system-x86_64", "-nodefaults", "-display", "none", "-no-reboot"),
            # This is the oldest model with x86-64-v2, and the memory is the guide's minimum.
            *("-accel", "tcg", "-cpu", "Nehalem", "-m", "2G"),
            *("-kernel", root / "vmlinuz", "-initrd", root / "initrd.img"),
            *("-append", " ".join(_KERNEL_OPTIONS)),
            *("-chardev", f"file,id=console,append=on,path={self.console_log}"),
            *("-serial", "chardev:console", "-device", "virtio-rng-pci"),
            *("-drive", f"file={self.system_disk},format=raw,if=virtio"),
            *("-drive", f"file={self.data_disk},format=raw,if=virtio"),
            *("-netdev", "tap,id=network,ifname=tap0,script=no,downscript=no"),
            *("-device", "virtio-net-pci,netdev=network,romfile="),
        ]
        if has_tpm:
            command += ["-chardev", f"socket,id=tpm,path={self._start_tpm()}"]
            command += ["-tpmdev", "emulator,id=tpm,chardev=tpm", "-device", "tpm-tis,tpmdev=tpm"]
        self._qemu = self._start(*command)
        wait_until(self._accepts_logins, f"{self.name} to boot; see {self.console_log}", DEADLINE_S)

    def _start(self, *command: str | Path) -> subprocess.Popen[bytes]:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, cwd=self._directory)
        self._processes.enter_context(process)
        self._processes.callback(process.kill)
        return process

    def _start_tpm(self) -> str:
        """Start the TPM, and return its socket. An absolute path could be too long for one."""
        name = "tpm.sock"
        socket = self._directory / name
        socket.unlink(missing_ok=True)
        state = f"dir={self._directory}"
        self._start(
            "swtpm", "socket", "--tpm2", "--tpmstate", state, "--ctrl", f"type=unixio,path={name}"
        )
        wait_until(socket.exists, "the TPM")
        return name

    def _accepts_logins(self) -> bool:
        assert self._qemu is not None
        assert self._qemu.poll() is None, f"QEMU has exited; see {self.console_log}"
        return self.try_run("true").returncode == 0

    def wait_for_shutdown(self) -> None:
        """Wait for the end of a shutdown or a reboot. The machine then stays off."""
        assert self._qemu is not None
        self._qemu.wait(DEADLINE_S)
        self.kill()

    def kill(self) -> None:
        """Cut the power. What the kernel has not yet written to a disk is lost."""
        self._processes.close()

    def _build_login(self, script: str, *options: str) -> list[str]:
        key = self._client.root / "root/.ssh/id_rsa"
        settings = {
            "BatchMode": "yes",
            "ConnectTimeout": "60",
            "LogLevel": "ERROR",
            "StrictHostKeyChecking": "accept-new",
            "UserKnownHostsFile": self._directory / "known_hosts",
        }
        return [
            *("ip", "netns", "exec", self._client.namespace, "ssh", "-F", "none", "-i", str(key)),
            *(f"-o{name}={value}" for name, value in settings.items()),
            *options,
            f"root@{self._address}",
            shlex.join(("bash", "-e", "-o", "pipefail", "-c", script)),
        ]

    def try_run(self, script: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Run a shell script as root. Its standard error is merged into `stdout`."""
        return subprocess.run(
            self._build_login(script),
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

    def answer_prompt(self, command: str, prompt: str, answer: str) -> None:
        """Run a command in a terminal, and type the answer when it has printed the prompt."""
        transcript = self._directory / "terminal.log"
        login = self._build_login(command, "-tt")
        with transcript.open("wb") as output, ExitStack() as stack:
            process = subprocess.Popen(login, stdin=subprocess.PIPE, stdout=output)
            stack.enter_context(process)
            stack.callback(process.kill)

            def has_asked() -> bool:
                assert process.poll() is None, transcript.read_text()
                return prompt in transcript.read_text()

            wait_until(has_asked, f"the prompt {prompt!r}", DEADLINE_S)
            process.communicate(f"{answer}\n".encode(), DEADLINE_S)
        assert process.returncode == 0, transcript.read_text()


@contextmanager
def convert_container(
    container: Machine, address: str, client: Machine
) -> Iterator[VirtualMachine]:
    """Yield a container as a booted virtual machine. The client has the key for root's login."""
    machine = VirtualMachine(container, address, client)
    try:
        machine.take_over()
        machine.boot()
        yield machine
    finally:
        machine.kill()
        machine.system_disk.unlink(missing_ok=True)
        machine.data_disk.unlink(missing_ok=True)
