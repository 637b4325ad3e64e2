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
from mailraft.node.common.interfaces import GroupId, ReplicaId
from mailraft.node.engine.files import quarantine
from mailraft.node.engine.files.quarantine import Aside
from mailraft.node.engine.store import Store
from mailraft.node.repair import copy_reader

log = logging.getLogger(__name__)

# A survey responds within this time. A store that takes longer to read is reported as pending.
ANSWER_S = 3.0
# A store that cannot be surveyed within this time counts as unreadable.
SURVEY_S_MAX = 120.0
# The longest wait between two frames of a copy.
SILENCE_S_MAX = 60.0
END_S_MAX = 2.0


_Position = tuple[ReplicaId, int, int]


class UnreadableCopyError(Exception):
    """A kept copy of a shard cannot be read, or a part of it that must be intact is damaged."""


@dataclass(slots=True)
class Found:
    """The result of a survey: the copies that were read, and the stores that could not be read."""

    copies: list[pb.SurveyedReplica] = field(default_factory=list)
    unread: list[pb.UnreadCopies] = field(default_factory=list)


class Copies:
    """The quarantined and kept stores of one node. They never change, so each is surveyed once."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._looks: dict[tuple[str, int], asyncio.Task[list[pb.SurveyedReplica]]] = {}
        self._one = asyncio.Semaphore(1)  # The stores share a disk, so only one is read at a time.
        # The position of each replica in the newest kept copy.
        self._held: dict[GroupId, _Position] = {}
        self._newest = ""  # The name of the newest copy that this process has kept.
        # The copies that stay until an operator discards them.
        self.held: Sequence[str] = quarantine.held(folder)

    async def look(self, within_s: float = ANSWER_S) -> Found:
        """Survey the quarantined and kept stores, waiting at most `within_s` seconds.

        A store that takes longer is reported as pending, and is read in the background for a later
        call.
        """
        there = {_identity(each): each for each in quarantine.aside(self._folder)}
        self.held = quarantine.held(self._folder)
        for gone in set(self._looks) - set(there):
            self._looks.pop(gone).cancel()
        for key, each in there.items():
            if key not in self._looks:
                self._looks[key] = asyncio.create_task(self._survey(each))
        if self._looks:
            await asyncio.wait(self._looks.values(), timeout=within_s)
        found = Found()
        for key, each in there.items():
            look = self._looks.get(key)
            if look is None or not look.done():
                reason = "it is still being read; try again later"
                found.unread.append(pb.UnreadCopies(copy=each.name, reason=reason, pending=True))
                continue
            try:
                found.copies += look.result()
            except UnreadableCopyError as error:
                # The error may be transient, so the next survey retries.
                self._looks.pop(key, None)
                found.unread.append(pb.UnreadCopies(copy=each.name, reason=str(error)))
        return found

    async def frames(
        self, name: str, group: GroupId, last_index: int
    ) -> AsyncGenerator[tuple[int, bytes], None]:
        """Yield the frames in which copy_reader sends a group's copy.

        Raises UnreadableCopyError.
        """
        there = {each.name: each for each in quarantine.aside(self._folder)}
        if name not in there:
            raise UnreadableCopyError(f"the data directory of this node has no copy named {name}")
        database = there[name].database
        async with aclosing(_read(database, str(group), str(last_index))) as read:
            async for frame in read:
                yield frame

    def keep(self, store: Store, group: GroupId, why: str) -> str:
        """Keep a copy of the store before a group's replica is discarded, and return its name.

        The newest copy is reused if this process made it and the replica has not changed since.
        Raises DiskError or OSError.
        """
        if self._held.get(group) != _position(store, group) or self._newest not in self.held:
            self._newest = quarantine.add_copy(self._folder, why, store.copy_to)
            self._held = {each: _position(store, each) for each, _ in store.groups()}
            self.held = quarantine.held(self._folder)
            log.warning(
                "%s: a copy of the data on this node is kept in %s",
                why,
                self._folder / self._newest,
            )
        return self._newest

    def keep_quarantine(self, why: str) -> None:
        """Keep the quarantined store until an operator discards it, as its data may be unique.

        Raises OSError.
        """
        name = quarantine.keep(self._folder)
        self.held = quarantine.held(self._folder)
        log.warning("%s: the quarantined data is kept in %s", why, self._folder / name)

    async def drop(self, names: Iterable[str]) -> None:
        """Delete the named kept copies at an operator's request. Raises OSError."""
        await asyncio.to_thread(quarantine.drop_held, self._folder, list(names))
        self.held = quarantine.held(self._folder)

    async def close(self) -> None:
        """Cancel the surveys that are in progress."""
        looks = list(self._looks.values())
        for look in looks:
            look.cancel()
        await asyncio.gather(*looks, return_exceptions=True)

    async def _survey(self, each: Aside) -> list[pb.SurveyedReplica]:
        async with self._one:
            try:
                async with asyncio.timeout(SURVEY_S_MAX):
                    [(_, data)] = [frame async for frame in _read(each.database)]
                    size_bytes = await asyncio.to_thread(_size_bytes, each.database)
            except TimeoutError:
                why = f"it could not be read within {SURVEY_S_MAX:.0f} s"
                raise UnreadableCopyError(why) from None
            except OSError as error:
                raise UnreadableCopyError(str(error)) from error
        copies = list(pb.SurveyResponse.FromString(data).copies)
        for copy in copies:
            copy.copy, copy.store_bytes = each.name, size_bytes
            copy.damage = "; ".join(filter(None, (each.why, copy.damage)))
        return copies


def _position(store: Store, group: GroupId) -> _Position:
    """Return a replica's id, last log index and applied index, which identify its contents."""
    replica = dict(store.groups())[group]
    return replica, store.log_range(group)[1], store.applied(group)[0]


def _identity(each: Aside) -> tuple[str, int]:
    """Return a key that distinguishes a store from a later one with the same name."""
    return each.name, each.database.stat().st_ino


def _size_bytes(database: Path) -> int:
    return sum(each.stat().st_size for each in database.iterdir())


async def _read(database: Path, *which: str) -> AsyncGenerator[tuple[int, bytes], None]:
    """Run copy_reader on a store, and yield its frames.

    Raises UnreadableCopyError.

    The child process is killed when the generator ends, for any reason.
    """
    command = (sys.executable, "-P", "-m", copy_reader.__name__, str(database), *which)
    # The event loop is not used to spawn the process: uvloop forks, and a child that inherits
    # gRPC's state may crash before it calls exec. Popen avoids this and returns immediately.
    process = subprocess.Popen(  # noqa: ASYNC220
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE
    )
    sent = asyncio.StreamReader()
    pipe, _ = await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(sent), process.stdout
    )
    kind = copy_reader.PACK
    try:
        while kind not in (copy_reader.SURVEYED, copy_reader.DONE):
            async with asyncio.timeout(SILENCE_S_MAX):
                head = await sent.readexactly(copy_reader.HEAD.size)
                kind, size_bytes = copy_reader.HEAD.unpack(head)
                data = await sent.readexactly(size_bytes)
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
        pipe.close()
        process.kill()
        # A failing disk may keep the process from exiting.
        with suppress(subprocess.TimeoutExpired):
            await asyncio.to_thread(process.wait, END_S_MAX)
