"""A background task that parses stored messages again after the MIME parser has changed.

It runs slowly on the leader of each shard. The new metadata goes through the log, a few messages at
a time, so every replica stores the same bytes (see mailstore/maintenance/derivation.py). The task
starts only when the cluster's feature level guarantees that no node has the older parser.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterable

from prometheus_client import Counter

from mailraft.common.background import BackgroundTask, OnFailure, run_in_thread
from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.common.throttle import Throttle
from mailraft.node.mailstore.maintenance import derivation
from mailraft.node.mailstore.queries import queries
from mailraft.node.mailstore.splits import ownership
from mailraft.node.replica.shard import Replica
from mailraft.node.replica.worklist import Dismiss
from mailraft.node.services.base import HandlerCall, NodeBackend
from mailraft.node.services.mime.derive import PARSER_LEVEL, PARSER_VERSION
from mailraft.node.services.reading import blob_source
from mailraft.node.services.writing.content import resolve_derived
from mailraft.wire import errors

log = logging.getLogger(__name__)

MESSAGES_PER_S = 200  # The rate limit per node while its event loop is not lagging.
SCAN_COST = 4  # The cost of scanning for one batch, counted in messages.
PAUSE_S = 5.0  # The interval between checks while there is nothing to do.
STEP_DEADLINE_S = 10.0


class Reparser:
    """Parses messages with outdated metadata again.

    `replicas` returns the local replicas in which maintenance is currently allowed. It may omit
    those that were passed to `dismiss`, until they change.
    """

    def __init__(
        self,
        node: NodeBackend,
        replicas: Callable[[], Iterable[Replica]],
        throttle: Throttle,
        derived: Counter,
        dismiss: Dismiss = lambda *_: None,
    ) -> None:
        self._node, self._replicas = node, replicas
        self._throttle, self._derived = throttle, derived
        self._dismiss = dismiss

    def declare_task(self) -> BackgroundTask:
        return BackgroundTask(
            "reparsing",
            self.run_once,
            interval_s=PAUSE_S,
            on_failure=OnFailure.RETRY,
            first_delay_s=0,
        )

    async def run_once(self) -> bool:
        """Process one batch in each shard that this node leads, and return whether more may
        remain.
        """
        if self._node.cluster.feature_level < PARSER_LEVEL:
            return False
        more = False
        for replica in self._replicas():
            if replica.leadership.leading:
                try:
                    more |= await self._process_batch(replica)
                except errors.MailraftError as error:
                    log.info(
                        "shard %d: reparsing of stored messages is postponed: %s",
                        replica.group,
                        error,
                    )
        return more

    async def _process_batch(self, replica: Replica) -> bool:
        start = derivation.read_resume_key(replica.view, PARSER_VERSION)
        if start == derivation.END:
            self._dismiss(replica, math.inf)
            return False
        if ownership.has_foreign_rows(ownership.read_split(replica.view)):
            return False  # A child that is recovered from these rows must not find them skipped.
        step = derivation.find_next_batch(replica.view, PARSER_VERSION, start)
        action = command_pb2.DeriveAgain(
            account_id=step.account_id,
            parser_version=PARSER_VERSION,
            done_before=step.done_before,
        )
        for message in step.messages:
            derived = await self._derive(replica, step.account_id, message)
            if derived:
                action.messages.add(message=message.message, derived=derived)
        deadline_s = self._node.now_s() + STEP_DEADLINE_S
        async with replica.maintenance_lock:
            command = command_pb2.Command(time_ms=self._node.stamp_ms(), derive_again=action)
            self._node.admit(replica, command)
            await replica.propose(command, deadline_s=deadline_s)
        self._derived.inc(len(action.messages))
        if step.done_before == derivation.END:
            log.info(
                "shard %d: all stored messages have been parsed with the current parser version",
                replica.group,
            )
        await self._throttle.pace(0, SCAN_COST + len(action.messages), MESSAGES_PER_S)
        return True

    async def _derive(
        self, replica: Replica, account_id: str, message: record_pb2.MessageRecord
    ) -> bytes:
        """Parse a stored message again and return its serialized metadata.

        Returns empty bytes if the message cannot be read, in which case it keeps its old metadata.
        An outage of cold storage raises its error, so that the message is not skipped.
        """
        call = HandlerCall(self._node, self._node.now_s() + STEP_DEADLINE_S)
        try:
            row = queries.get_body(
                replica.view, account_id, message.body.index, message.body.ordinal
            )
            first = blob_source.list_bodies(row)[0]
            await blob_source.prefetch(replica, [first])
            raw = await blob_source.read_body(replica, first, call)
            derived, _ = await run_in_thread(resolve_derived, None, raw)
        except errors.ColdStorageUnavailableError, errors.UnavailableError, errors.TimedOutError:
            raise
        except Exception as error:  # noqa: BLE001 - no mail may stop the node, whatever is in it
            log.warning(
                "shard %d: cannot reparse a message, so it keeps its old metadata: %s",
                replica.group,
                error,
            )
            return b""
        return derived
