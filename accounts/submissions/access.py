"""Opens an account for one request, with the rights and the options of its caller."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from google.protobuf.message import Message

from mailraft.accounts.addresses.rename_intents import CopyMark
from mailraft.accounts.renaming.intents import read_account
from mailraft.accounts.special_use import DEFAULT_MAILBOXES, suggest_role
from mailraft.accounts.submissions.message_bytes import MessageBytes
from mailraft.client import AsyncClient, Consistency, MailboxRole, errors
from mailraft.client.calls import to_mailbox_target
from mailraft.client.ids import derive_named_id
from mailraft.client.incarnations import get_incarnation
from mailraft.client.paths import split_paths
from mailraft.v1 import account_pb2, cluster_pb2, common_pb2, delivery_pb2
from mailraft.wire import limits

_CALL_DEADLINE_S: Final = 30.0
_UPLOAD_DEADLINE_S: Final = 300.0


async def call_store(client: AsyncClient, request: Message) -> Any:
    """Send a request and return its whole response, of which the client's methods omit `served`."""
    return await client._call(request, "", {"deadline_s": _CALL_DEADLINE_S})


@dataclass(frozen=True, slots=True)
class AccountAccess:
    """One incarnation of an account. `mail` has the principal's rights, and `store` has all."""

    account: account_pb2.Account
    store: AsyncClient
    mail: AsyncClient
    delegate: common_pb2.Principal | None  # This is the principal, unless that is the owner.
    state: str
    served: common_pb2.Served
    opened_s: float  # The read of the account began at this value of time.monotonic().

    @classmethod
    async def open(
        cls,
        client: AsyncClient,
        account_id: str,
        options: common_pb2.ReadOptions | common_pb2.WriteOptions,
        *,
        consistency: common_pb2.Consistency.ValueType = common_pb2.CONSISTENCY_LINEARIZABLE,
    ) -> AccountAccess:
        """Read the current account. Raises AccountNotFoundError or RightsMissingError."""
        request = account_pb2.GetAccountRequest(account_id=account_id)
        request.read_options.consistency = consistency
        request.read_options.incarnation = options.incarnation
        if isinstance(options, common_pb2.ReadOptions):
            request.read_options.min_state = options.min_state
        elif options.if_in_state:
            # Creating a mailbox or uploading the message changes the state before the last write.
            problem = "is not supported by this call"
            raise errors.BadFieldError(fields={"write_options.if_in_state": problem})
        opened_s = time.monotonic()
        response = await call_store(client, request)
        account = response.account
        store = client.for_incarnation(account_id, account.incarnation)
        principal = options.principal
        is_owner = (principal.account_id, principal.incarnation) == (
            account_id,
            account.incarnation,
        )
        if is_owner or not options.HasField("principal"):
            return cls(account, store, store, None, response.state, response.served, opened_s)
        mail = store.for_principal(principal)
        if not (await mail.get_my_rights(account_id, consistency=Consistency.LEASE)).has_grants:
            raise errors.RightsMissingError("the principal has no rights in this account")
        return cls(account, store, mail, principal, response.state, response.served, opened_s)

    @property
    def account_id(self) -> str:
        """The ID of the account."""
        return self.account.account_id

    @property
    def latest_state(self) -> str:
        """A state of the account that reflects all reads and writes of this request."""
        observed = self.store.session.state_of(self.account_id)
        is_same = bool(observed) and get_incarnation(observed) == self.account.incarnation
        return observed if is_same else self.state

    async def check_in_use(self) -> None:
        """Raise OverloadedError in the unfinished copy of a rename, whose records are outdated."""
        mark = CopyMark.read(self.account)
        if mark is None:
            return
        source = await read_account(self.store, mark.old)
        if source is not None and source.incarnation == mark.incarnation:
            raise errors.OverloadedError("the rename to this account has not finished; retry later")

    async def has_send_as(self) -> bool:
        """Return whether the principal may send mail in the name of the account."""
        if self.delegate is None:
            return True
        granted = await self.mail.get_my_rights(self.account_id, consistency=Consistency.LEASE)
        return granted.send_as

    async def has_right(self, role: MailboxRole, letter: str) -> bool:
        """Return whether the principal has a right in a mailbox, or would once it is created."""
        if self.delegate is None:
            return True
        read_rights = self.mail.get_my_rights
        try:
            granted = await read_rights(self.account_id, role, consistency=Consistency.LEASE)
        except errors.MailboxNotFoundError:
            granted = await read_rights(self.account_id, consistency=Consistency.LEASE)
        return letter in granted.rights

    async def require_insert(self, role: MailboxRole) -> None:
        """Raise RightsMissingError unless the principal may store messages in a mailbox."""
        if not await self.has_right(role, "i"):
            raise errors.RightsMissingError(
                f'the principal lacks the right "i" in the mailbox {DEFAULT_MAILBOXES[role]}'
            )

    async def find_mailbox_id(self, role: MailboxRole) -> str:
        """Return the ID of the mailbox with a role, or "" if there is none."""
        try:
            found = await self.store.get_mailbox(
                self.account_id, role, consistency=Consistency.LEASE
            )
        except errors.MailboxNotFoundError:
            return ""
        return found.id

    async def build_item(
        self, message: MessageBytes, request_id: bytes, *, is_replacement: bool
    ) -> delivery_pb2.AppendItem:
        """Return the item that appends a message, which is uploaded first if it is large."""
        if len(message) <= limits.UPLOAD_ABOVE_BYTES:
            return delivery_pb2.AppendItem(content=delivery_pb2.Content(raw=bytes(message)))
        sha256 = await asyncio.to_thread(message.compute_sha256)
        blob_id = await self.mail.upload(
            self.account_id,
            message.open(),
            request_id=derive_named_id(request_id, sha256),
            for_request_id=request_id,
            # The append checks the quota, without the message that it replaces.
            ignore_quota=is_replacement and self.delegate is None,
            deadline_s=_UPLOAD_DEADLINE_S,
        )
        return delivery_pb2.AppendItem(blob_id=blob_id)

    async def build_write_options(
        self, asked: common_pb2.WriteOptions, policy: cluster_pb2.LevelPolicy | None = None
    ) -> common_pb2.WriteOptions:
        """Return the caller's options without its principal, for a write whose result is needed."""
        ack = asked.ack
        if not ack:
            policy = policy or (await self.store.cluster_map(policy_only=True)).policy
            ack = policy.default_ack
        if ack == common_pb2.ACK_LEVEL_ACCEPTED:
            ack = common_pb2.ACK_LEVEL_QUORUM
        return common_pb2.WriteOptions(
            ack=ack,
            replicas=asked.replicas,
            incarnation=self.account.incarnation,
            actor=asked.actor,
        )

    def describe_repetition(self, asked: common_pb2.WriteOptions) -> common_pb2.Served:
        """Return how a write was served that an earlier call has committed."""
        # A cluster whose default was never changed has none in its map.
        ack = asked.ack or common_pb2.ACK_LEVEL_QUORUM
        is_met = ack in (common_pb2.ACK_LEVEL_ACCEPTED, common_pb2.ACK_LEVEL_QUORUM)
        served = common_pb2.Served()
        served.CopyFrom(self.served)
        served.ClearField("consistency_asked")
        served.ClearField("consistency_met")
        served.committed = True
        served.ack_asked = ack
        served.ack_met = common_pb2.ACK_LEVEL_QUORUM
        served.level_met = common_pb2.LEVEL_MET_YES if is_met else common_pb2.LEVEL_MET_UNKNOWN
        return served

    async def append(
        self, client: AsyncClient, request: delivery_pb2.AppendMessagesRequest, role: MailboxRole
    ) -> delivery_pb2.AppendMessagesResponse:
        """Append a request's message to the mailbox with a role, and create that if necessary."""
        del request.messages[0].targets[:]
        request.messages[0].targets.append(to_mailbox_target(role))
        try:
            response: delivery_pb2.AppendMessagesResponse = await call_store(client, request)
        except errors.MailboxNotFoundError:
            with suppress(errors.AlreadyExistsError):  # A concurrent request has created it.
                await self._create_mailbox(role)
            response = await call_store(client, request)
        return response

    async def _create_mailbox(self, role: MailboxRole) -> None:
        """Give a role to a mailbox that has a customary name for it, or else to a new mailbox."""
        mailboxes = await self.store.list_mailboxes(self.account_id, consistency=Consistency.LEASE)
        paths = split_paths(mailboxes)
        for each in mailboxes:
            if not each.role and suggest_role(paths[each.id]) is role:
                await self.store.update_mailbox(self.account_id, each.id, role=role)
                return
        name = DEFAULT_MAILBOXES[role]
        await self.store.create_mailbox(self.account_id, name, role=role, subscribed=True)
