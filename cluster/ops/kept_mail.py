"""Checks whether the copies that nodes keep after a forced recovery have mail that is missing."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

import grpc

from mailraft.client import AsyncClient
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.cluster.backup.restoring.comparison import (
    OldAccount,
    compare_account,
    find_account,
    find_renamed_account,
    select_point,
)
from mailraft.cluster.backup.shard_map import count_recoveries_of
from mailraft.cluster.backup.time_format import format_time
from mailraft.internal.v1 import recovery_service_pb2 as pb
from mailraft.internal.v1.record_pb2 import DivergencePointRecord
from mailraft.internal.v1.recovery_service_pb2_grpc import RecoveryServiceStub
from mailraft.node.common.interfaces import META_GROUP, is_witness
from mailraft.node.consensus.forcing import count_forced_recoveries, history_number
from mailraft.wire import errors

SURVEY_S_MAX: Final = 30.0
# A node reads the record of every message in a shard.
LIST_S_MAX: Final = 3600.0
NAMES_SHOWN_MAX: Final = 5


@dataclass(slots=True)
class KeptMail:
    """What one kept copy has that the cluster lacks."""

    newest_change_time_ms: int = 0
    missing: dict[str, int] = field(default_factory=dict)  # The number of messages by account.
    queued: int = 0  # Outgoing mails that were queued in the lost changes, and still waited.
    unchecked: list[str] = field(default_factory=list)  # The parts that could not be compared.

    @property
    def state(self) -> str:
        """The word "missing", "unchecked", or "none" if all mail was found in the cluster."""
        if self.missing:
            return "missing"
        return "unchecked" if self.unchecked else "none"

    def describe(self) -> str:
        """Return the result as the predicate of a sentence about the copy."""
        parts = []
        if self.missing:
            names = sorted(self.missing)
            shown = ", ".join(names[:NAMES_SHOWN_MAX])
            if len(names) > NAMES_SHOWN_MAX:
                shown += f" and {len(names) - NAMES_SHOWN_MAX} more accounts"
            parts.append(
                f"has {sum(self.missing.values())} messages that the cluster lacks ({shown})"
            )
        if self.unchecked:
            parts.append(f"could not be checked: {'; '.join(self.unchecked)}")
        if not parts:
            parts.append("has no messages that the cluster lacks")
        if self.queued:
            parts.append(f"it has {self.queued} queued outgoing mails, which only --requeue sends")
        if self.newest_change_time_ms:
            parts.append(f"its newest change is from {format_time(self.newest_change_time_ms)}")
        return "; ".join(parts)


class KeptMailChecker:
    """Compares kept copies with the cluster by the same rules as a restore from them."""

    def __init__(self, client: AsyncClient, nodes: BackupNodeClient) -> None:
        self._client = client
        self._nodes = nodes
        # Replicas whose logs end with the same entry have the same mail (Raft section 5.3).
        self._by_log_end: dict[tuple[int, int, int], KeptMail] = {}

    async def check(self, node: int, name: str) -> KeptMail:
        """Check one copy on a node. A failure is recorded in the result, and is not raised."""
        result = KeptMail()
        try:
            replicas = await self._survey(node, name)
        except errors.MailraftError as error:
            result.unchecked.append(str(error))
            return result
        missing = Counter[str]()
        for replica in filter(self._precedes_recovery, replicas):
            found = await self._check_replica(node, replica)
            missing.update(found.missing)
            result.queued += found.queued
            result.unchecked += [f"shard {replica.group}: {each}" for each in found.unchecked]
            result.newest_change_time_ms = max(result.newest_change_time_ms, replica.clock_ms)
        result.missing = dict(missing)
        return result

    async def _survey(self, node: int, name: str) -> list[pb.SurveyedReplica]:
        request = pb.SurveyRequest(cluster_id=self._nodes.map.cluster_id)
        stub = RecoveryServiceStub(self._nodes.get_channel(node))
        try:
            survey: pb.SurveyResponse = await stub.Survey(request, timeout=SURVEY_S_MAX)
        except grpc.aio.AioRpcError as error:
            raise errors.from_rpc_error(error) from None
        for each in survey.unread:
            if each.copy == name:
                raise errors.DataLossError(each.reason)
        replicas = [each for each in survey.copies if each.copy == name]
        if not replicas:
            raise errors.DataLossError("no replica was found in it")
        return replicas

    def _precedes_recovery(self, replica: pb.SurveyedReplica) -> bool:
        """Return False for a replica whose shard had no forced recovery after the copy was made."""
        histories = {
            each.id: count_forced_recoveries(each.configuration_version)
            for each in self._nodes.map.shards
        }
        # A shard that only the old site has split off is not in the map.
        current = histories.get(replica.group, max(histories.values()))
        return replica.group != META_GROUP and history_number(replica.last_index) < current

    async def _check_replica(self, node: int, replica: pb.SurveyedReplica) -> KeptMail:
        if is_witness(replica.replica_id):
            return KeptMail(unchecked=["the log of a witness cannot be read without the accounts"])
        log_end = replica.group, replica.last_term, replica.last_index
        if log_end in self._by_log_end:
            return self._by_log_end[log_end]
        result = KeptMail()
        try:
            await self._compare_replica(node, replica, result)
        except errors.UnimplementedError:
            result.unchecked.append("the node needs an upgrade")
        except errors.MailraftError as error:
            result.unchecked.append(str(error))
        else:
            self._by_log_end[log_end] = result
        return result

    async def _compare_replica(
        self, node: int, replica: pb.SurveyedReplica, result: KeptMail
    ) -> None:
        history = history_number(replica.last_index)
        request = pb.ListCopiedMailRequest(
            cluster_id=self._nodes.map.cluster_id, copy=replica.copy, group=replica.group
        )
        stub = RecoveryServiceStub(self._nodes.get_channel(node))
        call = stub.ListCopiedMail(request, timeout=LIST_S_MAX)
        # An account is compared when the next one begins, because it may have several parts.
        account = pb.CopiedAccount()
        points: Sequence[DivergencePointRecord] = ()
        try:
            async for response in call:
                names = [each.account_id for each in response.accounts]
                points_by_name = await self._nodes.fetch_divergence_points(names)
                for part in response.accounts:
                    if part.account_id != account.account_id:
                        await self._compare_account(account, points, history, result)
                        account = pb.CopiedAccount()
                        points = points_by_name[part.account_id]
                    account.MergeFrom(part)
        except grpc.aio.AioRpcError as error:
            raise errors.from_rpc_error(error) from None
        finally:
            call.cancel()
        await self._compare_account(account, points, history, result)

    async def _compare_account(
        self,
        account: pb.CopiedAccount,
        points: Sequence[DivergencePointRecord],
        history: int,
        result: KeptMail,
    ) -> None:
        name = account.account_id
        if not name or history >= count_recoveries_of(self._nodes.map, name):
            return
        point = select_point(points, history, account.created_ms)
        old = OldAccount(name, account.created_ms, account.creation, point)
        result.queued += sum(each > point.modseq for each in account.queued_modseqs)
        if all(map(old.has_survived, account.messages)):
            return
        live = await find_account(self._client, name)
        if live is None:
            live = await find_renamed_account(self._client, name)
        comparison = await compare_account(self._client, self._nodes, old, account.messages, live)
        if comparison.missing:
            result.missing[name] = len(comparison.missing)
