"""Sends the same commands of several users to mailraft and to Dovecot with its ACL plugin."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from pathlib import Path

from tests.compat.dovecot.acl_commands import PERMANENT, AclCommandGenerator, AclStep
from tests.compat.dovecot.acl_differences import DIVERGING, INTENDED
from tests.compat.dovecot.comparison import ComparisonReport
from tests.compat.dovecot.differences import Mismatch, find_intended_difference
from tests.compat.dovecot.normalize import Facts, RightsNormalizer
from tests.compat.dovecot.protocol import StrictImapClient
from tests.compat.dovecot.server import Dovecot, run_dovecot

import imap_gateway
from imap_gateway import PASSWORD
from mailraft.client import AsyncClient
from mailraft.gateway.imap import ImapSettings

STEPS_PER_SESSION = 80
# Each session has a domain of its own, and so its own dictionary of shared mailboxes.
_SETTINGS = """\
# With this index, Dovecot 2.3 answers STATUS without checking the rights.
mailbox_list_index = no
mail_location = sdbox:%h
mail_plugins = acl
mail_shared_explicit_inbox = yes
protocol imap {
  mail_plugins = acl imap_acl
}
namespace shared {
  type = shared
  separator = /
  prefix = Shared/%%u/
  location = sdbox:%%h
  list = children
  subscriptions = no
}
plugin {
  acl = vfile
  acl_anyone = allow
  acl_shared_dict = file:%h/../%d/shares
}
service imap-login {
  service_count = 0
}
"""


class _DivergedError(Exception):
    """The servers may no longer have the same state, so the session cannot continue."""


def _split_name(user: str, name: str) -> list[str]:
    """Return the owner of a mailbox, and the name by which the owner knows it."""
    return name.split("/", 2)[1:] if name.startswith("Shared/") else [user, name]


class AclComparison:
    """Runs sessions of ACL commands against mailraft and Dovecot, and collects their results."""

    def __init__(self, mail: AsyncClient, port: int, reference: Dovecot) -> None:
        self._mail, self._port, self._reference = mail, port, reference
        self.report = ComparisonReport()

    async def run_session(self, seed: int, verbose: bool = False) -> None:
        """Run one session on new accounts, until it ends or the servers diverge."""
        generator, clients = AclCommandGenerator(seed), {}
        await self._mail.create_account(generator.outsider)
        with ExitStack() as stack:
            for user in generator.users:
                await self._mail.create_account(user)
                clients[user] = await StrictImapClient.log_in(self._port, user, PASSWORD)
                stack.callback(clients[user].close)
            with suppress(_DivergedError):
                for number, step in enumerate(generator.generate(STEPS_PER_SESSION)):
                    if verbose:
                        print(f"{number}: {step}")
                    await self._run_step(f"seed {seed}, step {number}", step, clients[step.user])
        for user in (*generator.users, generator.outsider):
            await self._mail.delete_account(user, force=True)
            self._reference.remove_user(user.partition("@")[0])

    async def _run_step(self, place: str, step: AclStep, mailraft: StrictImapClient) -> None:
        # Dovecot caches rights in each connection, whereas mailraft keeps its connections.
        dovecot = await StrictImapClient.log_in(self._reference.port, step.user, PASSWORD)
        servers = [(mailraft, RightsNormalizer()), (dovecot, RightsNormalizer())]
        selection, has_messages = "", False
        with closing(dovecot):
            for command in step.commands:
                facts = [each.extract_facts(await imap.execute(command)) for imap, each in servers]
                rights = []
                if facts[0] != facts[1]:
                    rights = await self._read_rights(step.user, dovecot, f"{selection} {command}")
                self._compare(place, command, rights, *facts, has_messages=has_messages)
                if any(each["status",] != "OK" for each in facts):
                    break
                if command.startswith(("SELECT", "EXAMINE")):
                    selection, has_messages = command, bool(facts[0]["EXISTS",])
                elif command.startswith(("UID COPY", "UID MOVE")) and has_messages:
                    await self._undelete_copy(step.user, command.split()[-1])
        # Without a selection, the command is invalid, and 21 of those would end the connection.
        if selection:
            await mailraft.execute("UNSELECT")
        if step.commands[0].startswith("RENAME"):
            self._reference.remove_acl_lists()

    async def _read_rights(self, user: str, imap: StrictImapClient, command: str) -> list[str]:
        """Return the user's rights on each mailbox that a command names, or "" if it is missing."""
        names = [each for each in command.split() if each.startswith(("Shared/", *PERMANENT))]
        rights = []
        for name in names:
            response = await imap.execute(f"MYRIGHTS {name}")
            letters = "".join(data[2] for data in response.data if data[0] == "MYRIGHTS")
            if letters and not await self._exists(user, name):
                letters = ""
            rights.append(letters)
        return rights

    async def _exists(self, user: str, name: str) -> bool:
        """Return whether Dovecot lists a mailbox for its owner."""
        owner, path = _split_name(user, name)
        with closing(await StrictImapClient.log_in(self._reference.port, owner, PASSWORD)) as imap:
            response = await imap.execute(f'LIST "" {path}')
        return bool(response.data)

    async def _undelete_copy(self, user: str, name: str) -> None:
        r"""Remove \Deleted from the newest message in Dovecot, as differences.py explains."""
        owner, path = _split_name(user, name)
        with closing(await StrictImapClient.log_in(self._reference.port, owner, PASSWORD)) as imap:
            await imap.execute(f"SELECT {path}")
            await imap.execute("STORE * -FLAGS (\\Deleted)")

    def _compare(
        self,
        place: str,
        command: str,
        rights: list[str],
        mailraft: Facts,
        dovecot: Facts,
        *,
        has_messages: bool,
    ) -> None:
        # When the status differs, the remaining facts differ only as a consequence.
        keys = mailraft | dovecot if mailraft["status",] == dovecot["status",] else [("status",)]
        self.report.commands += 1
        self.report.checks += len(keys)
        for key in keys:
            mismatch = Mismatch(command, False, key, mailraft, dovecot, rights, not has_messages)
            if mismatch.mailraft == mismatch.dovecot:
                continue
            difference = find_intended_difference(mismatch, (*DIVERGING, *INTENDED))
            if difference is None:
                self.report.faults.append(
                    f"{place}: {command!r} with the rights {rights}\n  {key}\n"
                    f"  mailraft: {mismatch.mailraft!r}\n  Dovecot:  {mismatch.dovecot!r}"
                )
            else:
                self.report.intended[difference.name] += 1
            if difference not in INTENDED:
                raise _DivergedError


@asynccontextmanager
async def start_acl_comparison(directory: Path) -> AsyncIterator[AclComparison]:
    """Start Dovecot and an in-process node with a gateway, and yield an AclComparison of them."""
    settings = ImapSettings(plain_login=True, default_mailboxes=False)
    async with (
        run_dovecot(_SETTINGS) as reference,
        imap_gateway.run_single_node(directory) as address,
        imap_gateway.run_gateway(address, settings) as port,
        AsyncClient(address, insecure=True) as mail,
    ):
        yield AclComparison(mail, port, reference)
