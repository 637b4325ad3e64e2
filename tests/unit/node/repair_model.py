"""Nodes that repair the bodies of one replica in memory, and call each other directly."""

import hashlib
from random import Random
from types import SimpleNamespace
from unittest.mock import AsyncMock

from tests.sim.disk import SimDisk

from engine_machines import GROUP, INITIAL_CONFIGURATION, append, apply, command
from mailraft.internal.v1 import record_pb2, repair_pb2
from mailraft.node.common.interfaces import CompactLog, Delete, LogBase, Put, replica_id
from mailraft.node.common.throttle import BackgroundBudget, Throttle
from mailraft.node.engine import keys
from mailraft.node.engine.errors import ReadFailedError
from mailraft.node.repair.bodies import BodyRepairer
from mailraft.node.repair.body_finder import BodyFinder
from mailraft.node.repair.copies import UnreadableCopyError
from mailraft.node.repair.peers import encode_position
from mailraft.wire import bodies

# The entries of these bodies are compacted.
FIRST, SECOND, THIRD = MAIL = [(2, 0), (3, 0), (4, 0)]
FIRST_PART, LAST_PART = PARTS = [(5, 0), (6, 0)]
UPLOAD = (7, 0)  # The upload is unfinished, so its part has no record yet.
COLD = (8, 0)
# These belong to the last applied entry, which is in the log. Only the second one has a record.
UNUSED, RECENT = (9, 0), (9, 1)
UNAPPLIED = [(10, 0), (10, 1)]
BASE_INDEX = 8

POSITIONS = [*MAIL, *PARTS, UPLOAD, COLD, UNUSED, RECENT, *UNAPPLIED]
# The messages are incompressible, so their sizes do not distinguish them.
MESSAGES = {position: Random(str(position)).randbytes(100) for position in POSITIONS}
BODIES = {position: bodies.encode(message) for position, message in MESSAGES.items()}
BODY_BYTES = len(BODIES[FIRST])


def put_record(*parts, references=1):
    """Return the effect that stores the record of a blob with one or more parts."""
    content = b"".join(MESSAGES[each] for each in parts)
    record = record_pb2.BlobRecord(
        references=references,
        size_bytes=len(content),
        stored_bytes=BODY_BYTES * len(parts),
        sha256=hashlib.sha256(content).digest(),
    )
    if len(parts) > 1:
        for index, ordinal in parts:
            record.parts.add(index=index, ordinal=ordinal, size_bytes=100, stored_bytes=BODY_BYTES)
    return Put(keys.blob(*parts[0]), record.SerializeToString())


class MailStore(SimDisk):
    """A store whose replica has the bodies at POSITIONS, except for the cold one."""

    def __init__(self, node=1):
        super().__init__(node=node)
        self.create_group(GROUP, replica_id(node, 1), INITIAL_CONFIGURATION)
        for index in range(2, 11):
            carried = [body for position, body in BODIES.items() if position[0] == index]
            self.write([append(command(index, *carried))])
        effects = [put_record(each) for each in (*MAIL, LAST_PART, COLD, RECENT)]
        effects.append(put_record(*PARTS))
        effects.append(Put(keys.free_body(1, *UPLOAD), b""))
        effects.append(Put(keys.cold_body(*COLD), b"pack"))
        self.write([apply(RECENT[0], *effects)])
        self.write([CompactLog(GROUP, LogBase(BASE_INDEX, 1, INITIAL_CONFIGURATION))])
        self.lose(COLD)
        self.flush()
        self.read_errors = {}
        self._check_intact = self._memory._check_intact
        self._memory._check_intact = self._check_readable

    def _check_readable(self, family, key):
        if key in self.read_errors:
            raise self.read_errors[key]
        self._check_intact(family, key)

    def locate(self, position):
        return keys.body(GROUP, self.generation(GROUP), *position)

    def read(self, position):
        return self.body(GROUP, *position)

    def change(self, *effects):
        """Apply the next entry."""
        index = self.applied(GROUP)[0] + 1
        if index > self.log_range(GROUP)[1]:
            self.write([append(command(index))])
        self.write([apply(index, *effects)])

    def purge(self, position):
        self.change(Delete(keys.blob(*position)))

    def lose(self, *positions):
        for position in positions:
            self.discard_body(self.locate(position))

    def corrupt(self, *positions):
        """Damage bodies so that only their own checksums reveal it."""
        for position in positions:
            self.replace_body(GROUP, *position, BODIES[position][:-1])

    def damage_blob(self, position):
        """Damage a body so that the backend refuses to read it."""
        self.damage(keys.BODY, self.locate(position))

    def damage_row(self, key):
        self.damage(keys.STATE, self._state(GROUP).state_prefix + key)

    def fail_reads(self, position, error=None):
        self.read_errors[self.locate(position)] = error or ReadFailedError("Input/output error")


