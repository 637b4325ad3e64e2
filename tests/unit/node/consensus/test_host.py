"""What happens to one group of a node is not its neighbours' business."""

from __future__ import annotations

from tests.sim.disk import SimDisk

from mailraft.node.common.interfaces import (
    AppendEntries,
    ApplyWrite,
    Configuration,
    Entry,
    EntryKind,
    HardState,
    SaveHardState,
    replica_id,
)
from mailraft.node.consensus.host import Host
from mailraft.node.consensus.messages import (
    AppliedUpTo,
    ChangeConfiguration,
    Committed,
    Event,
    Stopped,
)
from mailraft.node.consensus.settings import Settings
from mailraft.node.engine import keys

DAMAGED, WHOLE = 1, 2
LAST = 6
REPLICA = replica_id(1, 1)


class Node:
    """Alone in two groups, each with entries in its log that are not applied yet."""

    def __init__(self, settings: Settings | None = None) -> None:
        self.disk, self.host = SimDisk(), Host(1, seed=1, settings=settings)
        self.now, self._durable = 100.0, 0
        self._inbox: list[Event] = []
        self.applied: dict[int, list[int]] = {DAMAGED: [], WHOLE: []}
        self.stopped: list[Stopped] = []
        entries = tuple(Entry(at, 1, EntryKind.COMMAND, b"value") for at in range(2, LAST + 1))
        for group in (DAMAGED, WHOLE):
            self.disk.create_group(group, REPLICA, Configuration(1, (REPLICA,)))
            self.disk.write([SaveHardState(group, HardState(1)), AppendEntries(group, entries)])

    def start(self) -> None:
        """With what is on disk."""
        for group in (DAMAGED, WHOLE):
            self.host.add_group(self.now, group, self.disk.load(group), self.disk.log(group))

    def live(self, *each_time: Event) -> None:
        """Time for an election, and for what follows from it."""
        for _ in range(30):
            self.now += 0.05
            ready = self.host.step(self.now, [*self._inbox, *each_time], self._durable)
            self.disk.write(ready.writes)
            self._inbox, self._durable = [], ready.sequence
            self.stopped += ready.stopped
            for committed in ready.committed:
                self._apply(committed)

    def _apply(self, committed: Committed) -> None:
        for entry in committed.entries:
            self.disk.write([ApplyWrite(committed.group, entry.index, entry.term, ())])
            self.applied[committed.group].append(entry.index)
        self._inbox.append(AppliedUpTo(committed.group, committed.entries[-1].index))

    def check_neighbour(self) -> None:
        """One replica stopped, for what is on its disk; the other has applied all there is."""
        [stopped] = self.stopped
        assert stopped.group == DAMAGED
        assert "LogCorruptError" in stopped.reason
        assert self.applied[WHOLE] == list(range(2, LAST + 2))
        assert self.host.groups() == (WHOLE,)


def test_damage_met_where_entries_are_handed_on_stops_one_replica() -> None:
    """In the middle of the log, where no start looks: nothing of it is applied."""
    node = Node()
    node.disk.flip_bit(keys.LOG, keys.log_entry(DAMAGED, 4), bit=72)
    node.start()
    node.live()
    node.check_neighbour()
    assert node.applied[DAMAGED] == []


def test_damage_met_where_a_question_is_answered_stops_one_replica() -> None:
    """Whoever asks for other members has the leader look at an entry that was applied long ago."""
    node = Node()
    node.disk.write([ApplyWrite(DAMAGED, 4, 1, ())])
    node.start()
    node.disk.damage(keys.LOG, keys.log_entry(DAMAGED, 4))
    node.live(ChangeConfiguration(DAMAGED, 1, 1, (REPLICA,), (replica_id(2, 1),)))
    node.check_neighbour()


def test_what_an_earlier_life_applied_is_not_taken_for_applied() -> None:
    """A replica that takes the place of another gets the word that was under way to that one: it
    still hands on no entry before the one in front of it is applied.
    """
    node = Node(Settings(apply_bytes=1))
    node.start()
    handed_on = []
    inbox: list[Event] = [AppliedUpTo(WHOLE, 1_000)]
    durable = 0
    for _ in range(30):
        node.now += 0.05
        ready = node.host.step(node.now, inbox, durable)
        node.disk.write(ready.writes)
        inbox, durable = [AppliedUpTo(WHOLE, 0)], ready.sequence  # gives it a turn
        handed_on += [each.entries[0].index for each in ready.committed if each.group == WHOLE]
    assert handed_on == [2]
