"""The background work of cold storage for one shard, in steps that the leader runs."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence

from mailraft.node.cold import detach, inherited, recall
from mailraft.node.cold.collector import PackCollector
from mailraft.node.cold.mover import Mover
from mailraft.node.cold.pack_reader import PackReader
from mailraft.node.cold.repack import Repacker
from mailraft.node.cold.session import COMMAND_DEADLINE_S, ColdContext, LeaderSession
from mailraft.node.mailstore.cold import rows
from mailraft.node.mailstore.cold.rows import Position
from mailraft.node.replica.shard import Replica
from mailraft.objects.s3 import BucketError
from mailraft.v1 import common_pb2
from mailraft.wire import errors

log = logging.getLogger(__name__)


class ColdShard:
    """Moves, repacks, recalls and deletes for one replica, whenever that replica leads."""

    def __init__(self, context: ColdContext, replica: Replica) -> None:
        self.replica = replica
        self.problem = ""  # Why some work is not proceeding, or "" if all of it is.
        self.has_failed = False  # Whether the last step failed, so that the next one should wait.
        self._context = context
        self._reader = PackReader()
        self._mover, self._recall = Mover(), recall.Recall(self._reader)
        self._collector = PackCollector()
        self._repacker = Repacker(self._reader, self._collector.take_repack_candidates)
        self._current_term = 0  # The last term in which the view was known to be current.

    @property
    def has_candidates(self) -> bool:
        """Whether bodies that are old enough may still be waiting to be moved."""
        return self._mover.has_candidates

    async def step(self) -> bool:
        """Do a bounded amount of each kind of work, and return whether more is due at once.

        A failure of the bucket or of consensus is not raised, but recorded in `problem`.
        """
        replica, problems, has_more = self.replica, [], False
        is_used = self._context.settings().after_ms or rows.read_shard(replica.view) is not None
        if not (is_used and replica.leadership.leading):
            self.problem, self.has_failed = "", False
            return False
        async with self._context.lock:
            session = LeaderSession(self._context, replica)
            for operation, work in self._list_work(session):
                try:
                    await self._wait_until_current(session)
                    has_more |= await work(session)
                except errors.MailraftError as error:
                    problems.append(str(error))
                    break
                except BucketError as error:
                    self._context.metrics.errors.labels(operation).inc()
                    problems.append(str(error))
        self.has_failed = bool(problems)
        problems += self._reader.find_problem(session), self._collector.problem
        problem = next((each for each in problems if each), "")
        if problem and problem != self.problem:
            log.warning("shard %d: cold storage is delayed: %s", replica.group, problem)
        self.problem = problem
        return has_more

    async def move_now(self, positions: Sequence[Position]) -> int:
        """Move bodies whatever their age, and return how many were local until now.

        Cold and deleted bodies are skipped. Raises BucketError or a MailraftError.
        """
        async with self._context.lock:
            session = LeaderSession(self._context, self.replica)
            await self._wait_until_current(session)
            inherited.check_not_splitting(session)
            return await self._mover.move_now(session, positions)

    def _list_work(
        self, session: LeaderSession
    ) -> list[tuple[str, Callable[[LeaderSession], Awaitable[bool]]]]:
        if inherited.lacks_commit(session):
            return []
        if inherited.retains_child(session):
            return [("delete", self._collector.step)]  # It only writes the marker of a history.
        shard = rows.read_shard(session.view)
        if shard is not None and shard.is_detaching:
            return [("recall", self._recall.step), ("delete", detach.forget_packs)]
        if session.settings.recall:
            transfer = "recall", self._recall.step
        else:
            transfer = "repack", self._repacker.step
        return [("delete", self._collector.step), transfer, ("move", self._mover.step)]

    async def _wait_until_current(self, session: LeaderSession) -> None:
        """Wait until a new leader has applied the commands of its predecessors."""
        if not self.replica.leadership.leading:
            raise self.replica.not_leader_error()
        if self._current_term != session.term:
            deadline_s = self._context.now_s() + COMMAND_DEADLINE_S
            await self.replica.read(common_pb2.CONSISTENCY_LINEARIZABLE, deadline_s=deadline_s)
            self._current_term = session.term
