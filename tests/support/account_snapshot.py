"""Snapshots of an account from every replica, used to check that a call changed nothing."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

import grpc

from mailraft.v1 import (
    account_pb2,
    blob_pb2,
    cluster_pb2,
    common_pb2,
    mailbox_pb2,
    message_pb2,
    message_service_pb2,
)
from mailraft.wire import tokens
from plain_stubs import CALL_DEADLINE_S, ProcessStubs, decode_rpc_error

INBOX = common_pb2.MAILBOX_ROLE_INBOX
PAGE_SIZE = 1_000
# The ordinals of the bodies that one log entry could have left behind.
ORDINALS = range(2)


@dataclass(frozen=True, slots=True)
class AccountSnapshot:
    """The readable state of an account. Two snapshots are equal only if all of it is equal."""

    state: str
    account: bytes  # quota, usage and counters
    mailboxes: tuple[bytes, ...]  # including their counters
    messages: tuple[bytes, ...]  # the messages in INBOX
    uids: tuple[int, ...]


async def take_snapshot(
    router: ProcessStubs, shard: cluster_pb2.Shard, account: str
) -> tuple[AccountSnapshot, int]:
    """Return the account's current snapshot and the log index at which it was read.

    Fail if two replicas return different data.
    """
    now = common_pb2.ReadOptions(consistency=common_pb2.CONSISTENCY_LINEARIZABLE)
    request = account_pb2.GetAccountRequest(account_id=account, read_options=now)
    newest = await router.accounts.GetAccount(request, timeout=CALL_DEADLINE_S)
    snapshots = [
        await _read_from_replica(router, account, newest.state, replica.replica_id)
        for replica in shard.replicas
    ]
    assert set(snapshots) == {snapshots[0]}, (
        "replicas of one shard return different data for the same state"
    )
    return snapshots[0], newest.served.index


@asynccontextmanager
async def assert_unchanged(
    router: ProcessStubs, shard: cluster_pb2.Shard, *accounts: str
) -> AsyncIterator[None]:
    """Fail if the enclosed block changes any of the accounts, which must be on one shard.

    The block must not leave hidden data either: no log entry written in the meantime may hold a
    body that one of the accounts can read.
    """
    before = [await take_snapshot(router, shard, account) for account in accounts]
    yield
    after = [await take_snapshot(router, shard, account) for account in accounts]
    for account, (old, first), (new, last) in zip(accounts, before, after, strict=True):
        assert new == old, f"{account} has changed"
        creation_index = tokens.decode_state(new.state).creation_index
        for index in range(first + 1, last + 1):
            for ordinal in ORDINALS:
                assert not await _is_blob_readable(
                    router, account, tokens.format_blob_id(index, ordinal, creation_index)
                )


async def _read_from_replica(
    router: ProcessStubs, account: str, state: str, replica: int
) -> AccountSnapshot:
    options = common_pb2.ReadOptions(
        consistency=common_pb2.CONSISTENCY_SESSION, min_state=state, require_replica=replica
    )
    account_reply = await router.accounts.GetAccount(
        account_pb2.GetAccountRequest(account_id=account, read_options=options),
        timeout=CALL_DEADLINE_S,
    )
    mailboxes = await router.mailboxes.ListMailboxes(
        mailbox_pb2.ListMailboxesRequest(
            account_id=account, read_options=options, page_size=PAGE_SIZE
        ),
        timeout=CALL_DEADLINE_S,
    )
    messages = await router.messages.ListMessages(
        message_service_pb2.ListMessagesRequest(
            account_id=account,
            read_options=options,
            mailbox_role=INBOX,
            page_size=PAGE_SIZE,
            view=message_pb2.MESSAGE_VIEW_BASIC,
        ),
        timeout=CALL_DEADLINE_S,
    )
    uids = await router.messages.ListUids(
        message_service_pb2.ListUidsRequest(
            account_id=account, read_options=options, mailbox_role=INBOX
        ),
        timeout=CALL_DEADLINE_S,
    )
    for reply in (account_reply, mailboxes, messages, uids):
        assert reply.state == state, "the account was changed concurrently"
        assert reply.served.replica_id == replica
    assert not mailboxes.next_page_token
    assert not messages.next_page_token
    return AccountSnapshot(
        state,
        account_reply.account.SerializeToString(deterministic=True),
        tuple(each.SerializeToString(deterministic=True) for each in mailboxes.mailboxes),
        tuple(each.SerializeToString(deterministic=True) for each in messages.messages),
        tuple(uids.ranges),
    )


async def _is_blob_readable(router: ProcessStubs, account: str, blob_id: str) -> bool:
    request = blob_pb2.GetBlobRequest(account_id=account, blob_id=blob_id)
    try:
        await router.blobs.GetBlob(request, timeout=CALL_DEADLINE_S)
    except grpc.aio.AioRpcError as error:
        if decode_rpc_error(error).reason == "BLOB_NOT_FOUND":
            return False
        raise
    return True
