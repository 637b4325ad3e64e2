"""Reports protobuf additions since the last release that have no feature level.

It checks new records, new RPCs between nodes, and new fields and enum values in anything that is
stored, logged or sent between nodes. Each must be listed in feature_levels.GATED with its level, or
in UNGATED with the reason why it needs none (docs/upgrade.md).
"""

import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

from google.protobuf.descriptor_pb2 import (
    DescriptorProto,
    EnumDescriptorProto,
    FileDescriptorSet,
)

import protos
from mailraft.wire.feature_levels import GATED, UNGATED

INTERNAL = "mailraft.internal.v1"
# Every message in these files is sent between nodes, as a Raft frame or in a snapshot.
STREAMS = ("mailraft/internal/v1/raft.proto", "mailraft/internal/v1/snapshot.proto")
# A node reads these types from its logs and uses them for routing.
ROOTS = (f"{INTERNAL}.Command", f"{INTERNAL}.MetaCommand", "mailraft.v1.ClusterMap")


class ProtoIndex:
    """An index of the messages, enums and internal RPCs in a compiled descriptor set."""

    def __init__(self, compiled: bytes) -> None:
        self.messages: dict[str, DescriptorProto] = {}
        self.enums: dict[str, EnumDescriptorProto] = {}
        self.methods: set[str] = set()
        self.records: set[str] = set()
        # Responses are excluded, because callers ignore unknown fields.
        self.received: set[str] = set()
        for file in FileDescriptorSet.FromString(compiled).file:
            self._add(file.package, file.message_type, file.enum_type)
            if file.package == INTERNAL:
                names = {f"{INTERNAL}.{each.name}" for each in file.message_type}
                self.records |= {each for each in names if each.endswith("Record")}
                self.received |= names if file.name in STREAMS else set()
            for service in file.service if file.package == INTERNAL else ():
                for method in service.method:
                    self.methods.add(f"{INTERNAL}.{service.name}.{method.name}")
                    self.received.add(method.input_type[1:])

    def _add(
        self,
        scope: str,
        messages: Iterable[DescriptorProto],
        enums: Iterable[EnumDescriptorProto],
    ) -> None:
        self.enums |= {f"{scope}.{each.name}": each for each in enums}
        for message in messages:
            name = f"{scope}.{message.name}"
            self.messages[name] = message
            self._add(name, message.nested_type, message.enum_type)

    def find_reachable(self) -> set[str]:
        """Return the names of all messages and enums that nodes store or receive."""
        pending = [*ROOTS, *self.records, *self.received]
        reachable: set[str] = set()
        while pending:
            name = pending.pop()
            if name not in reachable:
                reachable.add(name)
                fields = self.messages[name].field if name in self.messages else ()
                pending += [each.type_name[1:] for each in fields if each.type_name]
        return reachable


def find_additions(before: ProtoIndex, now: ProtoIndex) -> Iterator[str]:
    """Yield the names of the additions that a node of the previous release could encounter.

    The fields of a new type are omitted, since the field or record that holds the type is reported.
    """
    yield from now.methods - before.methods
    yield from now.records - before.messages.keys()
    for name in now.find_reachable():
        if name in before.messages:
            known = {each.name for each in before.messages[name].field}
            fields = now.messages[name].field
            yield from (f"{name}.{each.name}" for each in fields if each.name not in known)
        elif name in before.enums:
            known = {each.name for each in before.enums[name].value}
            values = now.enums[name].value
            yield from (f"{name}.{each.name}" for each in values if each.name not in known)


def main() -> int:
    """Print each addition that is neither gated nor exempted, and return 1 if there is any."""
    with TemporaryDirectory() as directory:
        version, compiled = protos.compile_last_release(Path(directory))
        if compiled is None:
            return 0
        before = ProtoIndex(compiled.read_bytes())
        now = ProtoIndex(
            protos.compile_descriptors(protos.PROTO, Path(directory) / "now.binpb").read_bytes()
        )
    missing = sorted(set(find_additions(before, now)) - GATED.keys() - UNGATED.keys())
    for name in missing:
        print(f"{name} is new since {version}: add it to wire/feature_levels.py, either to")
        print("  GATED with its feature level, or to UNGATED with the reason why it needs none")
    return 1 if missing else 0


if __name__ == "__main__":
    sys.exit(main())
