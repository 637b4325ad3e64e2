"""Renders docs/reference/api-reference.md from the comments and options in the public .proto
files.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from tempfile import TemporaryDirectory

from google.protobuf import descriptor_pb2 as pb

import protos
from api_groups import CORE_CALLS, CallGroup, group_calls
from mailraft.client.service_config import choose_policy
from mailraft.router.core.methods import METHODS
from mailraft.wire.method_policies import PUBLIC_PACKAGE

PAGE = """# API reference

{generated}

This page describes the package `mailraft.v1`. [api.md](../api.md) explains it by task, and
[roles.md](roles.md) lists who may call each method. Timeouts and retries are those of the
`service_config.json` that `mailraft protos` writes. The fields that most messages share, such as
`request_id` and `state`, are explained under [common.proto](#commonproto).

The page assumes servers of release 0.8.0 or later. An older server may ignore a field, leave it
unset, or reject a call with UNIMPLEMENTED or BAD_FIELD, so
[upgrade it](../upgrade.md#before-you-upgrade) first.
"""
INTRODUCTIONS = {
    CallGroup.CORE: "A mail application needs only these. [Build an inbox](../inbox.md) uses them.",
    CallGroup.APPLICATION: "These calls cover drafts, delivery, the feed and other special needs.",
    CallGroup.ADMINISTRATIVE: "These calls manage accounts and the cluster, as `mailraft` does.",
    CallGroup.INTERNAL: "mailraft's own processes make these calls. Applications do not need them.",
}
FILES = """## Files

The rest of this page describes each file. Those with core calls are first, and those with only
administrative or internal calls are last.
"""

RenderTable = Callable[[Iterable[str], Iterable[Iterable[str]]], str]
SourcePath = tuple[int, ...]  # The field numbers and indexes that lead to a declaration.
_PREFIX = f".{PUBLIC_PACKAGE}."


def render(generated: str, table: RenderTable) -> str:
    """Return the page: an index of each group of calls, and then a chapter for each file."""
    with TemporaryDirectory() as directory:
        compiled = protos.compile_descriptors(protos.PROTO, Path(directory) / "api.binpb")
        files = pb.FileDescriptorSet.FromString(compiled.read_bytes()).file
    public = sorted((each for each in files if each.package == PUBLIC_PACKAGE), key=_get_name)
    groups = group_calls()
    parts = [PAGE.format(generated=generated)]
    for group in CallGroup:
        parts += [f"## {group.value}", INTRODUCTIONS[group]]
        if group is CallGroup.CORE:
            parts.append(table(("call", "service", "summary"), _list_core_rows(public, table)))
        else:
            parts.append(table(("service", "calls"), _list_rows(public, groups, group)))
    public.sort(key=lambda file: _rank_file(file, groups))
    parts += [FILES, "\n".join(f"- {_link(_get_name(file))}" for file in public)]
    for file in public:
        parts += _Chapter(file, table).render(groups)
    return "\n\n".join(part.strip() for part in parts if part) + "\n"


def _list_core_rows(
    files: Iterable[pb.FileDescriptorProto], table: RenderTable
) -> Iterator[tuple[str, ...]]:
    rows = {}
    for file in files:
        for service, method, summary in _Chapter(file, table).list_summaries():
            rows[method] = (_link(method), _link(service), summary)
    return (rows[name] for name in CORE_CALLS)


def _list_rows(
    files: Iterable[pb.FileDescriptorProto], groups: Mapping[str, CallGroup], group: CallGroup
) -> Iterator[tuple[str, str]]:
    services = [service for file in files for service in file.service]
    for service in sorted(services, key=lambda each: each.name):
        if links := [_link(each.name) for each in service.method if groups[each.name] is group]:
            yield _link(service.name), ", ".join(links)


def _rank_file(file: pb.FileDescriptorProto, groups: Mapping[str, CallGroup]) -> int:
    """Return the position of the first group to which one of a file's calls belongs."""
    order = list(CallGroup)
    ranks = [order.index(groups[each.name]) for service in file.service for each in service.method]
    # A file without calls has the types that applications use.
    return min(ranks, default=order.index(CallGroup.APPLICATION))


class _Chapter:
    def __init__(self, file: pb.FileDescriptorProto, table: RenderTable) -> None:
        self._file, self._table = file, table
        self._locations = {tuple(each.path): each for each in file.source_code_info.location}

    def list_summaries(self) -> Iterator[tuple[str, str, str]]:
        """Yield the service, the name and the first sentence of each method."""
        for service_index, service in enumerate(self._file.service):
            path = (self._file.SERVICE_FIELD_NUMBER, service_index, service.METHOD_FIELD_NUMBER)
            for index, method in enumerate(service.method):
                sentence = self._read_cell((*path, index)).partition(". ")[0]
                yield service.name, method.name, f"{sentence.removesuffix('.')}."

    def render(self, groups: Mapping[str, CallGroup]) -> Iterator[str]:
        file = self._file
        yield f"## {_get_name(file)}"
        yield self._read_comment((file.SYNTAX_FIELD_NUMBER,))
        for index, service in enumerate(file.service):
            yield from self._render_service(service, (file.SERVICE_FIELD_NUMBER, index), groups)
        for index, message in enumerate(file.message_type):
            yield from self._render_message(message, "", (file.MESSAGE_TYPE_FIELD_NUMBER, index))
        for index, enum in enumerate(file.enum_type):
            yield from self._render_enum(enum, "", (file.ENUM_TYPE_FIELD_NUMBER, index))

    def _render_service(
        self, service: pb.ServiceDescriptorProto, path: SourcePath, groups: Mapping[str, CallGroup]
    ) -> Iterator[str]:
        yield f"### {service.name}"
        yield self._read_comment(path)
        for index, method in enumerate(service.method):
            request = "stream of " * method.client_streaming + _link_type(method.input_type)
            response = "stream of " * method.server_streaming + _link_type(method.output_type)
            yield f"#### {method.name}"
            yield f"{request} → {response}"
            yield self._read_comment((*path, service.METHOD_FIELD_NUMBER, index))
            policy = _describe_policy(f"/{PUBLIC_PACKAGE}.{service.name}/{method.name}")
            yield f"Group: {_link(groups[method.name].value)}. {policy}"

    def _render_message(
        self, message: pb.DescriptorProto, scope: str, path: SourcePath
    ) -> Iterator[str]:
        yield f"### {scope}{message.name}"
        yield self._read_comment(path)
        rows = [
            (
                f"`{field.name}`",
                _describe_type(field, message),
                self._read_cell((*path, message.FIELD_FIELD_NUMBER, index)),
            )
            for index, field in enumerate(message.field)
        ]
        yield self._table(("field", "type", "meaning"), rows) if rows else "It has no fields."
        for index, oneof in enumerate(message.oneof_decl):
            if comment := self._read_comment((*path, message.ONEOF_DECL_FIELD_NUMBER, index)):
                yield f"Oneof `{oneof.name}`: {comment}"
        scope += f"{message.name}."
        for index, nested in enumerate(message.nested_type):
            if not nested.options.map_entry:
                nested_path = (*path, message.NESTED_TYPE_FIELD_NUMBER, index)
                yield from self._render_message(nested, scope, nested_path)
        for index, enum in enumerate(message.enum_type):
            enum_path = (*path, message.ENUM_TYPE_FIELD_NUMBER, index)
            yield from self._render_enum(enum, scope, enum_path)

    def _render_enum(
        self, enum: pb.EnumDescriptorProto, scope: str, path: SourcePath
    ) -> Iterator[str]:
        yield f"### {scope}{enum.name}"
        yield self._read_comment(path)
        rows = []
        for index, value in enumerate(enum.value):
            value_path = (*path, enum.VALUE_FIELD_NUMBER, index)
            # A detached comment heads a group, such as the error reasons of one gRPC code.
            for heading in self._locations[value_path].leading_detached_comments:
                rows += [("", "", f"**{' '.join(heading.split()).strip('- ')}**")]
            rows.append((f"`{value.name}`", str(value.number), self._read_cell(value_path)))
        yield self._table(("value", "number", "meaning"), rows)

    def _read_comment(self, path: SourcePath) -> str:
        location = self._locations.get(path, pb.SourceCodeInfo.Location())
        text = re.sub(r"(?m)^ ", "", location.leading_comments + location.trailing_comments)
        # Apart from code spans and lists, comments are plain text.
        return re.sub(
            r"(?m)(`[^`]*`|^\* )|[\\<*$]", lambda match: match[1] or f"\\{match[0]}", text
        )

    def _read_cell(self, path: SourcePath) -> str:
        return " ".join(self._read_comment(path).split())


def _describe_policy(path: str) -> str:
    if (method := METHODS.get(path)) is None:
        return ""
    policy = choose_policy(method)
    timeout = f"{policy.timeout_s} s" if policy.timeout_s else "none"
    retries = "after UNAVAILABLE" if policy.is_retried else "by the caller"
    batch = f" Batch item: `{method.batch_field}`." if method.batch_field else ""
    return f"Timeout: {timeout}. Retries: {retries}.{batch}"


def _describe_type(field: pb.FieldDescriptorProto, message: pb.DescriptorProto) -> str:
    for entry in message.nested_type:
        if entry.options.map_entry and field.type_name.endswith(f".{message.name}.{entry.name}"):
            return "map of " + " to ".join(_describe_type(each, entry) for each in entry.field)
    scalar = field.Type.Name(field.type).removeprefix("TYPE_").lower()
    name = _link_type(field.type_name) if field.type_name else scalar
    if field.proto3_optional:
        return f"optional {name}"
    if field.HasField("oneof_index"):
        return f"{name}, in oneof `{message.oneof_decl[field.oneof_index].name}`"
    return f"repeated {name}" if field.label == field.LABEL_REPEATED else name


def _link_type(name: str) -> str:
    return _link(name.removeprefix(_PREFIX)) if name.startswith(_PREFIX) else f"`{name[1:]}`"


def _link(heading: str) -> str:
    return f"[{heading}](#{heading.lower().replace('.', '').replace(' ', '-')})"


def _get_name(file: pb.FileDescriptorProto) -> str:
    return Path(file.name).name