class RecordingThrottle(Throttle):
    """A throttle that records the bytes and rows of each step instead of pausing."""

    def __init__(self, _budget=None):
        super().__init__(BackgroundBudget())
        self.steps = []

    async def pace(self, size_bytes, rows=0, _rows_per_s=1):
        self.steps.append((size_bytes, rows))


class ManualTime:
    """A substitute for `time` in some modules, whose clock moves only when the test sets it."""

    def __init__(self, monkeypatch, *modules):
        self.now_s = 1_000.0
        for module in modules:
            monkeypatch.setattr(module, "time", self)

    def monotonic(self):
        return self.now_s


class KeptBodies:
    """A substitute for the kept stores of a node, which only a subprocess could read."""

    def __init__(self):
        self.copies = []
        self.searches = []
        self.searched_max = 1_000
        self.is_readable = True

    def add(self, position, stored=None):
        copy = repair_pb2.FoundBody(position=encode_position(position))
        copy.stored = stored or BODIES[position]
        self.copies.append(copy)

    def has_stores(self):
        return bool(self.copies)

    async def find_bodies(self, _group, positions):
        self.searches.append(list(positions))
        if not self.is_readable:
            raise UnreadableCopyError("the store cannot be opened")
        searched = [encode_position(each) for each in positions[: self.searched_max]]
        copies = [each for each in self.copies if each.position in searched]
        return repair_pb2.ReadBodiesResponse(copies=copies, searched=len(searched))


class RepairNode:
    """A node with its finder and its repairer. `requests` lists what it has asked `peers` for."""

    def __init__(self, number=1, peers=()):
        self.store = MailStore(number)
        self.peers = {each: RepairNode(each) for each in peers}
        self.silent = set()
        self.requests = []
        self.events = []
        self.kept = KeptBodies()
        self.is_being_repaired = False
        self.replica = SimpleNamespace(is_witness=False, applied_index=RECENT[0], read=AsyncMock())
        self.replicas = {GROUP: self.replica}
        self.configuration = INITIAL_CONFIGURATION
        self.mapped_members = INITIAL_CONFIGURATION
        self.children = {}
        self.runtime = SimpleNamespace(
            store=self.store,
            replicas=self.replicas,
            host=SimpleNamespace(configuration=lambda _: self.configuration),
            wait_durable=AsyncMock(side_effect=self.store.flush),
            submit=self.events.append,
        )
        view = SimpleNamespace(
            node=number,
            members=lambda _: self.mapped_members,
            list_children=lambda _: self.children,
        )
        self.throttle = RecordingThrottle()
        self.restore_frames = AsyncMock(return_value=True)
        self.finder = BodyFinder(self.runtime, self.kept, lambda _: self.is_being_repaired)
        self.repairer = BodyRepairer(
            view, self.runtime, self, self.finder, self.throttle, self.restore_frames
        )

    @property
    def missing(self):
        return self.repairer.missing.get(GROUP)

    def list_nodes(self):
        return list(self.peers)

    async def read_bodies(self, node, group, positions, _timeout_s):
        self.requests.append((node, list(positions)))
        if node in self.silent:
            return None
        return await self.peers[node].finder.find(group, positions)

    def lose_on_peers(self, *positions):
        for peer in self.peers.values():
            peer.store.lose(*positions)

    async def repair(self, *positions):
        """Report bodies, run one round, and return the nodes that were asked in it."""
        self.requests.clear()
        for position in positions:
            self.repairer.report(GROUP, position)
        await self.repairer.run_round()
        return [node for node, _ in self.requests]
