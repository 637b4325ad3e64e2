"""Manages the quarantined and kept copies of shards in a node's data directory.

The copies are whole stores (see engine/files/quarantine.py). A separate process reads them (see
copy_reader.py).
"""

from __future__ import annotations

import asyncio
import logging
import subprocess
import sys
from collections.abc import AsyncGenerator, Iterable, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from pathlib import Path

from mailraft.internal.v1 import recovery_service_pb2 as pb
from mailraft.internal.v1 import repair_pb2
from mailraft.node.common.interfaces import GroupId, ReplicaId
from mailraft.node.engine.files import quarantine
from mailraft.node.engine.files.quarantine import RetainedStore
from mailraft.node.engine.store import NodeStore
from mailraft.node.repair import copy_reader

log = logging.getLogger(__name__)

# A survey responds within this time. A store that takes longer to read is reported as pending.
SURVEY_WAIT_S = 3.0
# A store that cannot be surveyed within this time counts as unreadable.
SURVEY_S_MAX = 120.0
# The longest wait between two frames of a copy.
SILENCE_S_MAX = 60.0
END_S_MAX = 2.0


_Position = tuple[ReplicaId, int, int]


class UnreadableCopyError(Exception):
    """A kept copy of a shard cannot be read, or a part of it that must be intact is damaged."""


@dataclass(slots=True)
class SurveyResult:
    """The shard copies found in a node's stores, and the stores that could not be read."""

    copies: list[pb.SurveyedReplica] = field(default_factory=list)
    unread: list[pb.UnreadCopies] = field(default_factory=list)


