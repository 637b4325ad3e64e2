"""The table of handlers for all methods of mailraft.v1, and their registration on a server."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import grpc
from grpc_health.v1 import health, health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection

from mailraft.node.services.accounts import logins, mailboxes
from mailraft.node.services.accounts.accounts import Accounts
from mailraft.node.services.base import Node, Service, generic_handler, service
from mailraft.node.services.batch import Batch
from mailraft.node.services.cluster import Cluster, Maps
from mailraft.node.services.reading import blobs, messages
from mailraft.node.services.reading.search import Searches
from mailraft.node.services.reading.structure import Structures
from mailraft.node.services.reading.threads import Threads
from mailraft.node.services.steps import Steps
from mailraft.node.services.watching import changes
from mailraft.node.services.watching.watch import Watch
from mailraft.node.services.watching.watch_shard import WatchShard
from mailraft.node.services.writing import expunge, moves
from mailraft.node.services.writing.append import AppendMessages
from mailraft.node.services.writing.delivery import DeliverMessages
from mailraft.node.services.writing.keywords import ModifyKeywords
from mailraft.node.services.writing.uploads import Uploads
from mailraft.node.services.writing.waiting import WaitCommitted
from mailraft.v1 import (
    account_pb2,
    batch_pb2,
    blob_pb2,
    cluster_pb2,
    login_pb2,
    mailbox_pb2,
    message_service_pb2,
)
from mailraft.wire.server import tunnel


def services_of(node: Node, maps: Maps, version: str, stopping: asyncio.Event) -> list[Service]:
    accounts, cluster, steps = Accounts(), Cluster(node, maps, version), Steps()
    lists = messages.Lists(steps)
    mail = (
        service(
            account_pb2.DESCRIPTOR.services_by_name["AccountService"],
            accounts.CreateAccount,
            accounts.GetAccount,
            accounts.ListAccounts,
            accounts.UpdateAccount,
            accounts.DeleteAccount,
        ),
        service(
            mailbox_pb2.DESCRIPTOR.services_by_name["MailboxService"],
            mailboxes.CreateMailbox,
            mailboxes.GetMailbox,
            mailboxes.ListMailboxes,
            mailboxes.UpdateMailbox,
            mailboxes.DeleteMailbox,
        ),
        service(
            message_service_pb2.DESCRIPTOR.services_by_name["MessageService"],
            DeliverMessages,
            AppendMessages,
            ModifyKeywords,
            moves.UpdateMemberships,
            moves.MoveMessages,
            moves.CopyMessages,
            expunge.ExpungeMessages,
            expunge.UndeleteMessages,
            messages.GetMessage,
            messages.BatchGetMessages,
            lists.ListMessages,
            lists.ListUids,
            Searches(steps).SearchMessages,
            Threads(steps).BatchGetThreads,
            changes.ListChanges,
            changes.ListMailboxChanges,
            WaitCommitted,
            Watch(node, stopping).Watch,
            WatchShard(stopping).WatchShard,
        ),
        service(
            blob_pb2.DESCRIPTOR.services_by_name["BlobService"],
            blobs.GetBlob,
            blobs.DownloadBlob,
            Structures().GetStructure,
            Uploads().UploadBlob,
        ),
    )
    return [
        *mail,
        service(
            login_pb2.DESCRIPTOR.services_by_name["LoginService"],
            logins.SetPassword,
            logins.DeletePassword,
            logins.ListPasswords,
            logins.ExportPasswords,
            logins.PasswordChecks().CheckPassword,
            logins.SetAlias,
            logins.DeleteAlias,
            logins.GetAlias,
            logins.ListAliases,
        ),
        service(batch_pb2.DESCRIPTOR.services_by_name["BatchService"], Batch(mail).Execute),
        service(
            cluster_pb2.DESCRIPTOR.services_by_name["ClusterService"],
            cluster.GetClusterMap,
            cluster.WatchClusterMap,
            cluster.ListNodes,
            cluster.GetShard,
            cluster.ListShards,
            cluster.Locate,
            cluster.GetCapabilities,
        ),
    ]


async def register(
    server: grpc.aio.Server,
    node: Node,
    maps: Maps,
    version: str,
    stopping: asyncio.Event | None = None,
    *,
    extra: Sequence[Service] = (),
) -> health.aio.HealthServicer:
    """Adds the services of mailraft.v1, health and reflection; to be awaited before server.start().

    Answers the health servicer, in which each service is SERVING. The server needs an Interceptor.
    stopping: set before server.stop(), it ends the streams that have no end of their own.
    extra: services of the composition root.
    """
    stopping = stopping or asyncio.Event()
    services = [*services_of(node, maps, version, stopping), *extra]
    handlers = [generic_handler(each, node) for each in services]
    server.add_generic_rpc_handlers((*handlers, tunnel.handler(handlers, stopping)))
    names = [each.descriptor.full_name for each in services]
    servicer = health.aio.HealthServicer()
    health_pb2_grpc.add_HealthServicer_to_server(servicer, server)
    reflection.enable_server_reflection(
        (*names, tunnel.SERVICE, health.SERVICE_NAME, reflection.SERVICE_NAME), server
    )
    for name in ("", *names):
        await servicer.set(name, health_pb2.HealthCheckResponse.SERVING)
    return servicer
