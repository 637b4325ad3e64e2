"""Gives each grant the pointer through which its grantee finds it, whichever client granted it.

SetRights stores the pointers after its commit, so that a denied call writes nothing, and so that
rights can be reduced while the grantee's shard is down. The grant itself is the record of intent.
The leader retries what has failed, and each new leader checks all grants of its shard once. That
check also covers the grants of earlier releases, and the pointers that a restore or a forced
recovery of the grantee's shard has lost.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Final
from weakref import WeakKeyDictionary

from mailraft.common.background import BackgroundTask, OnFailure
from mailraft.common.concurrency import run_concurrently
from mailraft.internal.v1 import record_pb2
from mailraft.internal.v1.share_pointer_service_pb2 import WriteSharePointerRequest
from mailraft.node.common.interfaces import GroupId
from mailraft.node.common.throttle import Throttle
from mailraft.node.engine import keys
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.queries import queries
from mailraft.node.mailstore.rights import grants
from mailraft.node.mailstore.splits import ownership
from mailraft.node.replica.shard import Replica
from mailraft.node.replica.worklist import ReplicaWorklist
from mailraft.node.services.base import NodeBackend
from mailraft.node.services.names.shard_calls import PointerClient
from mailraft.node.services.rights.pointer_service import SharePointerService
from mailraft.v1 import common_pb2
from mailraft.v1.common_pb2 import Grantee
from mailraft.wire import errors, feature_levels, limits, reserved_attributes, tokens
from mailraft.wire.name_search import GROUP_ACCOUNT_PREFIX
from mailraft.wire.share_pointers import list_holder_ids
from mailraft.wire.slots import compute_slot

log = logging.getLogger(__name__)

POLL_S: Final = 5.0
POINTER_TIMEOUT_S = 3.0
# A command whose call has ended can still be committed, so its owner is checked for this long.
LATE_COMMIT_S: Final = 60.0
CONCURRENT_WRITES_MAX: Final = 32
PAGE_ROWS = 100
ACCOUNTS_PER_S: Final = 2_000
POINTERS_PER_S: Final = 100
PENDING_OWNERS_MAX: Final = 10_000  # The scan of a shard pauses at this number.


@dataclass(slots=True)
class _ShardProgress:
    """What remains to be checked in one shard."""

    generation: tuple[int, int] | None = None  # The term and the recovery round of the scan.
    after: str | None = None  # The last account that was scanned, or None after the scan.
    # The owners whose pointers may be missing, each with the time until which it is checked.
    pending: dict[str, float] = field(default_factory=dict)


class SharePointerWriter:
    """Stores the pointers for the grants in the shards that one node leads.

    The result of `get_recovery_round` changes with each forced recovery in the cluster.
    """

    def __init__(
        self,
        node: NodeBackend,
        client: PointerClient,
        leaders: ReplicaWorklist,
        throttle: Throttle,
        get_recovery_round: Callable[[], int],
    ) -> None:
        self._node = node
        self._client = client
        self._leaders = leaders
        self._throttle = throttle
        self._get_recovery_round = get_recovery_round
        self._local = SharePointerService(node)
        self._progress: WeakKeyDictionary[Replica, _ShardProgress] = WeakKeyDictionary()

    async def write(
        self, replica: Replica, owner_id: str, grantees: Iterable[Grantee], deadline_s: float
    ) -> None:
        """Store the pointers for committed grants, or else leave them to the background task."""
        # The grants are valid already, so the caller must get its response in time.
        deadline_s = (self._node.now_s() + deadline_s) / 2
        if not await self._store(replica, owner_id, grantees, set(), deadline_s, renew=True):
            self.postpone(replica, owner_id, 0.0)

    def postpone(self, replica: Replica, owner_id: str, duration_s: float = LATE_COMMIT_S) -> None:
        """Have the background task check the pointers to an owner."""
        if _read_owner(replica, owner_id) is not None:
            pending = self._progress.setdefault(replica, _ShardProgress()).pending
            pending[owner_id] = max(pending.get(owner_id, 0.0), self._node.now_s() + duration_s)
            self._leaders.add(replica.group)

    def declare_task(self) -> BackgroundTask:
        return BackgroundTask(
            "share pointers", self.run_once, interval_s=POLL_S, on_failure=OnFailure.RETRY
        )

    async def run_once(self) -> None:
        """Check the grants that may lack a pointer, in each shard that this node leads."""
        if self._node.cluster.feature_level < feature_levels.SHARE_POINTERS:
            return
        failed_shards: set[GroupId] = set()
        for replica in self._leaders.list_pending():
            progress = self._progress.setdefault(replica, _ShardProgress())
            try:
                await self._scan(replica, progress)
            except errors.MailraftError as error:
                log.info("shard %d: the check of shares is postponed: %s", replica.group, error)
                continue
            # In this order, an owner that keeps failing cannot always precede the same others.
            for owner_id in reversed(list(progress.pending)):
                until_s = progress.pending.pop(owner_id)
                is_last_check = self._node.now_s() >= until_s
                is_stored = False
                try:
                    is_stored = await self._check_owner(replica, owner_id, failed_shards)
                finally:
                    if not (is_stored and is_last_check):
                        progress.pending.setdefault(owner_id, until_s)
            if progress.after is None and not progress.pending:
                self._leaders.dismiss(replica)

    async def _scan(self, replica: Replica, progress: _ShardProgress) -> None:
        """Make the accounts that have grants pending, once in each generation."""
        generation = (replica.leadership.term, self._get_recovery_round())
        if progress.generation != generation:
            # A new leader may have yet to apply the last grants of its predecessor.
            deadline_s = self._node.now_s() + POLL_S
            await replica.read(common_pb2.CONSISTENCY_LINEARIZABLE, deadline_s=deadline_s)
            progress.generation = generation
            progress.after = ""
        while progress.after is not None and len(progress.pending) < PENDING_OWNERS_MAX:
            if replica.stopped or not replica.leadership.leading:
                return
            view = replica.view
            slots = ownership.read_slots(view)
            page = list(islice(queries.scan_account_names(view, progress.after, slots), PAGE_ROWS))
            for owner_id, prefix in page:
                if view.get(keys.grant_summary(prefix)) is not None:
                    progress.pending.setdefault(owner_id, 0.0)
            progress.after = page[-1][0] if len(page) == PAGE_ROWS else None
            await self._throttle.pace(0, len(page), ACCOUNTS_PER_S)

    async def _check_owner(
        self, replica: Replica, owner_id: str, failed_shards: set[GroupId]
    ) -> bool:
        """Store the missing pointers to one owner, and return whether none is left."""
        prefix = account_key_prefix(owner_id)
        first_id = b""
        is_stored = True
        while replica.leadership.leading and _read_owner(replica, owner_id) is not None:
            page = list(
                islice(grants.scan_grantees(replica.view, prefix, b"", first_id), PAGE_ROWS)
            )
            if not page:
                break
            listed = [record for _, record in page if not record.is_unlisted]
            grantees = [grants.to_grant(record, 0, 0).grantee for record in listed]
            is_stored &= await self._store(replica, owner_id, grantees, failed_shards)
            first_id = page[-1][0] + b"\0"
            await self._throttle.pace(0, len(page), POINTERS_PER_S)
        return is_stored

    async def _store(
        self,
        replica: Replica,
        owner_id: str,
        grantees: Iterable[Grantee],
        failed_shards: set[GroupId],
        deadline_s: float = float("inf"),
        *,
        renew: bool = False,
    ) -> bool:
        """Store pointers, and return whether none is left. Each shard is waited for only once."""
        owner = _read_owner(replica, owner_id)
        if owner is None:
            return True
        if any(each.key == reserved_attributes.RENAME_COPY for each in owner.attributes):
            return False  # No pointer may lead to the copy of a rename before that takes over.

        async def store_one(holder_id: str, holder_incarnation: str) -> bool:
            cluster = self._node.cluster
            shard = cluster.shard_of_slot(compute_slot(holder_id))
            if shard in failed_shards:
                return False
            request = WriteSharePointerRequest(
                cluster_id=cluster.cluster_id,
                shard=shard,
                holder_id=holder_id,
                holder_incarnation=holder_incarnation,
                owner_id=owner_id,
                owner_incarnation=tokens.encode_incarnation(
                    owner.restore_epoch, owner.creation_index
                ),
                renew=renew,
            )
            until_s = min(deadline_s, self._node.now_s() + POINTER_TIMEOUT_S)
            try:
                await self._client.call("WriteSharePointer", self._local.write, request, until_s)
            except errors.MailraftError as error:
                if shard not in failed_shards:
                    log.warning("storing the pointer to a share is postponed: %s", error)
                failed_shards.add(shard)
                return False
            return True

        writes = [partial(store_one, *each) for each in set(_list_holders(owner_id, grantees))]
        if not writes:
            return True
        return all(await run_concurrently(writes, min(len(writes), CONCURRENT_WRITES_MAX)))


def _read_owner(replica: Replica, owner_id: str) -> record_pb2.AccountRecord | None:
    """Return an account, or None if it is deleted or has passed to another replica."""
    if replica.stopped or compute_slot(owner_id) not in ownership.read_slots(replica.view):
        return None
    stored = replica.view.get(keys.account_record(account_key_prefix(owner_id)))
    return None if stored is None else record_pb2.AccountRecord.FromString(stored)


def _list_holders(owner_id: str, grantees: Iterable[Grantee]) -> Iterator[tuple[str, str]]:
    """Yield the id and the incarnation of each account that needs a pointer to an owner."""
    is_group = owner_id.startswith(GROUP_ACCOUNT_PREFIX)
    for each in grantees:
        if is_group and each.kind != common_pb2.GRANTEE_KIND_ACCOUNT:
            continue  # Only users can be members of a group.
        if not each.incarnation and each.kind != common_pb2.GRANTEE_KIND_ANYONE:
            continue  # Such a group is known only to the application that names it.
        for holder_id in list_holder_ids(each, owner_id):
            if len(holder_id.encode()) <= limits.ACCOUNT_ID_MAX_BYTES:
                yield holder_id, each.incarnation


def find_pointer_writer(node: NodeBackend) -> SharePointerWriter | None:
    """Return the writer of a node, or None if the node or its cluster is too old to have one."""
    if node.cluster.feature_level < feature_levels.SHARE_POINTERS:
        return None
    return getattr(node, "share_pointers", None)
