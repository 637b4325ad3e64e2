"""The old and the new mail server, each with its own address and the standard ports."""

import asyncio
import os
import re
import shlex
import shutil
import subprocess
import sys
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from pathlib import Path

from tests.compat.postfix.conftest import DOCUMENTED_PORTS, read_documented_settings
from tests.compat.staged_migration import manual

from mailraft.cluster.local import ports
from mailraft.cluster.local.child import ChildProcess
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.cluster.process import settings
from postfix_instance import Postfix, run_postfix
from private_network import add_addresses

DOMAIN = "example.org"
OLD_HOST = "old.example.org"
NEW_HOST = "mail.example.org"
ADDRESSES = {OLD_HOST: "192.0.2.10", NEW_HOST: "192.0.2.20"}
PASSWORD = "moving-day"  # noqa: S105
_DOVECOT = """\
base_dir = /run/dovecot
state_dir = {root}/state
log_path = {root}/dovecot.log
listen = {address}
first_valid_uid = 1
mail_fsync = never
postmaster_address = postmaster@example.org
namespace inbox {{
  inbox = yes
  separator = /
}}
service lmtp {{
  unix_listener lmtp {{
    mode = 0666
  }}
}}
"""
_FIRST_SETTINGS = {
    "2.3": "ssl_cert = <{root}/cert.pem\nssl_key = <{root}/key.pem\n",
    "2.4": """\
dovecot_config_version = 2.4.0
dovecot_storage_version = 2.4.0
ssl_server_cert_file = {root}/cert.pem
ssl_server_key_file = {root}/key.pem
""",
}
_PLAIN_DOVECOT_2_3 = """\
protocols = imap
mail_location = maildir:~/Maildir
passdb {
  driver = passwd-file
  args = /etc/dovecot/users
}
userdb {
  driver = passwd-file
  args = /etc/dovecot/users
  default_fields = uid=mail gid=mail home=/var/vmail/%d/%n
}
"""
_PLAIN_DOVECOT_2_4 = """\
protocols = imap
mail_driver = maildir
mail_path = ~/Maildir
mail_home = /var/vmail/%{user | domain}/%{user | username}
passdb passwd-file {
  passwd_file_path = /etc/dovecot/users
}
userdb passwd-file {
  passwd_file_path = /etc/dovecot/users
  fields {
    uid = mail
    gid = mail
  }
}
"""
_LOCAL_PATH = re.compile(r"/(etc/(dovecot|postfix|ssl)|opt/postfix|var/v?mail|run/dovecot)")


@dataclass
class OldServer:
    """The configuration of the old server before the migration, with the paths of a real host."""

    dovecot: str
    postfix: dict[str, str]
    files: dict[str, str]
    submission: dict[str, str] = field(default_factory=dict)
    setup_commands: tuple[str, ...] = ()
    version: str = "2.3"


def describe_plain_server(users: list[str], aliases: str, version: str = "2.3") -> OldServer:
    """Return a server that has its users and aliases in text files."""
    postfix = {
        "virtual_mailbox_domains": DOMAIN,
        "virtual_mailbox_maps": "texthash:/etc/postfix/mailboxes",
        "virtual_alias_maps": "texthash:/etc/postfix/virtual",
        "virtual_transport": "lmtp:unix:/run/dovecot/lmtp",
    }
    files = {
        "/etc/dovecot/users": "".join(f"{each}:{{PLAIN}}{PASSWORD}::::::\n" for each in users),
        "/etc/postfix/mailboxes": "".join(f"{each} yes\n" for each in users),
        "/etc/postfix/virtual": aliases,
    }
    dovecot = _PLAIN_DOVECOT_2_4 if version == "2.4" else _PLAIN_DOVECOT_2_3
    return OldServer(dovecot, postfix, files, version=version)


