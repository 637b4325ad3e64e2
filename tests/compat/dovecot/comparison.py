"""Sends the same commands to mailraft and Dovecot, and compares the responses."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

from tests.compat.dovecot.alignment import align, execute_on_copy, needs_fresh_copy, undelete_copies
from tests.compat.dovecot.commands import CommandGenerator, SessionState
from tests.compat.dovecot.differences import Mismatch, find_intended_difference
from tests.compat.dovecot.normalize import Facts, Normalizer
from tests.compat.dovecot.protocol import StrictImapClient
from tests.compat.dovecot.server import Dovecot, run_dovecot

import imap_gateway
from mailraft.client import AsyncClient

COMMANDS_PER_SESSION = 150
# Once one of these commands has had different effects, all later responses would differ too.
_WRITES = (
    *("APPEND", "COPY", "MOVE", "STORE", "EXPUNGE", "SELECT", "EXAMINE"),
    *("CREATE", "DELETE", "RENAME", "SUBSCRIBE", "UNSUBSCRIBE"),
)


@dataclass
class ComparisonReport:
    """The totals of a comparison run. A check compares one fact, such as one FETCH item."""

    commands: int = 0
    checks: int = 0
    intended: Counter[str] = field(default_factory=Counter)
    faults: list[str] = field(default_factory=list)


class ComparisonSession:
    """One comparison session, which sends the same commands to mailraft and to Dovecot.

    A second connection to Dovecot is used to compensate for intended differences.
    """

    def __init__(
        self,
        seed: int,
        mailraft: StrictImapClient,
        reference: StrictImapClient,
        helper: StrictImapClient,
        report: ComparisonReport,
    ) -> None:
        self._seed, self._report, self._helper = seed, report, helper
        self._clients = (mailraft, reference)
        self._normalizers = (Normalizer(), Normalizer())
        self._state = SessionState()
        self._diverged = False

    async def run(self, verbose: bool) -> None:
        """Send the commands that this session's seed generates, and compare the responses."""
        generator = CommandGenerator(Random(self._seed), self._state)
        prologue = generator.make_prologue()
        for step in range(COMMANDS_PER_SESSION):
            command = prologue[step] if step < len(prologue) else generator.next()
            if verbose:
                print(f"{step}: {command}")
            await self._compare(step, command)
            if "STORE" in command.split()[:2] and not self._diverged:
                # The response to STORE may omit messages, so it does not prove the effect.
                await self._compare(step, "UID FETCH 1:* FLAGS")
            if self._diverged:
                return

    async def _execute(self, command: str) -> list[Facts]:
        mailraft, reference = self._clients
        responses = await asyncio.gather(
            mailraft.execute(command),
            execute_on_copy(self._helper, self._state.mailbox, command)
            if needs_fresh_copy(command)
            else reference.execute(command),
        )
        return [
            entry.extract_facts(each)
            for entry, each in zip(self._normalizers, responses, strict=True)
        ]

    async def _compare(self, step: int, command: str) -> None:
        mailraft_facts, dovecot_facts = await self._execute(command)
        if dovecot_facts["status",] == "disconnected":
            raise ConnectionError(f"Dovecot closed the connection during {command[:200]!r}")
        self._state.exists = dovecot_facts["EXISTS",]
        if command.startswith(("SELECT", "EXAMINE")):
            self._state.read_only = command.startswith("EXAMINE")
            self._state.mailbox = command.partition(" ")[2]
        await align(
            command,
            *self._clients,
            [entry["status",] == "OK" for entry in (mailraft_facts, dovecot_facts)],
        )
        if copies := [uid for _, uid in dovecot_facts.get(("COPYUID",), ())]:
            await undelete_copies(
                command.rpartition(" ")[2], copies, self._clients[1], self._helper
            )
        # When the status differs, the remaining facts differ only as a consequence.
        keys = (
            mailraft_facts | dovecot_facts
            if mailraft_facts["status",] == dovecot_facts["status",]
            else [("status",)]
        )
        self._report.commands += 1
        self._report.checks += len(keys)
        for key in keys:
            mismatch = Mismatch(command, self._state.read_only, key, mailraft_facts, dovecot_facts)
            if mismatch.mailraft == mismatch.dovecot:
                continue
            if difference := find_intended_difference(mismatch):
                self._report.intended[difference.name] += 1
                continue
            self._report.faults.append(
                f"seed {self._seed}, step {step}: {command[:200]!r}\n  {key}\n"
                f"  mailraft: {mismatch.mailraft!r}\n  Dovecot:  {mismatch.dovecot!r}"
            )
            self._diverged = mismatch.verb in _WRITES or mailraft_facts["status",] == "disconnected"
            return


class Comparison:
    """Runs comparison sessions against mailraft and Dovecot, and collects their results."""

    def __init__(self, mail: AsyncClient, port: int, reference: Dovecot) -> None:
        self._mail, self._port, self._reference = mail, port, reference
        self.report = ComparisonReport()

    async def run_session(self, seed: int, verbose: bool = False) -> None:
        """Run one comparison session on new accounts. Its commands depend only on the seed."""
        user, password = f"user{seed}", imap_gateway.PASSWORD
        await self._mail.create_account(user)
        with (
            closing(await StrictImapClient.log_in(self._port, user, password)) as mailraft_client,
            closing(
                await StrictImapClient.log_in(self._reference.port, user, password)
            ) as dovecot_client,
            closing(await StrictImapClient.log_in(self._reference.port, user, password)) as helper,
        ):
            try:
                await ComparisonSession(
                    seed, mailraft_client, dovecot_client, helper, self.report
                ).run(verbose)
            except (ConnectionError, AssertionError) as error:
                # Dovecot 2.3 fails an assertion in some THREAD commands after an expunge.
                if await self._reference.has_crashed(user):
                    self.report.intended["Dovecot crashed, which ended the session"] += 1
                else:
                    self.report.faults.append(f"seed {seed}: {error!r}")
            for each in (mailraft_client, dovecot_client, helper):
                # An unexpected disconnect has been reported as a fault by the session.
                with suppress(ConnectionError):
                    await each.execute("LOGOUT")
        await self._mail.delete_account(user, force=True)
        self._reference.remove_user(user)


@asynccontextmanager
async def start_comparison(directory: Path) -> AsyncIterator[Comparison]:
    """Start Dovecot and an in-process mailraft node with a gateway, and yield a Comparison of
    them.
    """
    async with (
        run_dovecot() as reference,
        imap_gateway.run_single_node(directory) as address,
        imap_gateway.run_gateway(address) as port,
        AsyncClient(address, insecure=True) as mail,
    ):
        yield Comparison(mail, port, reference)
