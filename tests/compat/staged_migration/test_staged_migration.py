"""Follows docs/migrate.md from a plain Postfix and Dovecot, while mail keeps arriving."""

import asyncio
import imaplib
import json
import os
import random
import ssl
import tempfile
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from tests.compat.staged_migration import manual
from tests.compat.staged_migration.servers import (
    DOMAIN,
    NEW_HOST,
    OLD_HOST,
    PASSWORD,
    MailServers,
    describe_plain_server,
)
from tests.compat.staged_migration.workload import (
    PARTNER,
    STRANGER,
    USERS,
    MailFlow,
    format_aliases,
    restore_crlf,
    synchronize,
)
from tests.system.ledger.attempts import Outcome
from tests.system.ledger.final_state import FinalState, describe_message, read_final_state
from tests.system.ledger.validation import assert_no_violations, check_ledger

from mailraft.accounts.domains.stages import MigrationMark, MigrationStage
from mailraft.v1.account_pb2 import Account
from private_network import in_private_network

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1_200)]

STEPS = (USERS[:3], USERS[3:7], USERS[7:])
RETURNING_USER = USERS[0]
NEW_USER = f"new@{DOMAIN}"


class StagedMigration:
    """The administrator, who types the commands of the guide."""

    def __init__(self, servers: MailServers, flow: MailFlow) -> None:
        self._servers = servers
        self._flow = flow
        self.kills = 0

    async def prepare(self) -> None:
        """Give the users some mail on the old server, copy it, and share the domain."""
        servers = self._servers
        for _ in range(5):
            await self._flow.send(STRANGER, f"all@{DOMAIN}", host=OLD_HOST)
        await servers.wait_for_empty_queues()
        for user in USERS:
            await asyncio.to_thread(self._archive_first_message, user)
        await self.synchronize_all()
        for line in manual.list_commands("3."):
            await servers.run(line)
        for line in manual.list_commands("4."):
            await servers.run(line, servers.old)

    def _archive_first_message(self, user: str) -> None:
        """Create the usual folders, and leave a gap in the UIDs of the INBOX."""
        context = ssl.create_default_context(cafile=self._servers.certificate)
        with imaplib.IMAP4_SSL(OLD_HOST, ssl_context=context) as imap:
            imap.login(user, PASSWORD)
            for folder in ("Archive", "Drafts", "Junk", "Sent", "Trash"):
                imap.create(folder)
            imap.select()
            assert imap.uid("MOVE", "1", "Archive")[0] == "OK"

    async def synchronize_all(self) -> None:
        """Run the mail client of each user, which knows only the name of the old server."""
        await asyncio.gather(*(synchronize(self._servers, each) for each in USERS))

    async def move(self, users: list[str], *, is_killed: bool = False) -> None:
        """Move some users. With `is_killed`, the command is killed twice before it succeeds."""
        for line in manual.list_commands("5."):
            if not line.startswith("mailraft migration move"):
                for each in dict.fromkeys(line.replace(manual.EXAMPLE_USER, e) for e in users):
                    await self._servers.run(each, self._servers.new)
                continue
            command = line.replace(manual.EXAMPLE_USER, " ".join(users))
            if is_killed:
                await self._interrupt(command, users[0])
            await self._servers.run(command)
        self._flow.moved.update(users)
        await self.check_stages()

    async def _interrupt(self, command: str, user: str) -> None:
        imported = (await self._read(user)).usage.messages

        async def has_begun_importing() -> bool:
            return (await self._read(user)).usage.messages > imported

        async def is_holding() -> bool:
            return MigrationMark.read(await self._read(user)).stage is MigrationStage.MOVING

        await self._kill_when(command, has_begun_importing)
        await self._kill_when(command, is_holding)
        await self._flow.send(STRANGER, f"all@{DOMAIN}")

    async def _kill_when(self, command: str, condition: Callable[[], Awaitable[bool]]) -> None:
        process = await self._servers.spawn(command)
        while not await condition():
            assert process.returncode is None, await process.stdout.read()
            await asyncio.sleep(0.01)
        process.kill()
        await process.communicate()
        self.kills += 1

    async def _read(self, user: str) -> Account:
        return await self._servers.client.get_account(user)

    async def move_back(self, user: str, *, status: int = 0) -> str:
        """Try to return a user to the old server, and return the output of the command."""
        [line] = manual.list_commands("Moving a user back")
        command = line.replace(manual.EXAMPLE_USER, user)
        # No mail for this user is under way, so the full wait would only prolong the test.
        output = await self._servers.run(f"{command} --wait 5", status=status)
        if status == 0:
            await self._servers.run(f"sed -i '/^{user}:/d' /etc/dovecot/moved-users")
            self._flow.moved.remove(user)
        await self.check_stages()
        return output

    async def check_stages(self) -> None:
        """Assert that `domain show` names the users who have moved."""
        shown = json.loads(await self._servers.run(f"mailraft domain show {DOMAIN} -o json"))
        assert set(shown["migration"]["accounts"]["moved"]) == self._flow.moved

    async def add_redirecting_user(self, target: str) -> None:
        """Create a user who is new to the company, and whose script redirects to another one."""
        script = self._servers.root / "redirect.sieve"
        script.write_text(f'redirect "{target}";')
        for line in (
            f"account create {NEW_USER}",
            f"migration move {NEW_USER} --no-import",
            f"sieve put {NEW_USER} redirect {script} --activate",
        ):
            await self._servers.run(f"mailraft {line}")
        self._flow.moved.add(NEW_USER)
        await self._flow.send(STRANGER, NEW_USER, host=OLD_HOST, owners={target})

    async def check_unknown_user_is_refused(self) -> None:
        """Assert that neither server accepts mail that it would have to bounce."""
        for host in (NEW_HOST, OLD_HOST):
            await self._flow.send(STRANGER, f"nobody@{DOMAIN}", host=host, owners=set())
            assert self._flow.refusals.pop() == f"550 from {host} for nobody@{DOMAIN}"


