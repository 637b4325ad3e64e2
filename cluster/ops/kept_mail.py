"""Checks whether the copies that nodes keep after a forced recovery have what the cluster lacks."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

import grpc

from mailraft.accounts.copy.documents import format_marker_name
from mailraft.client import AsyncClient, Consistency
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.cluster.backup.restoring.comparison import (
    OldAccount,
    compare_account,
    find_renamed_account,
    select_point,
)
from mailraft.cluster.backup.restoring.lost_changes import ChangeStatus, LostChange
from mailraft.cluster.backup.restoring.lost_comparison import (
    compare_settings,
    may_have_lost_changes,
)
from mailraft.cluster.backup.restoring.lost_names import NameComparison, SurvivalBounds
from mailraft.cluster.backup.restoring.snapshot_source import format_identity
from mailraft.cluster.backup.shard_map import collect_possible_slots, count_recoveries_of
from mailraft.cluster.backup.time_format import format_time
from mailraft.internal.v1 import recovery_service_pb2 as pb
from mailraft.internal.v1.record_pb2 import DivergencePointRecord
from mailraft.internal.v1.recovery_service_pb2_grpc import RecoveryServiceStub
from mailraft.node.common.interfaces import META_GROUP, is_witness
from mailraft.node.consensus.forcing import count_forced_recoveries, history_number
from mailraft.v1.account_pb2 import Account
from mailraft.wire import documents, errors
from mailraft.wire.data_kinds import Operation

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
    # The number of other lost changes that the cluster still lacks, by account or alias.
    changes: dict[str, int] = field(default_factory=dict)

    @property
    def state(self) -> str:
        """The word "missing", "unchecked", or "none" if the cluster lacks nothing."""
        if self.missing or self.changes:
            return "missing"
        return "unchecked" if self.unchecked else "none"

    def describe(self) -> str:
        """Return the result as the predicate of a sentence about the copy."""
        parts = []
        if self.missing:
            parts.append(f"has {_describe_counts(self.missing, 'messages')}")
        if self.unchecked:
            parts.append(f"could not be checked: {'; '.join(self.unchecked)}")
        if not parts:
            parts.append("has no messages that the cluster lacks")
        if self.changes:
            parts.append(f"it has {_describe_counts(self.changes, 'other changes')}")
        if self.queued:
            parts.append(f"it has {self.queued} queued outgoing mails, which only --requeue sends")
        if self.newest_change_time_ms:
            parts.append(f"its newest change is from {format_time(self.newest_change_time_ms)}")
        return "; ".join(parts)

    def add_changes(self, changes: Iterable[LostChange]) -> None:
        """Count those of some lost changes that the cluster still lacks."""
        for each in changes:
            if each.status is not ChangeStatus.SETTLED:
                self.changes[each.name] = self.changes.get(each.name, 0) + 1


def _describe_counts(counts: Mapping[str, int], noun: str) -> str:
    names = sorted(counts)
    shown = ", ".join(names[:NAMES_SHOWN_MAX])
    if len(names) > NAMES_SHOWN_MAX:
        shown += f" and {len(names) - NAMES_SHOWN_MAX} more accounts"
    return f"{sum(counts.values())} {noun} that the cluster lacks ({shown})"


class KeptMailChecker:
    """Compares kept copies with the cluster by the same rules as a restore from them."""

    def __init__(self, client: AsyncClient, nodes: BackupNodeClient) -> None:
        self._client = client
        self._nodes = nodes
        self._names = NameComparison(client, nodes)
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
        changes = Counter[str]()
        for replica in filter(self._precedes_recovery, replicas):
            found = await self._check_replica(node, replica)
            missing.update(found.missing)
            changes.update(found.changes)
            result.queued += found.queued
            result.unchecked += [f"shard {replica.group}: {each}" for each in found.unchecked]
            result.newest_change_time_ms = max(result.newest_change_time_ms, replica.clock_ms)
        result.missing = dict(missing)
        result.changes = dict(changes)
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
            cluster_id=self._nodes.map.cluster_id,
            copy=replica.copy,
            group=replica.group,
            with_settings=True,
        )
        stub = RecoveryServiceStub(self._nodes.get_channel(node))
        call = stub.ListCopiedMail(request, timeout=LIST_S_MAX)
        # An account is compared when the next one begins, because it may have several parts.
        account = pb.CopiedAccount()
        points: Sequence[DivergencePointRecord] = ()
        bounds = SurvivalBounds()
        saved_names: pb.CopiedNames | None = None
        try:
            async for response in call:
                if response.HasField("names"):
                    saved_names = saved_names or pb.CopiedNames()
                    saved_names.MergeFrom(response.names)
                names = [each.account_id for each in response.accounts]
                points_by_name = await self._nodes.fetch_divergence_points(names)
                for part in response.accounts:
                    if part.account_id != account.account_id:
                        await self._compare_account(account, points, history, bounds, result)
                        account = pb.CopiedAccount()
                        points = points_by_name[part.account_id]
                    account.MergeFrom(part)
        except grpc.aio.AioRpcError as error:
            raise errors.from_rpc_error(error) from None
        finally:
            call.cancel()
        await self._compare_account(account, points, history, bounds, result)
        if saved_names is None:
            result.unchecked.append("the node needs an upgrade to compare anything but mail")
            return
        slots = collect_possible_slots(self._nodes.map, replica.group)
        result.add_changes(await self._names.compare(saved_names, history, slots, bounds))

    async def _compare_account(
        self,
        account: pb.CopiedAccount,
        points: Sequence[DivergencePointRecord],
        history: int,
        bounds: SurvivalBounds,
        result: KeptMail,
    ) -> None:
        name = account.account_id
        if not name or history >= count_recoveries_of(self._nodes.map, name):
            return
        point = select_point(points, history, account.created_ms)
        old = OldAccount(name, account.created_ms, account.creation, point)
        if point.modseq:
            times = account.change_times_ms
            survived = (times[modseq] for modseq in times if modseq <= point.modseq)
            bounds.add(name, max(survived, default=0))
        saved = pb.CopiedSettings.FromString(b"".join(account.settings_parts))
        is_changed = may_have_lost_changes(
            old, saved.record.modseq, (each.modseq for each in saved.passwords)
        )
        queued = sum(each > point.modseq for each in account.queued_modseqs)
        result.queued += queued
        if not is_changed and all(map(old.has_survived, account.messages)):
            return
        live, is_continued = await self._find_successor(old, saved)
        comparison = await compare_account(self._client, self._nodes, old, account.messages, live)
        if comparison.missing:
            result.missing[name] = len(comparison.missing)
        if queued and live is not None:
            result.queued -= min(queued, await self._count_requeued(old, saved, live))
        if is_changed and is_continued:
            is_renamed = live is not None and live.account_id != name
            settings = await compare_settings(
                self._client,
                self._nodes,
                old,
                saved,
                live,
                comparison.ledger,
                history=history,
                operation=Operation.RESTORE_INTO if is_renamed else Operation.RESTORE,
            )
            result.add_changes(settings.changes)

    async def _find_successor(
        self, old: OldAccount, saved: pb.CopiedSettings
    ) -> tuple[Account | None, bool]:
        """Return the account that may have the mail of an old one, and whether it continues that.

        The deletion of an account supersedes its lost changes, except for its mail.
        """
        name = old.account_id
        try:
            live = await self._client.get_account(name, consistency=Consistency.LINEARIZABLE)
        except errors.AccountNotFoundError as error:
            is_deleted = old.is_deleted_since(error, saved.predecessor_deleted_ms)
            renamed = await find_renamed_account(self._client, name)
            return renamed, renamed is not None or not is_deleted
        return live, old.is_continued_by(live)

    async def _count_requeued(
        self, old: OldAccount, saved: pb.CopiedSettings, live: Account
    ) -> int:
        """Count the lost outgoing mails that a restore has queued again."""
        prefix = documents.RESTORE_MARKERS.prefix
        listing = self._client.list_documents(
            live.account_id, prefix, consistency=Consistency.LINEARIZABLE
        )
        markers = {each.name async for each in listing}
        identity = format_identity(old.account_id, old.created_ms)
        names = filter(documents.is_queued_mail, (each.name for each in saved.documents))
        return sum(format_marker_name(identity, each) in markers for each in names)
