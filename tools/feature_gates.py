"""Reports protobuf additions since the last release that have no feature level.

It checks new records, new RPCs between nodes, and new fields and enum values in anything that is
stored, logged or sent between nodes. Each must be listed in feature_levels.GATED with its level, or
in UNGATED with the reason why it needs none (docs/upgrade.md).

It also reports each change of a closed level, because running clusters have already enabled those.
"""

import ast
import subprocess
import sys
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from tempfile import TemporaryDirectory

from google.protobuf.descriptor_pb2 import (
    DescriptorProto,
    EnumDescriptorProto,
    FileDescriptorSet,
)

import protos
import releases
from mailraft.wire import feature_levels
from mailraft.wire.feature_levels import GATED, UNGATED

SOURCE = "wire/feature_levels.py"
# These constants of SOURCE describe the levels themselves, and do not gate a feature.
BOUNDS = {"FIRST", "LEVEL", "RELEASED_LEVEL", "EMPTY_LEVEL"}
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


def parse_gates(source: str) -> dict[str, int]:
    """Return the level of each constant and each entry of GATED in a version of SOURCE."""
    levels: dict[str, int] = {}

    def record(name: str, value: ast.expr) -> None:
        if isinstance(value, ast.Constant) and isinstance(value.value, int):
            levels[name] = value.value
        elif isinstance(value, ast.Name) and value.id in levels:
            levels[name] = levels[value.id]

    for statement in ast.parse(source).body:
        match statement:
            case ast.AnnAssign(
                target=ast.Name(id="GATED"), value=ast.Call(args=[ast.Dict() as table])
            ):
                for key, value in zip(table.keys, table.values, strict=True):
                    assert key is not None, "GATED must list its entries one by one"
                    record(ast.literal_eval(key), value)
            case ast.Assign(targets=[ast.Name(id=name)], value=value):
                record(name, value)
            case ast.AnnAssign(target=ast.Name(id=name), value=ast.expr() as value):
                record(name, value)
    return {name: level for name, level in levels.items() if name not in BOUNDS}


def find_level_changes(
    before: Mapping[str, int], now: Mapping[str, int], closed_level: int
) -> Iterator[str]:
    """Yield a message for each gate that was added to a closed level or has left its level."""
    for name, level in now.items():
        if name in before and level != before[name]:
            yield f"{name} was released at feature level {before[name]}, and must stay there"
        elif name not in before and not closed_level < level <= feature_levels.LEVEL:
            yield (
                f"{name} is new, but feature level {level} is not open: use level "
                f"{closed_level + 1}, which needs a row in VERSIONS"
            )


def find_level_of_releases(versions: Iterable[str]) -> int:
    """Return the highest feature level that any of the given releases has introduced."""
    released = set(versions)
    return max(level for level, version in feature_levels.VERSIONS.items() if version in released)


def check_closed_levels() -> Iterator[str]:
    """Yield a message for each difference between the closed levels and their releases."""
    marked = releases.parse_releases(releases.CHANGELOG.read_text("utf-8"))
    released_level = find_level_of_releases(each.version for each in marked)
    if released_level != feature_levels.RELEASED_LEVEL:
        yield f"RELEASED_LEVEL must be {released_level}, as the releases in CHANGELOG.md show"
    # The commit that makes a release has no hash yet, and is compared with the release before it.
    recorded = [each for each in marked if each.commit]
    closed_level = find_level_of_releases(each.version for each in recorded)
    closed_level = max(closed_level, feature_levels.EMPTY_LEVEL)
    command = ["git", "-C", str(protos.ROOT), "show", f"{recorded[0].commit}:{SOURCE}"]
    before = parse_gates(subprocess.check_output(command, text=True))
    now = parse_gates((protos.ROOT / SOURCE).read_text("utf-8")) | dict(GATED)
    yield from find_level_changes(before, now, closed_level)


def main() -> int:
    """Print each addition that lacks an open level, and return 1 if there is any."""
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
        print(f"{name} is new since {version}: add it to {SOURCE}, either to")
        print("  GATED with its feature level, or to UNGATED with the reason why it needs none")
    problems = list(check_closed_levels())
    for problem in problems:
        print(f"{SOURCE}: {problem}")
    return 1 if missing or problems else 0


if __name__ == "__main__":
    sys.exit(main())