class KeptCopies:
    """The quarantined and kept stores of one node. They never change, so each is surveyed once."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._surveys: dict[tuple[str, int], asyncio.Task[list[pb.SurveyedReplica]]] = {}
        # The stores share a disk, so only one is read at a time.
        self._read_slot = asyncio.Semaphore(1)
        # The position of each replica in the newest kept copy.
        self._newest_positions: dict[GroupId, _Position] = {}
        self._newest = ""  # The name of the newest copy that this process has kept.
        # The copies that stay until an operator discards them.
        self.kept_names: Sequence[str] = quarantine.list_kept(directory)

    async def survey(self, within_s: float = SURVEY_WAIT_S) -> SurveyResult:
        """Survey the quarantined and kept stores, waiting at most `within_s` seconds.

        A store that takes longer is reported as pending, and is read in the background for a later
        call.
        """
        stores = {_identity(each): each for each in quarantine.list_retained(self._directory)}
        self.kept_names = quarantine.list_kept(self._directory)
        for removed in set(self._surveys) - set(stores):
            self._surveys.pop(removed).cancel()
        for key, each in stores.items():
            if key not in self._surveys:
                self._surveys[key] = asyncio.create_task(self._survey_store(each))
        if self._surveys:
            await asyncio.wait(self._surveys.values(), timeout=within_s)
        result = SurveyResult()
        for key, each in stores.items():
            task = self._surveys.get(key)
            if task is None or not task.done():
                reason = "it is still being read; try again later"
                result.unread.append(pb.UnreadCopies(copy=each.name, reason=reason, pending=True))
                continue
            try:
                result.copies += task.result()
            except UnreadableCopyError as error:
                # The error may be transient, so the next survey retries.
                self._surveys.pop(key, None)
                result.unread.append(pb.UnreadCopies(copy=each.name, reason=str(error)))
        return result

    async def frames(
        self, name: str, group: GroupId, last_index: int
    ) -> AsyncGenerator[tuple[int, bytes]]:
        """Yield the frames in which copy_reader sends a group's copy.

        Raises UnreadableCopyError.
        """
        database = self._find_database(name)
        async with aclosing(_read(database, str(group), str(last_index))) as read:
            async for frame in read:
                yield frame

    async def list_mail(
        self, name: str, group: GroupId, *, with_settings: bool = False
    ) -> AsyncGenerator[pb.ListCopiedMailResponse]:
        """Yield the accounts and the messages of a group's copy. Raises UnreadableCopyError."""
        options = [copy_reader.SETTINGS_ARGUMENT] if with_settings else []
        frames = _read(self._find_database(name), str(group), copy_reader.MAIL_ARGUMENT, *options)
        async with aclosing(frames):
            async for kind, data in frames:
                if kind == copy_reader.MAIL:
                    yield pb.ListCopiedMailResponse.FromString(data)

    def has_stores(self) -> bool:
        return bool(quarantine.list_retained(self._directory))

    async def find_bodies(
        self, group: GroupId, positions: Sequence[tuple[int, int]]
    ) -> repair_pb2.ReadBodiesResponse:
        """Search all stores for intact bodies of a group. Raises UnreadableCopyError."""
        result = repair_pb2.ReadBodiesResponse(searched=len(positions))
        for each in quarantine.list_retained(self._directory):
            if not result.searched or result.ByteSize() >= copy_reader.FOUND_BYTES_MAX:
                result.searched = 0
                break
            names = [f"{index}-{ordinal}" for index, ordinal in positions[: result.searched]]
            async with self._read_slot:
                frames = _read(each.database, str(group), copy_reader.BODIES_ARGUMENT, *names)
                [(_, data)] = [frame async for frame in frames]
            response = repair_pb2.ReadBodiesResponse.FromString(data)
            result.copies.extend(response.copies)
            result.searched = response.searched
        return result

    def keep(self, store: NodeStore, group: GroupId, reason: str) -> str:
        """Keep a copy of the store before a group's replica is discarded, and return its name.

        The newest copy is reused if this process made it and the replica has not changed since.
        Raises DiskError or OSError.
        """
        if (
            self._newest_positions.get(group) != _position(store, group)
            or self._newest not in self.kept_names
        ):
            self._newest = quarantine.add_kept_copy(self._directory, reason, store.copy_to)
            self._newest_positions = {each: _position(store, each) for each, _ in store.groups()}
            self.kept_names = quarantine.list_kept(self._directory)
            log.warning(
                "%s: a copy of the data on this node is kept in %s",
                reason,
                self._directory / self._newest,
            )
        return self._newest

    async def keep_quarantine(self, reason: str) -> None:
        """Keep the quarantined store until an operator discards it, as its data may be unique.

        Raises OSError.
        """
        name = await asyncio.to_thread(quarantine.keep_quarantined, self._directory)
        self.kept_names = quarantine.list_kept(self._directory)
        log.warning("%s: the quarantined data is kept in %s", reason, self._directory / name)

    async def drop(self, names: Iterable[str]) -> None:
        """Delete the named stores that were retained after a recovery. Raises OSError."""
        await asyncio.to_thread(quarantine.delete_kept_stores, self._directory, list(names))
        self.kept_names = quarantine.list_kept(self._directory)

    async def close(self) -> None:
        """Cancel the running inspections of this node's stored copies of shards."""
        tasks = list(self._surveys.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _find_database(self, name: str) -> Path:
        for each in quarantine.list_retained(self._directory):
            if each.name == name:
                return each.database
        raise UnreadableCopyError(f"the data directory of this node has no copy named {name}")

    async def _survey_store(self, each: RetainedStore) -> list[pb.SurveyedReplica]:
        async with self._read_slot:
            try:
                async with asyncio.timeout(SURVEY_S_MAX):
                    [(_, data)] = [frame async for frame in _read(each.database)]
                    size_bytes = await asyncio.to_thread(_size_bytes, each.database)
            except TimeoutError:
                reason = f"it could not be read within {SURVEY_S_MAX:.0f} s"
                raise UnreadableCopyError(reason) from None
            except OSError as error:
                raise UnreadableCopyError(str(error)) from error
        copies = list(pb.SurveyResponse.FromString(data).copies)
        for copy in copies:
            copy.copy, copy.store_bytes = each.name, size_bytes
            copy.damage = "; ".join(filter(None, (each.reason, copy.damage)))
        return copies


def _position(store: NodeStore, group: GroupId) -> _Position:
    """Return a replica's id, last log index and applied index, which identify its contents."""
    replica = dict(store.groups())[group]
    return replica, store.log_range(group)[1], store.applied(group)[0]


def _identity(each: RetainedStore) -> tuple[str, int]:
    """Return a key that distinguishes a store from a later one with the same name."""
    return each.name, each.database.stat().st_ino


def _size_bytes(database: Path) -> int:
    return sum(each.stat().st_size for each in database.iterdir())


async def _read(database: Path, *arguments: str) -> AsyncGenerator[tuple[int, bytes]]:
    """Run copy_reader on a store, and yield its frames.

    Raises UnreadableCopyError.

    The child process is killed when the generator ends, for any reason.
    """
    command = (sys.executable, "-P", "-m", copy_reader.__name__, str(database), *arguments)
    # The event loop is not used to spawn the process: uvloop forks, and a child that inherits
    # gRPC's state may crash before it calls exec. Popen avoids this and returns immediately.
    process = subprocess.Popen(  # noqa: ASYNC220
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE
    )
    reader = asyncio.StreamReader()
    pipe: asyncio.ReadTransport | None = None
    kind = copy_reader.PACK
    try:
        pipe, _ = await asyncio.get_running_loop().connect_read_pipe(
            lambda: asyncio.StreamReaderProtocol(reader), process.stdout
        )
        while kind not in (copy_reader.SURVEYED, copy_reader.FOUND, copy_reader.DONE):
            async with asyncio.timeout(SILENCE_S_MAX):
                head = await reader.readexactly(copy_reader.HEAD.size)
                kind, size_bytes = copy_reader.HEAD.unpack(head)
                data = await reader.readexactly(size_bytes)
            if kind == copy_reader.FAILED:
                raise UnreadableCopyError(data.decode())
            yield kind, data
    except asyncio.IncompleteReadError:
        raise UnreadableCopyError(
            f"the process that was reading {database} exited prematurely; see the node's log"
        ) from None
    except TimeoutError:
        raise UnreadableCopyError(
            f"reading {database} made no progress for {SILENCE_S_MAX:.0f} s"
        ) from None
    finally:
        if pipe is not None:  # Otherwise the event loop has closed it.
            pipe.close()
        process.kill()
        # A failing disk may keep the process from exiting.
        with suppress(subprocess.TimeoutExpired):
            await asyncio.to_thread(process.wait, END_S_MAX)
