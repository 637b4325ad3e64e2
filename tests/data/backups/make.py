"""Generate the backup stores in this directory with the code of an earlier release.

    python tests/data/backups/make.py 0.3.0 CHECKOUT    # a checkout of that release

This script imports the modules of that release, so it uses their old names. The stores of a release
are never regenerated.

  plain       a full backup, incremental backups, and the archived log that follows them
  forced      the majority was lost with three messages and another replica was forced; the
              release kept archiving and based the next backup on the previous one
  forced-one  the same as `forced`, with one lost message
"""

from __future__ import annotations

import random
import sys
from pathlib import Path

VERSION, CHECKOUT = sys.argv[1], Path(sys.argv[2]).resolve()
HERE, SCRATCH = Path(__file__).parent, Path("build") / "old-backups" / VERSION

# Arrange the release's directories as an installation would, ahead of this tree on sys.path.
PACKAGES = {name: CHECKOUT / name for name in ("node", "router", "client", "cluster")}
PACKAGES |= {name: CHECKOUT / "proto" / "mailraft" / name for name in ("v1", "internal", "wire")}
(SCRATCH / "tree" / "mailraft").mkdir(parents=True)
for package, source in PACKAGES.items():
    (SCRATCH / "tree" / "mailraft" / package).symlink_to(source)
sys.path[:0] = [str(SCRATCH / "tree"), str(CHECKOUT / "tests" / "support")]

from backed_up_shard import CLUSTER, GROUP, BackedUpShard, delivery  # noqa: E402
from mailraft.cluster.backup.archive import Archive, Reach  # noqa: E402
from mailraft.cluster.backup.chunks import ShardWriter  # noqa: E402
from mailraft.cluster.backup.manifest import Manifest  # noqa: E402
from mailraft.cluster.backup.store import Folder  # noqa: E402
from mailraft.internal.v1 import record_pb2  # noqa: E402
from mailraft.node.consensus.messages import entry_to_wire  # noqa: E402
from mailraft.node.engine import keys  # noqa: E402
from mailraft.node.engine.snapshot import rows_of  # noqa: E402
from mailraft.node.interfaces import (  # noqa: E402
    AppendEntries,
    ApplyWrite,
    Entry,
    EntryKind,
    HardState,
    Proposal,
    SaveHardState,
)
from mailraft.wire import bodies  # noqa: E402


def build_message(number: int) -> bytes:
    """Return a message whose content and size are unique to `number`."""
    return b"Subject: %d\r\n\r\n" % number + random.Random(number).randbytes(600 + number)


class Shard(BackedUpShard):
    """A shard replica that can copy entries from another replica and can be forced."""

    term = 1

    def put(self, entry: Entry) -> None:
        """Append an entry to the log and apply it."""
        self.engine.write([AppendEntries(GROUP, (entry,))])
        self.apply(entry)

    def apply(self, entry: Entry) -> None:
        """Apply an entry that is already in the log."""
        effects = self._machine.apply(self.engine.view(GROUP), entry).effects
        self.engine.write([ApplyWrite(GROUP, entry.index, entry.term, effects)])
        self.entries.append(entry)
        self.term = entry.term

    def deliver_numbered(self, *numbers: int) -> None:
        """Deliver one message per number, using the number as its time in milliseconds."""
        for number in numbers:
            command, packed = (
                delivery("alice", build_message(number), number),
                bodies.pack(build_message(number)),
            )
            payload, own = self._machine.encode([Proposal(command, (packed,))])
            last = self.engine.load(GROUP).last_index
            self.put(Entry(last + 1, self.term, EntryKind.COMMAND, payload, own))

    def force(self) -> None:
        """Force this replica to be the only member of its group, and elect it."""
        from mailraft.node import forcing  # noqa: PLC0415  # not in every release

        self.engine.write([SaveHardState(GROUP, HardState(self.term, 0))])
        self.engine.write(forcing.writes(GROUP, self.engine.load(GROUP)))
        last = self.engine.load(GROUP).last_index
        self.apply(self.engine.log(GROUP).entries(last, last, 0)[0])
        self.put(Entry(last + 1, self.term + 1, EntryKind.NOOP))

    @property
    def time_ms(self) -> int:
        """The timestamp of the newest applied command."""
        row = self.engine.view(GROUP).get(keys.SHARD_CLOCK) or b""
        return int(record_pb2.ClockRecord.FromString(row).clock_ms)


class StoreWriter:
    """A backup store to which backups and archived log segments are written."""

    def __init__(self, name: str) -> None:
        self._store = Folder(HERE / VERSION / name, create=True)
        self._archive, self._at = Archive(self._store, CLUSTER), 0

    def backup(self, shard: Shard, number: int, parent: Manifest | None = None) -> Manifest:
        """Write a backup in the same way as the release's `create()`."""
        before = parent.shards[0] if parent is not None else None
        source = shard.engine.snapshot(GROUP, bodies_above=before.index if before else 0)
        writer = ShardWriter(self._store, GROUP, source.applied, before)
        for pack in source.packs():
            for key, value in rows_of(pack):
                writer.add(pack.family, key, value)
        manifest = Manifest(
            id=f"b-{number}",
            cluster_id=CLUSTER,
            release=VERSION,
            began_ms=shard.time_ms,
            ended_ms=shard.time_ms,
            parent=parent.id if parent is not None else "",
            new_bytes=writer.new_bytes,
            # A backup stream read the cluster map only at startup, so the map does not show that a
            # shard was forced.
            cluster_map={
                "clusterId": CLUSTER,
                "shards": [{"id": GROUP, "configurationVersion": "1"}],
                "slots": [{"lastSlot": 16383, "shard": GROUP}],
            },
            shards=(writer.finish(),),
        )
        self._store.put(manifest.name, manifest.encode())
        self._at = self._at or manifest.shards[0].index
        return manifest

    def stream(self, shard: Shard) -> None:
        """Archive the entries after the last archived index, as the release's stream does."""
        new = [entry_to_wire(each) for each in shard.entries if each.index > self._at]
        self._at = max([self._at, *(each.index for each in new)])
        self._archive.add({GROUP: new}, {GROUP: Reach(self._at, shard.time_ms)})


def write(name: str, lost: int) -> None:
    """Write one backup store.

    `lost` is how many of the first eight messages the forced replica lacks. With 0, no replica is
    forced.
    """
    store, one = StoreWriter(name), Shard(SCRATCH / f"{name}-one")
    one.create("alice")
    one.deliver_numbered(1, 2, 3)
    first = store.backup(one, 1)
    one.deliver_numbered(4, 5, 6, 7, 8)
    store.stream(one)
    second = store.backup(one, 2, first)
    other = one
    if lost:
        other = Shard(SCRATCH / f"{name}-other")
        for entry in one.entries[:-lost]:
            other.put(entry)
        other.force()
    other.deliver_numbered(*range(101, 106))
    store.stream(other)
    store.backup(other, 3, second)
    other.deliver_numbered(106, 107, 108)
    store.stream(other)


write("plain", 0)
if (CHECKOUT / "node" / "forcing.py").exists():
    write("forced", 3)
    write("forced-one", 1)
