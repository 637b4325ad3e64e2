"""The mail server of `mailraft setup` on loopback addresses, on which runbooks are rehearsed.

Each machine has its own directory and environment, so a command can use only that machine's keys.
"""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from tests.system.runbooks.bundle_host import STORE, BundleHost
from tests.system.setup.test_growth import accepts_mail

import cli_without_build
from mailraft.client import AsyncClient
from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.local import ports
from mailraft.cluster.ops.certs import authority
from mailraft.cluster.setup.membership import list_members
from mailraft.v1 import cluster_pb2
from mailraft.wire.server.access import Role
from runbook import UNTIL_S_MAX, Rehearsal, RunbookStep, parse_steps, run_program
from setup_runs import DOMAIN

TLS_DIRECTORY = f"/etc/letsencrypt/live/mail.{DOMAIN}"
DEFAULT_OPTIONS = (
    f"--host mail1=192.0.2.1 --host mail2=192.0.2.2 --host mail3=192.0.2.3 --backup mail1:{STORE}"
)
_HOST_PATH = re.compile(r"(?<![^=])/(?=etc/|srv/|var/)")


class BundleSite(Rehearsal):
    """A workstation and the hosts mail1 to mail5, of which `create` installs the first three."""

    def __init__(self, directory: Path) -> None:
        self.home, self._public = directory / "workstation", directory / "public"
        self.setup_directory = self.home / "mail"
        self.home.mkdir()
        authority.ensure(self._public, [("mail", Role.NODE)], hosts=[f"mail.{DOMAIN}"])
        port = ports.choose(12)[1]
        self.hosts: dict[str, BundleHost] = {}
        names = {
            "~/": f"{self.home}/",
            ":7400": f":{port}",
            "--domain": f"--set port={port} --domain",
            "mailraft:mailraft": f"{os.getuid()}:{os.getgid()}",
        }
        for number in range(1, 6):
            self.reinstall(number)
            names[f"192.0.2.{number}"] = self.hosts[f"mail{number}"].address
        self.store = self.hosts["mail1"].locate(STORE)
        super().__init__(self.home, {"XDG_CONFIG_HOME": str(self.home / ".config")}, names)

    def reinstall(self, number: int) -> None:
        """Replace a host with one that has only the certificate for mail clients."""
        name = f"mail{number}"
        if name in self.hosts:
            self.hosts[name].kill()
            shutil.rmtree(self.hosts[name].root)
        host = self.hosts[name] = self._create_host(self.home.parent / name, number)
        host.locate(TLS_DIRECTORY).mkdir(parents=True)
        for source, target in (("mail.pem", "fullchain.pem"), ("mail.key", "privkey.pem")):
            shutil.copy(self._public / source, host.locate(TLS_DIRECTORY) / target)

    def _create_host(self, root: Path, number: int) -> BundleHost:
        return BundleHost(root, number)

    async def create(self, options: str = DEFAULT_OPTIONS) -> None:
        """Set up three hosts with two shards, by default with the backup on the first host."""
        await self.execute(
            f"mailraft setup ~/mail --domain {DOMAIN} {options} --shards 2 "
            f"--tls-certificate {TLS_DIRECTORY}/fullchain.pem"
        )
        for name in ("mail3", "mail2", "mail1"):  # The backup needs a complete cluster.
            await self.execute(f"scp ~/mail/bundles/{name}.bundle root@{name}:")
            await self.execute(f"sh {name}.bundle", name)
        await self.execute("until mailraft check health; do sleep 2; done")

    async def execute(self, command: str, host: str = "", expect: int | None = 0) -> str:
        """Run a command in the syntax of a runbook, and return its output."""
        step = RunbookStep(host, command)
        await self.run_step(step, expect)
        return step.output

    async def wait_for_output(self, command: str, text: str) -> None:
        """Repeat a command on the workstation until its output contains the text."""
        async with asyncio.timeout(UNTIL_S_MAX):
            while text not in await self.execute(command, expect=None):  # noqa: ASYNC110
                await asyncio.sleep(1)

    async def wait_for_lmtp(self, host: str) -> None:
        """Wait until the gateway of a host delivers a message to a new account."""
        self.hosts[host].use_real_gateway()
        async with self.client() as client, asyncio.timeout(UNTIL_S_MAX):
            await client.create_account(account := f"lmtp-{os.urandom(4).hex()}")
            while not await asyncio.to_thread(accepts_mail, self.hosts[host], account):  # noqa: ASYNC110
                await asyncio.sleep(0.5)

    @asynccontextmanager
    async def prepare_backup_host(self) -> AsyncIterator[None]:
        """Follow docs/restore.md, which gives the host a certificate and deletes it afterwards."""
        *preparation, on_host, on_workstation = parse_steps("../restore")
        for step in preparation:
            await self.run_step(step)
        yield
        for step in (on_host, on_workstation):
            await self.run_step(step)

    def read_map(self) -> cluster_pb2.ClusterMap:
        """Return the cluster map of the last run of the setup."""
        return mapfile.load(self.setup_directory / "map.json")

    def client(self) -> AsyncClient:
        """Return a client with the workstation's certificates."""
        addresses = [each.address for each in list_members(self.read_map())]
        return AsyncClient(addresses, certs=self.setup_directory / "certs", deadline_s=30)

    async def supervise(self) -> None:
        """Keep the backup service running until this task is cancelled."""
        while True:
            await asyncio.sleep(3)
            for host in self.hosts.values():
                host.supervise_backup()

    async def _run_words(self, step: RunbookStep, words: list[str]) -> None:
        if step.host:
            await self._run_on_host(step, self.hosts[step.host], words)
        elif words[0] == "ssh":
            remote = " ".join(words[2:]).replace("'", "").split()
            await self._run_on_host(step, self.hosts[words[1].removeprefix("root@")], remote)
        elif words[0] == "scp":
            await super()._run_words(step, ["cp", *map(self._locate_remote, words[1:])])
        elif words[:2] == ["mailraft", "setup"]:
            script = cli_without_build.__file__
            await super()._run_words(step, [sys.executable, "-P", script, *words[1:]])
        else:
            await super()._run_words(step, words)

    def _locate_remote(self, argument: str) -> str:
        remote = re.fullmatch(r"root@(\w+):(.*)", argument)
        return str(self.hosts[remote[1]].locate(remote[2] or "/root")) if remote else argument

    async def _run_on_host(self, step: RunbookStep, host: BundleHost, words: list[str]) -> None:
        program, *arguments = (_HOST_PATH.sub(f"{host.root}/", each) for each in words)
        if program == "sh":
            step.output += host.run_bundle(*arguments)
        elif program == "systemctl":
            host.run_systemctl(*arguments)
        elif program == "export":
            host.variables.update(each.split("=", 1) for each in arguments)
        else:
            home = host.locate("/root")
            variables = {"XDG_CONFIG_HOME": str(home), **host.variables}
            await run_program(step, [program, *arguments], home, variables, host.launcher)
