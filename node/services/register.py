"""Binds the handlers of a node to the services of mailraft.v1, and adds them to a gRPC server."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import grpc
from grpc_health.v1 import health

from mailraft.node.common.limited_accounts import LimitedAccounts
from mailraft.node.query_index.cache import QueryCache
from mailraft.node.search_index.manager import SearchIndex
from mailraft.node.services import stale_routes
from mailraft.node.services.accounts import login_state, logins, mailboxes
from mailraft.node.services.accounts.accounts import AccountHandler
from mailraft.node.services.accounts.name_lookup import NameLookupHandler
from mailraft.node.services.accounts.name_search import NameSearchHandler
from mailraft.node.services.base import (
    BoundService,
    HandlerWrapper,
    NodeBackend,
    bind_service,
    create_grpc_handler,
)
from mailraft.node.services.batch import BatchHandler
from mailraft.node.services.cluster import ClusterHandler, Maps
from mailraft.node.services.full_suppression_lists import FullSuppressionLists
from mailraft.node.services.reading import blobs, derived, flags, messages, recoverable
from mailraft.node.services.reading import documents as document_reads
from mailraft.node.services.reading.display import DisplayHandler
from mailraft.node.services.reading.display_thread import DisplayThreadHandler
from mailraft.node.services.reading.mailboxes import MailboxReadHandler
from mailraft.node.services.reading.pages import PageCache
from mailraft.node.services.reading.query import QueryHandler
from mailraft.node.services.reading.query_runner import QueryRunner
from mailraft.node.services.reading.search import SearchHandler
from mailraft.node.services.reading.sort_uids import UidSortHandler
from mailraft.node.services.reading.structure import StructureService
from mailraft.node.services.reading.threads import ThreadHandler
from mailraft.node.services.rights import handlers as rights
from mailraft.node.services.rights.guard import guard_service
from mailraft.node.services.session_relay import SessionRelay
from mailraft.node.services.time_slicing import ReadScheduler
from mailraft.node.services.watching import changes
from mailraft.node.services.watching.watch import WatchHandler
from mailraft.node.services.watching.watch_feed import FeedHandler
from mailraft.node.services.watching.watch_shard import WatchShardHandler
from mailraft.node.services.writing import append, delivery, expunge, keywords, moves, waiting
from mailraft.node.services.writing.documents import DocumentWriteHandler
from mailraft.node.services.writing.uploads import UploadHandler
from mailraft.wire import method_policies
from mailraft.wire.server import tunnel
from mailraft.wire.server.health import add_health_service
from mailraft.wire.server.reflection import add_reflection_service


def create_services(
    node: NodeBackend,
    maps: Maps,
    version: str,
    stopping: asyncio.Event,
    *,
    pages: PageCache | None = None,
    index: SearchIndex | None = None,
    query_cache: QueryCache | None = None,
    limited_accounts: LimitedAccounts | None = None,
    full_lists: FullSuppressionLists | None = None,
) -> list[BoundService]:
    """Create the handlers of a node and bind them to the services of mailraft.v1.

    Handlers are found by name, so a new RPC in one of these modules or classes needs no entry here.
    """
    steps = ReadScheduler()
    runner = QueryRunner(steps, query_cache or QueryCache(), index)
    structures = StructureService()
    display = DisplayHandler(structures)
    accounts = AccountHandler()
    relay = SessionRelay(node, stopping, limited_accounts or LimitedAccounts())
    document_writes = DocumentWriteHandler(full_lists or FullSuppressionLists(node))
    services = [
        bind_service("AccountService", accounts, NameSearchHandler()),
        bind_service("MailboxService", mailboxes, MailboxReadHandler(runner), recoverable),
        bind_service(
            "MessageService",
            append,
            changes,
            changes.ChangeListHandler(runner),
            delivery,
            expunge,
            derived,
            flags.FlagHandler(),
            keywords.KeywordHandler(runner),
            messages,
            moves,
            moves.MoveHandler(runner),
            recoverable,
            waiting,
            messages.MessageBatchHandler(index),
            messages.ListingHandler(steps, pages or PageCache()),
            SearchHandler(steps, index, runner),
            ThreadHandler(steps, runner),
            WatchHandler(node, stopping),
            WatchShardHandler(stopping),
        ),
        bind_service("QueryService", QueryHandler(steps, runner), UidSortHandler(steps, runner)),
        bind_service("FeedService", FeedHandler(stopping)),
        bind_service("BlobService", blobs, structures, UploadHandler()),
        bind_service("DisplayService", display, DisplayThreadHandler(runner, display)),
        bind_service("DocumentService", document_reads, document_writes),
        bind_service(
            "LoginService",
            logins,
            login_state,
            logins.PasswordCheckHandler(),
            NameLookupHandler(accounts),
        ),
        bind_service("RightsService", rights),
        bind_service("SessionService", relay),
    ]
    services = [guard_service(stale_routes.guard_reads(each)) for each in services]
    return [
        *services,
        bind_service("BatchService", BatchHandler(services)),
        guard_service(bind_service("ClusterService", ClusterHandler(node, maps, version), relay)),
    ]


async def register(
    server: grpc.aio.Server,
    node: NodeBackend | None = None,
    maps: Maps | None = None,
    version: str | None = None,
    stopping: asyncio.Event | None = None,
    *,
    extra: Sequence[BoundService] = (),
    shards: NodeBackend | None = None,
    pages: PageCache | None = None,
    index: SearchIndex | None = None,
    wrap: HandlerWrapper | None = None,
    query_cache: QueryCache | None = None,
    limited_accounts: LimitedAccounts | None = None,
    full_lists: FullSuppressionLists | None = None,
) -> health.aio.HealthServicer:
    """Add the mailraft.v1, health and reflection services to a server that has not started yet.

    Returns the health servicer, in which every service is SERVING. Authorization, rate limits and
    tunnels (streams that multiplex unary calls) are available only if the server was created with
    an Interceptor.

    The arguments `node`, `maps` and `version` are required. They have defaults only so that `node`
    can also be passed as `shards`, its name in release 0.3.0. Set the event `stopping` before
    `server.stop()` to end the streams that never end by themselves. `extra` lists additional
    services to serve, such as those of the control plane. `pages` and `query_cache` replace the
    default caches. Without an `index`, searches read every message. `wrap` applies to a tunneled
    call only if the node has no handler for it.
    """
    node = shards if node is None else node
    if node is None or maps is None or version is None:
        raise TypeError("register() requires the arguments node, maps and version")
    stopping = stopping or asyncio.Event()
    services = [
        *create_services(
            node,
            maps,
            version,
            stopping,
            pages=pages,
            index=index,
            query_cache=query_cache,
            limited_accounts=limited_accounts,
            full_lists=full_lists,
        ),
        *map(guard_service, extra),
    ]
    handlers = [create_grpc_handler(each, node) for each in services]
    wrapped = () if wrap is None else tuple(wrap(handlers, stopping))
    tunnels = tunnel.create_handler((*handlers, *wrapped), stopping)
    server.add_generic_rpc_handlers((*wrapped, *handlers, tunnels))
    names = [each.descriptor.full_name for each in services]
    if wrap is not None:
        forwarded = method_policies.load_gateway_methods().values()
        names += {each.descriptor.containing_service.full_name for each in forwarded} - set(names)
    add_reflection_service(server, (*names, tunnel.SERVICE, health.SERVICE_NAME))
    return await add_health_service(server, names)
