"""Finds the bodies of messages that one replica has lost, and stores them again from a backup.

Bodies are not part of the state digest, and their records determine their contents. A repair
therefore needs no log entry, and leaves the ids and UIDs of all messages unchanged.
"""

from __future__ import annotations

from dataclasses import dataclass

from mailraft.internal.v1 import backup_service_pb2 as pb
from mailraft.internal.v1 import record_pb2
from mailraft.node.cold.readiness import RunInThread
from mailraft.node.common.interfaces import GroupId
from mailraft.node.common.throttle import Throttle
from mailraft.node.engine import keys
from mailraft.node.engine.store import NodeStore
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.cold.rows import Position
from mailraft.node.repair.pack_repair import matches_record
from mailraft.wire import errors

REPAIR_MESSAGES_MAX = 200


@dataclass(frozen=True, slots=True)
class LocalBodyRepair:
    """Serves RepairBodies for one local replica. The caller makes the writes durable."""

    store: NodeStore
    group: GroupId
    run_in_thread: RunInThread
    throttle: Throttle

    async def run(self, request: pb.RepairBodiesRequest) -> pb.RepairBodiesResponse:
        """Check the bodies of the messages, and use the copies. Raises BadFieldError."""
        if len(request.messages) > REPAIR_MESSAGES_MAX:
            raise errors.BadFieldError(f"messages: at most {REPAIR_MESSAGES_MAX} are allowed")
        copies = {(each.message, each.part): each.stored for each in request.copies}
        response = pb.RepairBodiesResponse()
        for message in request.messages:
            for part, (index, ordinal) in enumerate(self._locate(request.account_id, message)):
                found = pb.StoredPart(message=message, part=part, index=index, ordinal=ordinal)
                if self.store.view(self.group).get(keys.cold_body(index, ordinal)) is not None:
                    response.cold.append(found)
                elif not await self._repair((index, ordinal), copies.get((message, part), b"")):
                    response.lost.append(found)
        return response

    def _locate(self, account_id: str, message: int) -> list[Position]:
        view = self.store.view(self.group)
        row = view.get(keys.message_record(account_key_prefix(account_id), message))
        if row is None:
            return []
        body = record_pb2.MessageRecord.FromString(row).body
        position = (body.index, body.ordinal)
        blob = record_pb2.BlobRecord.FromString(view.get(keys.blob(*position)) or b"")
        return [(each.index, each.ordinal) for each in blob.parts] or [position]

    async def _repair(self, position: Position, copy: bytes) -> bool:
        """Replace a lost body if the copy matches, and return False if it is still lost."""
        blob = self._read_local_record(position)
        if blob is None:
            return True
        read = self.store.body_reader(self.group)
        is_intact = await self.run_in_thread(lambda: matches_record(read(*position) or b"", blob))
        await self.throttle.pace((blob.parts[0] if blob.parts else blob).stored_bytes)
        if is_intact:
            return True
        is_valid = bool(await self.run_in_thread(lambda: matches_record(copy, blob)))
        # Nothing would ever remove a body that was written after its purge or its move to a pack.
        if self._read_local_record(position) is None:
            return True
        if is_valid:
            self.store.replace_body(self.group, *position, copy)
        return is_valid

    def _read_local_record(self, position: Position) -> record_pb2.BlobRecord | None:
        view = self.store.view(self.group)
        row = view.get(keys.blob(*position))
        if row is None or view.get(keys.cold_body(*position)) is not None:
            return None
        return record_pb2.BlobRecord.FromString(row)
