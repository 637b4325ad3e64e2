"""The copies of shards that lie in a node's folder beside its replicas, and what is in them.

Stores that were set aside (engine/files/quarantine.py), read by a process of its own
(copy_reader.py).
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

# Who asks what is there gets an answer within this; what takes longer is named as pending.
ANSWER_S = 3.0
# A disk that has not given all of a store's figures by then gives none.
SURVEY_S_MAX = 120.0
# Between two frames of a copy.
SILENCE_S_MAX = 60.0
END_S_MAX = 2.0


_Position = tuple[ReplicaId, int, int]


class UnreadableCopyError(Exception):
    """A copy, or what has to be whole of it, cannot be read."""


@dataclass(slots=True)
class Found:
    """Copies that were read, and stores that could not be."""

    copies: list[pb.SurveyedReplica] = field(default_factory=list)
    unread: list[pb.UnreadCopies] = field(default_factory=list)


class Copies:
    """Of one node. What was set aside never changes: it is looked at once."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._looks: dict[tuple[str, int], asyncio.Task[list[pb.SurveyedReplica]]] = {}
        self._one = asyncio.Semaphore(1)  # they share a disk
        self._held: dict[GroupId, _Position] = {}  # what the newest one has
        self._newest = ""  # that this process had to stay
        self.held: Sequence[str] = quarantine.held(folder)  # until an operator says so

    async def look(self, within_s: float = ANSWER_S) -> Found:
        """What is there now. A store that takes longer is read on, for who asks again."""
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
                reason = "it is still being read: ask again"
                found.unread.append(pb.UnreadCopies(copy=each.name, reason=reason, pending=True))
                continue
            try:
                found.copies += look.result()
            except UnreadableCopyError as error:
                self._looks.pop(key, None)  # a disk may have a better day
                found.unread.append(pb.UnreadCopies(copy=each.name, reason=str(error)))
        return found

    async def frames(
        self, name: str, group: GroupId, last_index: int
    ) -> AsyncGenerator[tuple[int, bytes], None]:
        """What copy_reader sends of a copy. Raises UnreadableCopyError."""
        there = {each.name: each for each in quarantine.aside(self._folder)}
        if name not in there:
            raise UnreadableCopyError(f"there is no {name} in the folder of this node")
        database = there[name].database
        async with aclosing(_read(database, str(group), str(last_index))) as read:
            async for frame in read:
                yield frame

    def keep(self, store: Store, group: GroupId, why: str) -> str:
        """Before the replica of a group is given up: have what this store holds stay, unless the
        newest copy that this made has all of it. Answers its name. Raises DiskError, OSError.
        """
        if self._held.get(group) != _position(store, group) or self._newest not in self.held:
            self._newest = quarantine.add_copy(self._folder, why, store.copy_to)
            self._held = {each: _position(store, each) for each, _ in store.groups()}
            self.held = quarantine.held(self._folder)
            log.warning("%s: what was stored here is kept in %s", why, self._folder / self._newest)
        return self._newest

    def keep_quarantine(self, why: str) -> None:
        """What is in it may be nowhere else. Raises OSError."""
        name = quarantine.keep(self._folder)
        self.held = quarantine.held(self._folder)
        log.warning("%s: what was set aside before is kept in %s", why, self._folder / name)

    async def drop(self, names: Iterable[str]) -> None:
        """An operator said so. Raises OSError."""
        await asyncio.to_thread(quarantine.drop_held, self._folder, list(names))
        self.held = quarantine.held(self._folder)

    async def close(self) -> None:
        """Read no further."""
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
    """As long as this is the same, so is what is stored of the replica."""
    replica = dict(store.groups())[group]
    return replica, store.log_range(group)[1], store.applied(group)[0]


def _identity(each: Aside) -> tuple[str, int]:
    """Another quarantine may come to lie where one was."""
    return each.name, each.database.stat().st_ino


def _size_bytes(database: Path) -> int:
    return sum(each.stat().st_size for each in database.iterdir())


async def _read(database: Path, *which: str) -> AsyncGenerator[tuple[int, bytes], None]:
    """Raises UnreadableCopyError. The process ends with this, however it ends."""
    command = (sys.executable, "-P", "-m", copy_reader.__name__, str(database), *which)
    # Not through the loop: uvloop forks, and a child that has gRPC's state may crash before it is
    # another program. This does not, and returns at once.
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
            f"the process that read {database} ended before it was done; see the node's log"
        ) from None
    except TimeoutError:
        raise UnreadableCopyError(f"{database} gave nothing for {SILENCE_S_MAX:.0f} s") from None
    finally:
        pipe.close()
        process.kill()
        with suppress(subprocess.TimeoutExpired):  # a broken disk may hold it
            await asyncio.to_thread(process.wait, END_S_MAX)