class MailServers:
    """Postfix with Dovecot, and Postfix with mailraft. `root` stands for the root directory.

    With `dovecot_root`, Dovecot runs in that file system, which must also have `root`.
    """

    def __init__(self, root: Path, dovecot_root: Path | None = None) -> None:
        self._chroot = [] if dovecot_root is None else ["chroot", str(dovecot_root)]
        root.chmod(0o755)
        self.root = root
        self.certificate = root / "cert.pem"
        options = LocalOptions(nodes=1, shards=2, insecure=True)
        self._cluster = LocalCluster(root / "cluster", options)

    def localize(self, text: str) -> str:
        """Replace the paths of the guide with those of this test."""
        return _LOCAL_PATH.sub(rf"{self.root}\g<0>", text)

    def get_path(self, path: str) -> Path:
        """Return the file that stands for a path of the guide."""
        return Path(self.localize(path))

    async def start(self, stack: AsyncExitStack, old: OldServer) -> None:
        """Start all servers, which `stack` stops. Only the old server has users and aliases."""
        add_addresses(*ADDRESSES.values())
        with Path("/etc/hosts").open("a") as hosts:  # noqa: ASYNC230 - the namespace has its own
            hosts.writelines(f"{address} {name}\n" for name, address in ADDRESSES.items())
        self._write_files(old)
        names = ",".join(f"DNS:{each}" for each in ADDRESSES)
        await self.run(
            f"openssl req -x509 -newkey rsa:2048 -nodes -keyout key.pem -out cert.pem "
            f"-subj /CN={NEW_HOST} -addext subjectAltName={names} && chmod 644 cert.pem"
        )
        authorities = self.get_path("/etc/ssl/certs/ca-certificates.crt")
        authorities.parent.mkdir(parents=True)
        shutil.copy(self.certificate, authorities)
        await self._start_old_server(stack, old)
        await self._start_new_server(stack)

    def _write_files(self, old: OldServer) -> None:
        template = _FIRST_SETTINGS[old.version] + _DOVECOT
        isolation = template.format(root=self.root, address=ADDRESSES[OLD_HOST])
        added = manual.read_dovecot_settings(old.version)
        files = {
            "/etc/dovecot/dovecot.conf": isolation + old.dovecot + added,
            "/etc/dovecot/moved-users": "",
            **old.files,
        }
        for name, text in files.items():
            path = self.get_path(name)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(self.localize(text))

    async def _start_old_server(self, stack: AsyncExitStack, old: OldServer) -> None:
        await self.run("install -d -o mail -g mail /var/vmail")
        for line in old.setup_commands:
            await self.run(line)
        await self.run("chmod -R a+rX .")
        command = ["dovecot", "-F", "-c", self.get_path("/etc/dovecot/dovecot.conf")]
        dovecot = await asyncio.create_subprocess_exec(*self._chroot, *command)
        stack.push_async_callback(dovecot.wait)
        stack.callback(dovecot.terminate)
        await _wait_for_port(OLD_HOST, 993)
        main = {
            "myhostname": OLD_HOST,
            "mydestination": "",
            "recipient_delimiter": "+",
            **{name: self.localize(value) for name, value in old.postfix.items()},
        }
        self.old = await stack.enter_async_context(run_postfix(main, old.submission))
        await self._listen(self.old, OLD_HOST)

    async def _start_new_server(self, stack: AsyncExitStack) -> None:
        await stack.enter_async_context(self._cluster)
        await self._cluster.wait_ready(300)
        self.client = await stack.enter_async_context(self._cluster.client(deadline_s=60))
        self._server = ",".join(map(self._cluster.address_of, self._cluster.nodes))
        listeners = {name: f"{ports.LOOPBACK}:{port}" for name, port in DOCUMENTED_PORTS.items()}
        values = {
            "server": self._server,
            "insecure": True,
            "name": NEW_HOST,
            "domains": [DOMAIN],
            "imap_address": f"{ADDRESSES[NEW_HOST]}:143",
            "pop3_address": f"{ADDRESSES[NEW_HOST]}:110",
            "managesieve_address": f"{ADDRESSES[NEW_HOST]}:4190",
            "imaps_address": f"{ADDRESSES[NEW_HOST]}:993",
            "tls_certificate": str(self.certificate),
            "tls_key": str(self.root / "key.pem"),
            "smtp_relay": f"{ports.LOOPBACK}:25",
            **{f"{name}_address": address for name, address in listeners.items()},
        }
        path = self.root / "gateway.toml"
        settings.dump(path, values)
        gateway = ChildProcess(
            "gateway", ("gateway", "--config", str(path)), self.root / "gateway.log"
        )
        stack.push_async_callback(gateway.wait_stopped, 10)
        stack.callback(gateway.terminate)
        gateway.start()
        async with asyncio.timeout(300):
            while not all(map(ports.accepts, DOCUMENTED_PORTS.values())):
                gateway.check_running()
                await asyncio.sleep(0.1)
        main, submission = read_documented_settings(listeners)
        main |= manual.read_postfix_parameters()
        self.new = await stack.enter_async_context(run_postfix(main, submission))
        await self._listen(self.new, NEW_HOST, ports.LOOPBACK)

    async def _listen(self, postfix: Postfix, *hosts: str) -> None:
        for host in hosts:
            service = f"{ADDRESSES.get(host, host)}:25"
            await self.run(f"postconf -M '{service}/inet={service} inet n - n - - smtpd'", postfix)
        await self.run("postfix reload", postfix)
        await _wait_for_port(hosts[0], 25)

    async def spawn(self, line: str, postfix: Postfix | None = None) -> asyncio.subprocess.Process:
        """Start a command line of the guide. The commands of Postfix act on `postfix`."""
        line = self.localize(line)
        if line.startswith("mailraft "):
            program = shlex.quote(str(Path(sys.executable).with_name("mailraft")))
            arguments = line.removeprefix("mailraft ")
            line = f"exec {program} {arguments} --server {self._server} --insecure"
        elif line.startswith("doveadm "):
            config = self.get_path("/etc/dovecot/dovecot.conf")
            # The exit status is 68 if the user has no session.
            line = f"doveadm -c {config} {line.removeprefix('doveadm ')} || [ $? = 68 ]"
            line = " ".join([*self._chroot, line])
        environment = dict(os.environ, SSL_CERT_FILE=str(self.certificate))
        if postfix is not None:
            environment["MAIL_CONFIG"] = str(postfix.directory / "etc")
        return await asyncio.create_subprocess_shell(
            line, cwd=self.root, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        )

    async def run(self, line: str, postfix: Postfix | None = None, *, status: int = 0) -> str:
        """Run a command line of the guide, check its exit status, and return its output."""
        process = await self.spawn(line, postfix)
        output = (await process.communicate())[0].decode()
        assert process.returncode == status, f"{line}\n{output}"
        return output

    def save_logs(self, directory: Path) -> None:
        """Copy the logs of the mail servers to a directory that outlasts them."""
        (directory / "old-postfix.log").write_text(self.old.read_log())
        (directory / "new-postfix.log").write_text(self.new.read_log())
        for each in self.root.glob("*.log"):
            shutil.copy(each, directory)

    async def wait_for_empty_queues(self) -> None:
        """Wait until both instances of Postfix have delivered all mail."""
        async with asyncio.timeout(180):
            while self.old.count_queued() or self.new.count_queued():  # noqa: ASYNC110
                await asyncio.sleep(0.2)


async def _wait_for_port(host: str, port: int) -> None:
    async with asyncio.timeout(120):
        while True:
            try:
                _, writer = await asyncio.open_connection(host, port)
            except OSError:
                await asyncio.sleep(0.1)
            else:
                writer.close()
                return
