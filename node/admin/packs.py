"""PackService, through which operators check and repair packs, and restores create them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import asynccontextmanager
from typing import Any

import grpc

from mailraft.internal.v1 import audit_service_pb2, cold_pb2, pack_service_pb2_grpc, record_pb2
from mailraft.internal.v1 import pack_service_pb2 as pb
from mailraft.node.cold import objects
from mailraft.node.cold.claims import ClaimKeeper
from mailraft.node.cold.pack import PackBody
from mailraft.node.cold.session import COMMAND_DEADLINE_S, ColdContext, LeaderSession
from mailraft.node.cold.shard import ColdShard
from mailraft.node.common.interfaces import META_GROUP, GroupId
from mailraft.node.engine import keys
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.cold.rows import Position
from mailraft.node.mailstore.queries import queries
from mailraft.node.repair import pack_repair
from mailraft.node.repair.lost_messages import LostMessageSearch
from mailraft.node.repair.pack_scrub import READ_EVERY_DAYS, PackScrub
from mailraft.node.replica.shard import Replica
from mailraft.node.services import validate
from mailraft.objects.s3 import BucketError
from mailraft.v1 import common_pb2
from mailraft.wire import errors, feature_levels

RESTORED_BODIES_MAX, MOVED_MESSAGES_MAX = 1_000, 20_000
LISTED_MESSAGES_MAX = 1_000
_ROWS_PER_SLICE = 256  # The event loop runs other tasks after this many rows.

Context = grpc.aio.ServicerContext[Any, Any]


class PackService(pack_service_pb2_grpc.PackServiceServicer):
    """The internal gRPC service for the packs of the shards that this node leads."""

    def __init__(
        self,
        cold: ColdContext,
        replicas: Mapping[GroupId, Replica],
        scrub: PackScrub,
        get_shard: Callable[[Replica], ColdShard],
        claims: ClaimKeeper,
        feature_level: Callable[[], int],
    ) -> None:
        self._cold, self._replicas, self._scrub = cold, replicas, scrub
        self._get_shard, self._claims, self._feature_level = get_shard, claims, feature_level
        # A check or a repair holds a pack in memory, so a node runs one at a time.
        self._is_busy = False

    async def CheckPacks(  # noqa: N802  # the name of the RPC
        self, request: pb.CheckPacksRequest, context: Context
    ) -> AsyncIterator[pb.CheckPacksResponse]:
        async with self._lead(request.group, context) as session, self._reserve():
            days = set(range(READ_EVERY_DAYS) if request.read else ())
            check = self._scrub.create_check(session, days)
            positions: list[Position] = []
            async for lost in self._scrub.iter_lost(check, request.group):
                if request.list_messages:
                    positions += lost.bodies[: LISTED_MESSAGES_MAX - len(positions)]
                yield pb.CheckPacksResponse(
                    lost=pb.LostPack(problem=lost.problem, bodies=_to_protos(lost.bodies))
                )
            for reference in await _list_references(session.replica, positions):
                yield pb.CheckPacksResponse(reference=reference)
        totals = pb.PackTotals(packs=check.packs, read_packs=check.read_packs)
        yield pb.CheckPacksResponse(totals=totals)

    async def SalvagePacks(  # noqa: N802  # the name of the RPC
        self, request: pb.SalvagePacksRequest, context: Context
    ) -> pb.SalvagePacksResponse:
        async with self._lead(request.group, context) as session, self._reserve():
            return pb.SalvagePacksResponse(bodies=await self._scrub.salvage(session))

    async def RestoreBodies(  # noqa: N802  # the name of the RPC
        self, request: pb.RestoreBodiesRequest, context: Context
    ) -> pb.RestoreBodiesResponse:
        async with self._lead(request.group, context) as session:
            _check_count("bodies", len(request.bodies), RESTORED_BODIES_MAX)
            copies = [PackBody(each.index, each.ordinal, each.stored) for each in request.bodies]
            _, rejected = await pack_repair.restore_bodies(session, copies)
            return pb.RestoreBodiesResponse(rejected=_to_protos(rejected))

    async def MoveMessages(  # noqa: N802  # the name of the RPC
        self, request: pb.MoveMessagesRequest, context: Context
    ) -> pb.MoveMessagesResponse:
        async with self._lead(request.group, context) as session:
            count = sum(len(each.messages) for each in request.accounts)
            _check_count("messages", count, MOVED_MESSAGES_MAX)
            if self._feature_level() < feature_levels.COLD_STORAGE:
                raise errors.FeatureNotEnabledError(
                    "cold storage requires `mailraft upgrade finalize`"
                )
            if session.settings.recall:
                return pb.MoveMessagesResponse()
            positions: list[Position] = []
            for each in request.accounts:
                positions += await _locate_bodies(session.replica, each)
            moved = await self._get_shard(session.replica).move_now(positions)
            return pb.MoveMessagesResponse(bodies=moved)

    async def DropUnknownPacks(  # noqa: N802  # the name of the RPC
        self, request: pb.DropUnknownPacksRequest, context: Context
    ) -> pb.DropUnknownPacksResponse:
        async with self._lead(request.group, context) as session, self._reserve():
            if request.validate_only:
                count = len(await objects.find_unknown_packs(session))
            else:
                count = await pack_repair.drop_unknown_packs(session)
            return pb.DropUnknownPacksResponse(packs=count)

    async def DetachPacks(  # noqa: N802  # the name of the RPC
        self, request: pb.DetachPacksRequest, context: Context
    ) -> pb.DetachPacksResponse:
        async with self._lead(request.group, context) as session:
            feature_levels.require(feature_levels.COLD_CLAIMS, self._feature_level())
            if not request.validate_only:
                await session.propose(cold_pb2.ColdCommand(begin_detach=cold_pb2.BeginDetach()))
            return pb.DetachPacksResponse()

    async def ClaimPacks(  # noqa: N802  # the name of the RPC
        self, request: pb.ClaimPacksRequest, context: Context
    ) -> pb.ClaimPacksResponse:
        async with self._lead(request.group, context) as session:
            feature_levels.require(feature_levels.COLD_CLAIMS, self._feature_level())
            count = await self._claims.take_over(session, dry_run=request.validate_only)
            return pb.ClaimPacksResponse(other_claims=count)

    @asynccontextmanager
    async def _lead(self, group: GroupId, context: Context) -> AsyncIterator[LeaderSession]:
        """Yield a session with a current view, and abort the call with the errors of the block."""
        try:
            replica = self._replicas.get(group)
            if replica is None or replica.is_witness or group == META_GROUP:
                raise errors.ShardNotFoundError(f"this node has no full replica of shard {group}")
            if not replica.leadership.leading:
                raise replica.not_leader_error()
            session = LeaderSession(self._cold, replica)
            deadline_s = self._cold.now_s() + COMMAND_DEADLINE_S
            await replica.read(common_pb2.CONSISTENCY_LINEARIZABLE, deadline_s=deadline_s)
            yield session
        except BucketError as error:
            await errors.abort(context, errors.UnavailableError(f"shard {group}: {error}"))
        except errors.MailraftError as error:
            await errors.abort(context, error)

    @asynccontextmanager
    async def _reserve(self) -> AsyncIterator[None]:
        if self._is_busy:
            raise errors.JobConflictError(
                "another check or repair of packs is running on this node"
            )
        self._is_busy = True
        try:
            yield
        finally:
            self._is_busy = False


async def _list_references(
    replica: Replica, positions: Iterable[Position]
) -> list[audit_service_pb2.LostReference]:
    """Return the first messages and uploads that refer to some bodies."""
    references: list[audit_service_pb2.LostReference] = []
    for step in LostMessageSearch(replica.view.pin(), positions).steps():
        references += step.references
        if len(references) >= LISTED_MESSAGES_MAX:
            break
        await asyncio.sleep(0)
    return references[:LISTED_MESSAGES_MAX]


async def _locate_bodies(replica: Replica, account: pb.AccountMessages) -> list[Position]:
    validate.check_account_id(account.account_id)
    prefix, positions = account_key_prefix(account.account_id), list[Position]()
    for count, number in enumerate(account.messages, 1):
        stored = replica.view.get(keys.message_record(prefix, number))
        if stored is not None:
            body = queries.locate_body(replica.view, record_pb2.MessageRecord.FromString(stored))
            positions += [(each.index, each.ordinal) for each in body.parts or (body,)]
        if not count % _ROWS_PER_SLICE:
            await asyncio.sleep(0)
    return positions


def _check_count(name: str, count: int, count_max: int) -> None:
    if count > count_max:
        raise errors.BadFieldError(f"a call may have at most {count_max} {name}")


def _to_protos(positions: Iterable[Position]) -> list[record_pb2.BodyPosition]:
    return [record_pb2.BodyPosition(index=index, ordinal=ordinal) for index, ordinal in positions]
