"""What the users do with their accounts, and how all their clients then synchronize."""

from __future__ import annotations

import itertools
import random
import re

from tests.sim.identity_model import gateway_readers
from tests.sim.identity_model.cluster import DOMAIN, ModelCluster
from tests.sim.identity_model.grpc_reader import GrpcReader
from tests.sim.identity_model.registry import IdRegistry, ModelAccount, identify_folder

from filtered_mail import FilteringGateway
from mailraft.accounts.scripts.store import AccountScripts
from mailraft.client.calls import INBOX_ID
from mailraft.v1 import mailbox_pb2
from waiting import wait_until

BURST_FOLDERS = (4, 10)
_FILTER = """\
require ["fileinto", "mailboxid"];
if header :contains "subject" "filtered" {{ fileinto :mailboxid "{id}" "{name}"; }}
"""
_FILTER_TARGET = re.compile(rb':mailboxid "[^"]*" "(\w+)')


class Users:
    """The users of all accounts. `cluster` is the one to which their clients connect."""

    cluster: ModelCluster

    def __init__(self, rng: random.Random, registry: IdRegistry) -> None:
        self._rng = rng
        self._registry = registry
        self._numbers = itertools.count(1)
        self._thread = "t0"

    async def deliver(self, account: ModelAccount) -> None:
        """Add a few messages, of which most go to the INBOX."""
        client = self.cluster.client
        for _ in range(self._rng.randint(1, 3)):
            await client.deliver(self._make_message(), [account.name])
        if folder := await self._choose_folder(account):
            await client.append(account.name, [self._make_message()], folder.id)

    async def expunge(self, account: ModelAccount) -> None:
        """Expunge the oldest or the newest message of the INBOX, or another one."""
        client = self.cluster.client
        if ids := [each.id async for each in client.iter_messages(account.name)]:
            chosen = self._rng.choice([ids[0], ids[-1], self._rng.choice(ids)])
            await client.expunge_messages(account.name, [chosen])

    async def create_folder(self, account: ModelAccount) -> None:
        """Create a folder with a message."""
        await self._add_folder(account, f"f{next(self._numbers)}")

    async def create_many_folders(self, account: ModelAccount) -> None:
        """Create folders faster than one a second, and delete most of them again."""
        client = self.cluster.client
        names = [f"f{next(self._numbers)}" for _ in range(self._rng.randint(*BURST_FOLDERS))]
        folders = [await client.create_mailbox(account.name, each) for each in names]
        await self.synchronize(account, presents_old_ids=False)
        for folder in self._rng.sample(folders, len(folders) - 2):
            await client.delete_mailbox(account.name, folder.id)

    async def delete_folder(self, account: ModelAccount) -> None:
        """Delete a folder, and sometimes create another one with its name."""
        if not (folder := await self._choose_folder(account)):
            return
        await self.cluster.client.delete_mailbox(account.name, folder.id, force=True)
        # The model would take the new folder for the one that a filter has named.
        if self._rng.random() < 0.5 and not folder.name.startswith("s"):
            await self._add_folder(account, folder.name)

    async def rename_folder(self, account: ModelAccount) -> None:
        """Rename a folder."""
        if folder := await self._choose_folder(account):
            await self._rename(account, folder)

    async def save_filter(self, account: ModelAccount) -> None:
        """Activate a filter for a new folder, which it then often finds only by its ID."""
        folder = await self._add_folder(account, f"s{next(self._numbers)}")
        script = _FILTER.format(id=folder.id, name=folder.name).encode()
        await AccountScripts(self.cluster.client, account.name).put("main", script, activate=True)
        if self._rng.random() < 0.7:
            await self._rename(account, folder)

    async def check_filter(self, account: ModelAccount) -> None:
        """Require that the account's filter files into its folder, or else into the INBOX."""
        client = self.cluster.client
        documents = client.list_documents(account.name, "sieve/", with_content=True)
        scripts = b"".join([each.content async for each in documents])
        if not (target := _FILTER_TARGET.search(scripts)):
            return
        before = {
            each.id: each.total_messages for each in await client.list_mailboxes(account.name)
        }
        await self._send_over_lmtp(account, self._make_message("filtered"))
        folders = await client.list_mailboxes(account.name)
        [filled] = [each.name for each in folders if each.total_messages > before.get(each.id, 0)]
        named = target[1].decode()
        exists = any(identify_folder(each.name) == named for each in folders)
        self._registry.counts["filters checked"] += 1
        if identify_folder(filled) != (named if exists else "INBOX"):
            description = f"the filter of {account.name} for {named} files into {filled}"
            self._registry.fail("Sieve :mailboxid", description)

    async def synchronize(self, account: ModelAccount, *, presents_old_ids: bool) -> None:
        """Read an account through every protocol, and require that all show the same mail.

        With `presents_old_ids`, the clients also ask for the IDs that are no longer listed, and for
        the changes since each earlier state.
        """
        registry = self._registry
        gateway = self.cluster.gateway
        reader = GrpcReader(self.cluster.client, registry, account)
        await reader.read()
        if presents_old_ids:
            await reader.present_old_ids()
        subjects = set(reader.subjects.values())
        folders = reader.folders.values()
        by_imap = await gateway_readers.read_imap(gateway.ports["imap"], registry, account, folders)
        assert by_imap == subjects
        by_jmap = await gateway_readers.read_jmap(
            gateway.addresses["jmap"], registry, account, presents_old_states=presents_old_ids
        )
        assert by_jmap == subjects
        by_pop3 = await gateway_readers.read_pop3(gateway.ports["pop3"], registry, account)
        assert len(by_pop3) == reader.folders[INBOX_ID].total_messages

    async def _send_over_lmtp(self, account: ModelAccount, raw: bytes) -> None:
        gateway = self.cluster.gateway
        mta = FilteringGateway(gateway.client, gateway.ports["lmtp"], gateway.registry)

        async def is_accepted() -> bool:
            reply = await mta.send_to_one(raw, f"{account.name}@{DOMAIN}")
            # The gateway defers mail until it has learned that a restore has ended.
            assert reply.startswith(("250", "451 4.3.2 the cluster is being restored")), reply
            return reply.startswith("250")

        await wait_until(is_accepted)

    def _make_message(self, remark: str = "") -> bytes:
        number = next(self._numbers)
        if self._rng.random() < 0.7:
            self._thread = f"t{number}"
        fields = [
            "From: zoe@remote.test",
            f"Subject: m{number} {self._thread} {remark}".rstrip(),
            f"Message-ID: <m{number}@test>",
            f"References: <{self._thread}@test>",
        ]
        return "\r\n".join([*fields, "", "Text", ""]).encode()

    async def _add_folder(self, account: ModelAccount, name: str) -> mailbox_pb2.Mailbox:
        folder = await self.cluster.client.create_mailbox(account.name, name)
        await self.cluster.client.append(account.name, [self._make_message()], folder.id)
        return folder

    async def _rename(self, account: ModelAccount, folder: mailbox_pb2.Mailbox) -> None:
        name = f"{identify_folder(folder.name)}-{next(self._numbers)}"
        await self.cluster.client.update_mailbox(account.name, folder.id, name=name)

    async def _choose_folder(self, account: ModelAccount) -> mailbox_pb2.Mailbox | None:
        folders = await self.cluster.client.list_mailboxes(account.name)
        # The order of the IDs depends on the time, which the seed does not determine.
        others = sorted((e for e in folders if e.id != INBOX_ID), key=lambda each: each.name)
        return self._rng.choice(others) if others else None