async def migrate(migration: StagedMigration, flow: MailFlow) -> None:
    """Move all users in three steps. One of the first step moves back, and again in the second."""
    await migration.check_unknown_user_is_refused()
    await flow.pause(RETURNING_USER)
    await migration.synchronize_all()
    await migration.move(STEPS[0])
    await migration.synchronize_all()
    await migration.move_back(RETURNING_USER)
    await flow.pause("")
    await flow.send(STRANGER, f"all@{DOMAIN}", host=NEW_HOST)
    await migration.add_redirecting_user(USERS[9])
    assert "since it moved" in await migration.move_back(USERS[1], status=1)
    await migration.synchronize_all()
    await migration.move([*STEPS[1], RETURNING_USER], is_killed=True)
    await migration.synchronize_all()
    await migration.move(STEPS[2])
    await migration.synchronize_all()


async def read_stored(servers: MailServers) -> FinalState:
    """Read the messages in the accounts, and those that have left either server."""
    final = await read_final_state(servers.client, [*USERS, NEW_USER], restore_crlf)
    final.messages[PARTNER] = []
    for address, raw in (*servers.old.relayed, *servers.new.relayed):
        final.messages.setdefault(address, []).append(describe_message(raw))
    return final


@in_private_network("postfix", "dovecot", "mbsync", "openssl")
async def test_ten_users_move_in_three_steps(tmp_path: Path) -> None:
    """No mail is lost, duplicated or bounced, and no mail client downloads a message twice."""
    await move_ten_users(tmp_path, "2.3")


async def move_ten_users(tmp_path: Path, version: str, dovecot_root: Path | None = None) -> None:
    """Follow the guide with a version of Dovecot, and check all mail."""
    seed = int(os.environ.get("SEED") or random.randrange(2**32))
    print(f"seed {seed}, logs in {tmp_path}")
    async with AsyncExitStack() as stack:
        # The unprivileged processes of Postfix and Dovecot cannot enter pytest's directories.
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="mailraft-staged-")))
        servers = MailServers(root, dovecot_root)
        await servers.start(stack, describe_plain_server(USERS, format_aliases(), version))
        stack.callback(servers.save_logs, tmp_path)
        flow = MailFlow(servers, seed)
        migration = StagedMigration(servers, flow)
        await migration.prepare()
        stopped = asyncio.Event()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(flow.run(stopped))
            await migrate(migration, flow)
            stopped.set()
        await servers.run("postqueue -f", servers.new)
        await servers.wait_for_empty_queues()
        # The last import of the guide would hide a message that has reached the old server late.
        assert_no_violations(check_ledger(flow.ledger, await read_stored(servers)))
        for line in manual.list_commands("6."):
            await servers.run(line)
        final = await read_stored(servers)
        assert_no_violations(check_ledger(flow.ledger, final))
        downloads = {user: await synchronize(servers, user, NEW_HOST) for user in USERS}
        assert_no_violations(check_ledger(flow.ledger, FinalState(final.messages | downloads)))
        log = servers.old.read_log() + servers.new.read_log()
    figures = {
        "acknowledged copies": flow.ledger.count(Outcome.ACKNOWLEDGED),
        **dict(sorted(flow.routes.items())),
        "deferred deliveries": log.count("status=deferred"),
        "killed commands": migration.kills,
        "downloaded by mbsync": sum(map(len, downloads.values())),
    }
    for name, value in figures.items():
        print(f"{value:6}  {name}")
    assert "status=bounced" not in log
    assert not flow.refusals
